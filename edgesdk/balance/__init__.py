"""Load-balancing policy: runs a frame group locally, offloads it or drops it. Does no I/O.

To offload a group, its *origin* sends an *offer* to a peer: a small message that asks whether the
peer can finish the group by its deadline. A peer that can makes a *reservation* of accelerator
time, and replies with a *token*. Only then does the origin send the frames, with that token.

Start reading at :mod:`~edgesdk.balance.balancer`, which combines the components.
"""

from edgesdk.balance.balancer import Balancer
from edgesdk.balance.interface import (
    Action,
    CancelGroup,
    ConnectPeer,
    DropGroup,
    EvictModel,
    FrameGroup,
    LoadModel,
    LocalScheduler,
    Reach,
    RunLocally,
    SendGroup,
    SendMessage,
    group_size,
    key_of,
)
from edgesdk.balance.ladder import LadderPolicy, Pressure, Rung
from edgesdk.balance.settings import Settings

__all__ = [
    "Action",
    "Balancer",
    "CancelGroup",
    "ConnectPeer",
    "DropGroup",
    "EvictModel",
    "FrameGroup",
    "LadderPolicy",
    "LoadModel",
    "LocalScheduler",
    "Pressure",
    "Reach",
    "RunLocally",
    "Rung",
    "SendGroup",
    "SendMessage",
    "Settings",
    "group_size",
    "key_of",
]
