"""Defines a node's problems, and the outlets that show each kind."""

from edgesdk.support.problems.kinds import KINDS, Kind, KindRule, Outlet
from edgesdk.support.problems.problem import NodeProblem, OpenProblems, texts_of

__all__ = ["KINDS", "Kind", "KindRule", "NodeProblem", "OpenProblems", "Outlet", "texts_of"]
