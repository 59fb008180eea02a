"""Corrects a detector's mistakes on one camera, by comparing detections with marked examples.

A detection that resembles no example stays as it is. Retraining the detector's last layers on a few
marks has no such bound: without ordinary images to hold it in place, it forgets other objects.
"""
