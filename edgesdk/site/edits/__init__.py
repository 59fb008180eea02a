"""Sets a site up, and distributes the settings of its shared cameras.

One node, the *editor*, signs their ``entries``, and ``edits`` brings them to the others.
Who runs a camera is decided in :mod:`edgesdk.site.sharing`.
"""
