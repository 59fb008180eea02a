"""Measures an application's resource requirements in a test run with real frames.

``Profiler.measure`` performs the run and returns a ``Profile``. The estimation is pure and lives in
:mod:`edgesdk.fleet.profiling.estimation`.
"""

from edgesdk.fleet.profiling.profile import Profile, ResolutionProfile, load_profile
from edgesdk.fleet.profiling.profiler import Profiler

__all__ = ["Profile", "Profiler", "ResolutionProfile", "load_profile"]
