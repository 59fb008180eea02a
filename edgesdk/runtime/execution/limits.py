"""States how much one node's scheduler holds, so that a check can refuse more before a start."""

from __future__ import annotations

from collections.abc import Iterable

from edgesdk.errors import UsageError
from edgesdk.graph.plan import ExecutionPlan

MAX_APPLICATIONS = 1024
MAX_INFERENCES = 1024
"""The number of operators with a model, on all cameras together."""


def check_size(plans: Iterable[ExecutionPlan]) -> None:
    """Raises UsageError if one node cannot run all *plans*. Shared operators count once."""
    applications: set[str] = set()
    inferences = set()
    for plan in plans:
        for operator in plan.operators:
            if operator.model is not None and not operator.is_optional:
                applications.update(operator.applications)
                inferences.add((operator.camera, operator.id))

    for count, limit, description in (
        (len(applications), MAX_APPLICATIONS, "applications that use a model"),
        (len(inferences), MAX_INFERENCES, "uses of a model on all of its cameras together"),
    ):
        if count > limit:
            raise UsageError(
                f"this node would have {count} {description}, and the limit is {limit}; move "
                "cameras to another node, which may run on the same machine"
            )
