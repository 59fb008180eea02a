"""Keeps what cameras saw and what models made of it, and answers questions about the past.

An hour of a camera is a folder, ``HISTORY/door/2026-12-17/15`` (UTC), with the camera's own stream
(:mod:`edgesdk.capture.recorder`), the values that models made (:mod:`~edgesdk.history.values`) and
the results of applications (:mod:`~edgesdk.history.results`). There is no index beside the folders,
so nothing can get out of step: to forget an hour is to delete it.

:mod:`~edgesdk.history.ownership` says whose a camera's folder is, and
:mod:`~edgesdk.history.hour_files` which files in it edgesdk wrote.
:mod:`~edgesdk.history.retention` decides what :mod:`~edgesdk.history.housekeeping` deletes.
"""
