"""Defines the configuration of shared cameras as it travels between nodes. Pure.

The node with the cluster's authority, the *editor*, signs a :class:`CameraIndex` that any node may
read. It names each camera's entry and programs by SHA-256, and only listed nodes get those.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta

from edgesdk.cluster.pki.signatures import SignedPayload
from edgesdk.config import (
    ApplicationConfig,
    CameraConfig,
    HomeAssistantConfig,
    Name,
    NotificationConfig,
    read_value,
)
from edgesdk.config.reading import without_defaults
from edgesdk.deployment.records import Digest
from edgesdk.errors import MalformedMessage


class CameraEntry(msgspec.Struct, frozen=True, kw_only=True):
    """Holds what a node needs in order to run a shared *camera*, including its passwords.

    Attributes:
        apps: Its applications, without ``cameras``. One from a file has the address of its program.
        home_assistant: The editor's broker, if other machines can use that table.
        is_published: The editor publishes to Home Assistant.
        notifications: The rules that cover it, without ``cameras``.
        salt: Keeps those who see the entry's digest from guessing a password.
    """

    camera: CameraConfig
    apps: dict[Name, ApplicationConfig] = {}
    home_assistant: HomeAssistantConfig | None = None
    is_published: bool = False
    notifications: dict[Name, NotificationConfig] = {}
    salt: bytes = b""


class IndexedCamera(msgspec.Struct, frozen=True):
    """Names the *nodes* of a camera, its *entry*, and the zip files of its *programs*."""

    nodes: tuple[Name, ...]
    entry: Digest
    programs: tuple[Digest, ...] = ()


class CameraIndex(msgspec.Struct, frozen=True, kw_only=True):
    """Lists all shared *cameras* of a *cluster*. The later *revision* wins."""

    schema: Literal[1] = 1
    cluster: str
    editor: Name
    revision: Annotated[int, Meta(ge=1, lt=1 << 53)]
    cameras: dict[Name, IndexedCamera] = {}

    def digests_for(self, node: str) -> set[str]:
        """Returns the entries and programs that *node* needs, which are all that it may have."""
        digests = set()
        for camera in self.cameras.values():
            if node in camera.nodes:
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
    """Holds an index, and one node's entries and programs (*blobs*) by their SHA-256."""

    signed: SignedIndex
    blobs: dict[Digest, bytes] = {}


def digest_of(blob: bytes) -> str:
    return hashlib.sha256(blob).hexdigest()


def encode_entry(entry: CameraEntry) -> bytes:
    """Returns *entry* as MessagePack. Raises TypeError for parameters that are not plain data."""
    return msgspec.msgpack.encode(without_defaults(entry))


def decode_entry(blobs: Mapping[str, bytes], digest: str) -> CameraEntry:
    """Reads the entry *digest* among *blobs*. Raises MalformedMessage."""
    try:
        table: Any = msgspec.msgpack.decode(blobs.get(digest, b""))
        return msgspec.convert(table, CameraEntry, dec_hook=read_value)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        # The decoder's message could quote a password.
        raise MalformedMessage(
            "its entry cannot be read; install the same version of edgesdk on both nodes"
        ) from None
