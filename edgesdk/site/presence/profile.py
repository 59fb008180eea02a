"""Defines what a node tells its peers, so that they can report its loss. Pure."""

from __future__ import annotations

import zlib
from typing import Annotated

import msgspec
from msgspec.structs import replace

from edgesdk.balance.messages import PROFILE_KIND, VERSION
from edgesdk.cluster.transport.connection import MAX_MESSAGE
from edgesdk.errors import MessageError
from edgesdk.integrations.notifications.site_alarms import SiteAlarm
from edgesdk.runtime.accounting.problem_log import ProblemEntry
from edgesdk.support.snapshot import CameraLabel

_PREFIX = bytes((PROFILE_KIND, VERSION))
_MAX_UNPACKED_BYTES = 1 << 16
_LISTS = ("cameras", "rules", "notified", "stopped", "shared", "subscribed")


class LossRule(msgspec.Struct, frozen=True, array_like=True):
    """Describes a rule with ``problems = true`` that applies now.

    *destination* is a hash of its URL. *nodes* are those that it covers; None for all. The
    rule with the lowest *turn* tries first, and takes the last one if its delivery fails.
    """

    destination: str
    after_s: float
    nodes: tuple[str, ...] | None = None
    turn: Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)] = 0

    def covers(self, node: str) -> bool:
        return self.nodes is None or node in self.nodes


class NodeProfile(msgspec.Struct, frozen=True, array_like=True):
    """Describes the sender.

    Attributes:
        cameras: Those that only it can run.
        is_optional: A manager may end it, or its owner has said that it comes and goes.
        notified: The losses and returns that the destinations of its rules have received.
        stopped: The nodes that it knows to have been shut down cleanly.
        shared: The shared cameras that list it.
        subscribed: The cameras whose counts its places need.
        session: Changes whenever the nodes of those cameras must begin to send them anew.
        is_job: It runs work that ends, such as ``edgesdk run``, in place of the node's agent.
        are_cameras_optional: Its owner has said that it comes and goes, even with *cameras*.
        alarms: Its problems whose cause other nodes may see too.
    """

    cameras: tuple[CameraLabel, ...] = ()
    is_optional: bool = False
    is_leaving: bool = False
    rules: tuple[LossRule, ...] = ()
    notified: tuple[ProblemEntry, ...] = ()
    stopped: tuple[str, ...] = ()
    shared: tuple[str, ...] = ()
    subscribed: tuple[str, ...] = ()
    session: int = 0
    is_job: bool = False
    are_cameras_optional: bool = False
    alarms: tuple[SiteAlarm, ...] = ()


def pack_profile(profile: NodeProfile) -> bytes:
    """Returns one message. Lists of several hundred items are shortened to fit."""
    while True:
        data = msgspec.msgpack.encode(profile)
        message = _PREFIX + zlib.compress(data)
        if len(message) <= MAX_MESSAGE and len(data) <= _MAX_UNPACKED_BYTES:
            return message

        lists = {key: getattr(profile, key) for key in _LISTS}
        longest = max(lists, key=lambda key: len(lists[key]))
        profile = replace(profile, **{longest: lists[longest][: len(lists[longest]) * 3 // 4]})


def unpack_profile(message: bytes) -> NodeProfile:
    """Raises MessageError."""
    try:
        data = zlib.decompressobj().decompress(message[len(_PREFIX) :], _MAX_UNPACKED_BYTES)
        return msgspec.msgpack.decode(data, type=NodeProfile)
    except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise MessageError(f"malformed profile of a node: {error}") from None
