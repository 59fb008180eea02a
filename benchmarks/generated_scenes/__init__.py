"""Generates scenes whose true counts are known, and measures a tracker's mistakes on them."""
