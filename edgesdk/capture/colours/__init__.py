"""The colour descriptions of video streams and of devices, and the conversion of their frames."""
