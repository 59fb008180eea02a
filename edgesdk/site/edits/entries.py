"""Defines the configuration of shared cameras as it travels between nodes. Pure.

The node with the cluster's authority, the *editor*, signs a :class:`CameraIndex` that any node may
read. It names each camera's entry and programs by SHA-256, and only its nodes and spares get
those.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta

from edgesdk.cluster.pki.signatures import SignedPayload
from edgesdk.config import (
    ApplicationConfig,
    CameraConfig,
    Duration,
    HomeAssistantConfig,
    Name,
    NotificationConfig,
    read_value,
)
from edgesdk.config.reading import without_defaults
from edgesdk.deployment.records import Digest
from edgesdk.errors import MalformedMessage
from edgesdk.support.speeds import SpeedUnit

_Zone = Annotated[str, Meta(max_length=100)]
# Release 0.10 ignores unknown keys, so it would apply a rule about speeds or stays to all objects.
# Such rules travel under a key that it ignores as a whole.
_THRESHOLD_RULES = "threshold_notifications"
_EVENT_RULES = "event_notifications"  # likewise for 0.11, with events, attributes or app


class CameraEntry(msgspec.Struct, frozen=True, kw_only=True):
    """Holds what a node needs in order to run a shared *camera*, including its passwords.

    Attributes:
        apps: Its applications, without ``cameras``. One from a file has the address of its program.
        home_assistant: The editor's broker, if other machines can use that table.
        is_published: The editor publishes to Home Assistant.
        notifications: The rules that cover it, without ``cameras``.
        salt: Keeps those who see the entry's digest from guessing a password.
        stores_results: The editor has ``[history]``, with *results* as their retention period.
        general_rules: Those of its rules that cover all cameras.
        searches_all: The editor has ``search = true`` under ``[history]``.
    """

    camera: CameraConfig
    apps: dict[Name, ApplicationConfig] = {}
    home_assistant: HomeAssistantConfig | None = None
    is_published: bool = False
    notifications: dict[Name, NotificationConfig] = {}
    salt: bytes = b""
    stores_results: bool = False
    results: Duration | None = None
    general_rules: tuple[Name, ...] = ()
    searches_all: bool = False


class IndexedCamera(msgspec.Struct, frozen=True):
    """Names the *nodes* of a camera, its *entry*, and the zip files of its *programs*.

    Its *spares* have the entry too. They show and edit the camera, serve what they have recorded of
    it, and run it only while none of its nodes does.
    """

    nodes: tuple[Name, ...]
    entry: Digest
    programs: tuple[Digest, ...] = ()
    spares: tuple[Name, ...] = ()

    @property
    def holders(self) -> tuple[str, ...]:
        """Returns the nodes that get the entry."""
        return *self.nodes, *self.spares


class SiteSettings(msgspec.Struct, frozen=True):
    """Holds what applies to all shared cameras.

    Attributes:
        id: The fingerprint of the site's first cluster. Home Assistant's entities keep their ids
            if a takeover creates another one.
        time_zone: Its name if it has one. *time_zone_rule* serves a node that lacks that name.
        speed_unit: None from an editor of release 0.10.
    """

    id: Digest
    time_zone: _Zone
    time_zone_rule: _Zone
    speed_unit: SpeedUnit | None = None


class CameraIndex(msgspec.Struct, frozen=True, kw_only=True):
    """Lists all shared *cameras* of a *cluster*. A later *revision* wins, if it follows the other.

    *ancestors* are the revisions that the editor had seen, in ascending order. They are complete
    from the first one on, which is 0 for a new editor.
    """

    schema: Literal[1] = 1
    cluster: str
    editor: Name
    revision: Annotated[int, Meta(ge=1, lt=1 << 53)]
    cameras: dict[Name, IndexedCamera] = {}
    ancestors: list[int] = []
    site: SiteSettings | None = None

    def follows(self, revision: int) -> bool:
        """Returns whether the editor had seen *revision*. An index of 0.5 does not tell."""
        return not self.ancestors or is_among(revision, self.ancestors)

    def digests_for(self, node: str) -> set[str]:
        """Returns the entries and programs that *node* needs, which are all that it may have."""
        digests = set()
        for camera in self.cameras.values():
            if node in camera.holders:
                digests |= {camera.entry, *camera.programs}
        return digests


class SignedIndex(SignedPayload, frozen=True):
    """A :class:`CameraIndex` as JSON, with its signature."""

    SUBJECT: ClassVar[str] = "camera index"

    def index(self) -> CameraIndex:
        """Decodes the index without verifying it. Raises MalformedMessage."""
        try:
            return msgspec.json.decode(self.payload, type=CameraIndex)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise MalformedMessage(f"unreadable camera index: {error}") from None


class SharedRevision(msgspec.Struct, frozen=True):
    """Holds an index, and one node's entries and programs (*blobs*) by their SHA-256.

    *held_back* names the cameras whose applications the node cannot run. Each has the earlier
    entry whose applications it runs instead, or None.
    """

    signed: SignedIndex
    blobs: dict[Digest, bytes] = {}
    held_back: dict[Name, IndexedCamera | None] = {}


def is_among(revision: int, ancestors: Sequence[int]) -> bool:
    """Returns whether *revision* is one of the *ancestors*, or older than their list."""
    return revision in ancestors or (bool(ancestors) and revision <= ancestors[0])


def with_applications_held_back(
    new: SharedRevision, old: SharedRevision | None, node: str
) -> SharedRevision:
    """Returns *new* for *node*, with each change of a camera's applications since *old* held back.

    Raises MalformedMessage.
    """
    running: dict[str, IndexedCamera | None] = {}
    old_blobs = {} if old is None else old.blobs
    if old is not None:
        running = {**old.signed.index().cameras, **old.held_back}

    blobs = dict(new.blobs)
    held_back: dict[str, IndexedCamera | None] = {}
    for name, indexed in new.signed.index().cameras.items():
        previous = running.get(name)
        if node not in indexed.holders:
            continue
        if previous is None or previous.entry not in old_blobs:
            held_back[name] = None
        elif (
            decode_entry(old_blobs, previous.entry).apps != decode_entry(blobs, indexed.entry).apps
        ):
            held_back[name] = previous
            blobs |= {digest: old_blobs[digest] for digest in (previous.entry, *previous.programs)}
    return SharedRevision(new.signed, blobs, held_back)


def digest_of(blob: bytes) -> str:
    return hashlib.sha256(blob).hexdigest()


def encode_entry(entry: CameraEntry) -> bytes:
    """Returns *entry* as MessagePack. Raises TypeError for parameters that are not plain data."""
    table = without_defaults(entry)
    for name, rule in entry.notifications.items():
        if rule.events or rule.attributes or rule.app:
            table.setdefault(_EVENT_RULES, {})[name] = table["notifications"].pop(name)
        elif rule.has_threshold:
            table.setdefault(_THRESHOLD_RULES, {})[name] = table["notifications"].pop(name)
    return msgspec.msgpack.encode(table)


def decode_entry(blobs: Mapping[str, bytes], digest: str) -> CameraEntry:
    """Reads the entry *digest* among *blobs*. Raises MalformedMessage."""
    try:
        table: Any = msgspec.msgpack.decode(blobs.get(digest, b""))
        for key in (_THRESHOLD_RULES, _EVENT_RULES):
            if key in table:
                table["notifications"] = table.get("notifications", {}) | table[key]
        return msgspec.convert(table, CameraEntry, dec_hook=read_value)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError):
        # The decoder's message could quote a password.
        raise MalformedMessage(
            "its entry cannot be read; install the same version of edgesdk on both nodes"
        ) from None
