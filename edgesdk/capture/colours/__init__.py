"""The colour descriptions of video streams and of devices."""
