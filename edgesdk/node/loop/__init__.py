"""The loop over frames and their results: :func:`edgesdk.run`, and annotated video."""
