"""The portal's jobs: where they run, their progress and their results."""
