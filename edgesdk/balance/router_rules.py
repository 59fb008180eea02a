"""Lists how the router treats each kind of work."""

from __future__ import annotations

from dataclasses import dataclass

from edgesdk.balance.interface import FrameGroup


@dataclass(frozen=True, slots=True)
class RoutingRules:
    """Holds the rules of one kind of work. The defaults are those of a camera's frames."""

    seeks_earliest: bool = False
    """It runs where it should finish first, and is offered to one peer at a time."""
    obeys_control_budget: bool = True
    """It gets fewer offers and deferrals as the control traffic budget runs out."""
    shares_by_client: bool = False
    """It lets underserved clients go first, and its outcome counts in its client's share."""
    counts_as_demand: bool = True
    """Its drop means overload and demand for its model. Under overload, it waits for capacity."""
    uses_spare_only: bool = False
    """It needs an idle link and a peer's spare time. It is deferred only for a full link."""
    is_rerouted: bool = True
    """It is routed again if its peer does not finish it."""
    min_reply_share: float = 0.0
    """It awaits a reply for at least this share of its remaining time."""


REQUIRED = RoutingRules()

# Random selection left three accelerators idle a third of the time while groups were queued. These
# groups are rare enough to be exempt from the budget.
INTERACTIVE = RoutingRules(seeks_earliest=True, obeys_control_budget=False, shares_by_client=True)

# An early drop lets the frame fall back at once. Without a second chance, replies get more time.
OPTIONAL = RoutingRules(
    seeks_earliest=True,
    counts_as_demand=False,
    uses_spare_only=True,
    is_rerouted=False,
    min_reply_share=0.15,
)


def rules_of(group: FrameGroup) -> RoutingRules:
    """Returns the rules for *group*. Only cameras have optional work, so it is not interactive."""
    if group.is_optional:
        return OPTIONAL
    return INTERACTIVE if group.interactive else REQUIRED
