"""The provider whose machines are cloud instances."""
