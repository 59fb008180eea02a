"""Answers SQL queries over stored results, and packs those results as Parquet."""
