"""The signed record that states which version of an application each node must run. Pure.

Records travel from node to node, so they carry an administrator's signature, and the later of two
always wins. A version that is still being rolled out appears only in *pins*, which name the nodes
that have passed it or are trying it. The record of a stopped rollout names only the former, so
passing it on changes no other node.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Annotated, Any, ClassVar, Literal, TypeVar

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.pki.signatures import SignedPayload
from edgesdk.config import Name
from edgesdk.errors import MalformedMessage, ProgramError, UsageError
from edgesdk.runtime.programs import MAX_ZIP_BYTES
from edgesdk.support.model_references import PINNED
from edgesdk.support.verbs import read_body

MALFORMED = "malformed deployment message"

NEEDS_PINS = "upgrade-edgesdk-to-use-pinned-models/"
"""Precedes the address of a release with custom models. Releases up to 0.3 ignore pins and
would use any card of the same name; at this address they find no program, but relay the record."""

NEEDS_PARAMS = "upgrade-edgesdk-to-use-parameters/"
"""Precedes the address of a release with parameters, which those releases would ignore too."""

Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Patterns = Annotated[tuple[Annotated[str, Meta(max_length=256)], ...], Meta(max_length=1024)]
Where = Annotated[str, Meta(max_length=10_000)]
RecordOrder = tuple[int, int, str]
T = TypeVar("T")


class ModelPin(msgspec.Struct, frozen=True):
    """The model that one reference in an application means.

    Attributes:
        name: The card's name, for messages.
        keys: The reference's :func:`~edgesdk.graph.model_lookup.pin_keys`.
        cards: The :func:`~edgesdk.models.registry.pin_of` its card, then of its backbones.
        custom: It is not a model of the catalogue.
    """

    name: Annotated[str, Meta(max_length=256)]
    keys: Annotated[tuple[Annotated[str, Meta(max_length=64)], ...], Meta(max_length=2)]
    cards: Annotated[tuple[Digest, ...], Meta(min_length=1, max_length=8)]
    custom: bool


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """A version of an application, and the cameras that it is for.

    Attributes:
        version: The SHA-256 of the program's zip file; for an installed module, of its address.
        size: The zip file's size in bytes; 0 for an installed module.
        address: ``program/SHA256/FILE.py:NAME`` or ``package.module:NAME``, perhaps after
            :data:`NEEDS_PINS` and :data:`NEEDS_PARAMS`.
        cameras: Patterns of camera names. If empty, *declared* applies.
        where: A query that the cameras must satisfy too.
        declared: The patterns in the application's code.
        memory: The limit of its worker, such as ``"4GB"``; None for the default.
        timeout_ns: The limit of one operator call; None for the default.
        models: The models that it runs on every node.
        params: The values of its keyword parameters, as a JSON object; empty for none.
    """

    version: Digest
    size: Annotated[int, Meta(ge=0, le=MAX_ZIP_BYTES)]
    address: Annotated[str, Meta(max_length=4096)]
    cameras: Patterns = ()
    where: Where = ""
    declared: Patterns = ("*",)
    memory: Annotated[str, Meta(max_length=100)] | None = None
    timeout_ns: Annotated[int, Meta(gt=0)] | None = None
    models: Annotated[tuple[ModelPin, ...], Meta(max_length=256)] = ()
    params: Annotated[str, Meta(max_length=32 << 10)] = ""

    @property
    def patterns(self) -> tuple[str, ...]:
        return self.cameras or self.declared

    @property
    def needs_pins(self) -> bool:
        return self.address.startswith(NEEDS_PINS)

    def program_address(self) -> str:
        """Returns the address to load. Raises ProgramError if the release has lost its pins or
        parameters."""
        address = self.address.removeprefix(NEEDS_PINS)
        lost_params = address.startswith(NEEDS_PARAMS) and not self.params
        if lost_params or (self.needs_pins and not self.models):
            raise ProgramError(
                f"a command of an earlier edgesdk dropped the "
                f"{'parameters' if lost_params else 'models'} of this version from its record; "
                "upgrade edgesdk there, and deploy the application from its source"
            )
        return address.removeprefix(NEEDS_PARAMS)

    def model_pins(self) -> dict[str, str]:
        """Returns the registry's reference of each pinned model, by key."""
        return pins_by_key(self.models)


def pins_by_key(pins: Iterable[ModelPin]) -> dict[str, str]:
    """Returns the registry's reference of each of *pins*, by each of its keys."""
    references = {}
    for pin in pins:
        references.update(dict.fromkeys(pin.keys, PINNED + "+".join(pin.cards)))
    return references


