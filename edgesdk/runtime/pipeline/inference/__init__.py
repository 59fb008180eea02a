"""Runs the stages that go to an executor, and describes failures."""
