"""The layout and the file formats of a history folder."""