def encode_params(params: Mapping[str, object]) -> str:
    """Returns *params* for :attr:`Release.params`. Raises UsageError for other than plain data."""
    try:
        # Not msgspec's encoder, which would turn an infinity into null.
        return json.dumps(msgspec.to_builtins(params), ensure_ascii=False) if params else ""
    except TypeError as error:
        raise UsageError(f"params must be numbers, strings, lists and dicts: {error}") from None


def decode_params(text: str) -> dict[str, Any]:
    """Reverses :func:`encode_params`. Raises MalformedMessage."""
    try:
        return msgspec.convert(json.loads(text or "{}"), dict[str, Any])
    except (ValueError, msgspec.ValidationError, RecursionError) as error:
        raise MalformedMessage(f"unreadable parameters in a deployment: {error}") from None


class ReleasePin(msgspec.Struct, frozen=True):
    """The *nodes* that an unfinished rollout has brought to *release*."""

    release: Release
    nodes: tuple[str, ...]


class DeploymentRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The desired state of one application in the cluster with the fingerprint *cluster*.

    Attributes:
        revision: Grows with each command. *step* grows with each node of its rollout.
        current: The last release whose rollout finished.
        previous: The release that a rollback returns to.
        removed: The application was undeployed. Otherwise, without *current*, nodes that are not
            pinned keep what they run.
    """

    schema: Literal[1] = 1
    cluster: str
    name: Name
    revision: Annotated[int, Meta(ge=0)] = 0
    step: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    current: Release | None = None
    previous: Release | None = None
    removed: bool = False
    pins: tuple[ReleasePin, ...] = ()

    def release_for(self, node: str, running: Release | None = None) -> Release | None:
        """Returns the release that *node* must run, given that it has *running*."""
        pinned = next((pin.release for pin in self.pins if node in pin.nodes), None)
        return pinned or self.current or (None if self.removed else running)

    def latest(self) -> Release | None:
        """Returns the release whose settings an update keeps."""
        return self.current or (self.pins[-1].release if self.pins else None)

    def releases(self) -> list[Release]:
        candidates = (self.current, self.previous, *(pin.release for pin in self.pins))
        return [release for release in candidates if release is not None]

    def first_step(self, now_ms: int) -> DeploymentRecord:
        """Returns the first record of a new command.

        The clock orders it after commands that only unreachable nodes know of.
        """
        return replace(self, revision=max(self.revision + 1, now_ms), step=0)

    def pinned(self, node: str, release: Release) -> DeploymentRecord:
        """Returns the next step of a rollout, in which *node* runs *release*."""
        nodes_by_release = {
            pin.release: [name for name in pin.nodes if name != node] for pin in self.pins
        }
        if release != self.current:  # the current release needs no pin
            # Moved to the end, where `latest` finds it.
            nodes_by_release[release] = [*nodes_by_release.pop(release, ()), node]
        pins = tuple(
            ReleasePin(pinned_release, tuple(nodes))
            for pinned_release, nodes in nodes_by_release.items()
            if nodes
        )
        return replace(self, step=self.step + 1, pins=pins)

    def finished(self, release: Release | None) -> DeploymentRecord:
        """Returns the last step of a rollout, in which every node runs *release*, or nothing."""
        earlier_releases = (
            candidate
            for candidate in (self.current, self.previous)
            if candidate and candidate != release
        )
        return replace(
            self,
            step=self.step + 1,
            current=release,
            previous=next(earlier_releases, None),
            removed=release is None,
            pins=(),
        )


class SignedRecord(SignedPayload, frozen=True):
    """A record as JSON, with its signature."""

    SUBJECT: ClassVar[str] = "deployment record"

    def record(self) -> DeploymentRecord:
        """Decodes the record without verifying it. Raises MalformedMessage."""
        try:
            return msgspec.json.decode(self.payload, type=DeploymentRecord)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise MalformedMessage(f"unreadable deployment record: {error}") from None

    def order(self) -> RecordOrder:
        """Returns a key that sorts records in the same order on every node."""
        record = self.record()
        return record.revision, record.step, hashlib.sha256(self.payload).hexdigest()

    def verify(self, credentials: Credentials, now: datetime) -> DeploymentRecord:
        """Returns the record if an administrator of the cluster of *credentials* signed it, whose
        certificate is valid and not revoked at *now*. Raises MalformedMessage."""
        self.check_signature(credentials, now)
        record = self.record()
        if record.cluster != credentials.fingerprint:
            raise MalformedMessage("the deployment record belongs to another cluster")
        return record


def sign(record: DeploymentRecord, credentials: Credentials) -> SignedRecord:
    return SignedRecord.signed_by(credentials, msgspec.json.encode(record))


def converted(message: Any, kind: type[T]) -> T:
    """Validates a response. Raises MalformedMessage."""
    return read_body(message, kind, MalformedMessage, MALFORMED)
