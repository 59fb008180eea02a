"""Capacity planning: assigns streams to machines at minimum cost, with a proven lower bound.

The planner is pure: time comes from a ``clock`` callable, and it does no I/O.
:mod:`edgesdk.planner.plan_file` parses the input file, and :mod:`edgesdk.cli.plan` reads it and
prints the result.
"""

from edgesdk.planner.matching import moved_streams
from edgesdk.planner.problem import (
    Machine,
    MachineType,
    Plan,
    Problem,
    Resource,
    StreamClass,
    Together,
    make_plan,
)
from edgesdk.planner.replanner import Replan, TradeOff, repair, replan
from edgesdk.planner.solver import solve
from edgesdk.planner.verifier import verify

__all__ = [
    "Machine",
    "MachineType",
    "Plan",
    "Problem",
    "Replan",
    "Resource",
    "StreamClass",
    "Together",
    "TradeOff",
    "make_plan",
    "moved_streams",
    "repair",
    "replan",
    "solve",
    "verify",
]
