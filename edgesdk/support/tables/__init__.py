"""Reads the rows of CSV files and workbooks, for camera lists and for tallies."""
