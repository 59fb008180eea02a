"""Serializes the balancer's messages and parses them from untrusted bytes.

The first byte is the message kind (0x01 to 0x7f). The second is the version, with the major version
in the high nibble and the minor version in the low nibble. A newer minor version may append fields
and add kinds. Both are ignored, which allows rolling upgrades. A different major version is
rejected.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NamedTuple

from edgesdk.balance.ladder import Pressure
from edgesdk.errors import MessageError
from edgesdk.support.time_units import MICROSECOND, MILLISECOND

KEYS_MAX = 64
"""The maximum number of models in a digest. A node with more lists only the first ones."""
KEYS_IN_REPLY = 8
"""The maximum number of models in a reply. Replies are frequent, and few nodes hold more."""

_HEAD = struct.Struct("!HHHHBBBBHHBHH")
_PRESSURE = struct.Struct("!Be")
_PRICE_MAX = 65504.0
_NO_PRESSURE = _PRESSURE.pack(0, -1.0)


class Digest(NamedTuple):
    """A summary of a node's load and models, sent to its watchers."""

    incarnation: int
    """u16, chosen at random on start. A change means a restart, regardless of the sequence."""
    sequence: int
    """u16, wraps around."""
    backlog_ns: int
    """Running, queued and reserved work; sent in ms, up to 65 s."""
    site: int
    service_class: int
    residents: int
    """The total number of loaded models."""
    utilisation: float
    missed: int
    """Key of the model that is most underserved for this node's cameras, or 0 if there is none."""
    missed_rate: float
    """Unserved frames per second for that model."""
    served: float
    """The fraction of that model's frames that are served, 0 to 1."""
    loading: int
    """Key of the model that is being loaded; 0 if none is."""
    ready_ns: int
    """Time until that model is loaded."""
    keys: tuple[int, ...]
    """Keys of loaded models. The list is complete if its length equals *residents*."""
    pressure: Pressure | None = None
    """The load pressure on the node's cameras, or None if no application there can degrade."""

    @property
    def complete(self) -> bool:
        """Whether *keys* lists all loaded models."""
        return len(self.keys) >= self.residents


def pack_digest(digest: Digest) -> bytes:
    """Packs a digest into 22 bytes, plus two per key, plus three. Values are clamped."""
    keys = digest.keys[:KEYS_MAX]
    head = _HEAD.pack(
        digest.incarnation,
        digest.sequence & 0xFFFF,
        min(0xFFFF, digest.backlog_ns // MILLISECOND),
        digest.site,
        digest.service_class,
        min(255, digest.residents),
        _byte(digest.utilisation),
        len(keys),
        digest.missed,
        min(0xFFFF, int(digest.missed_rate * 16 + 0.5)),
        _byte(digest.served),
        digest.loading,
        min(0xFFFF, digest.ready_ns // (10 * MILLISECOND)),
    )
    pressure = _NO_PRESSURE
    if digest.pressure is not None:
        lost, price, _ = digest.pressure
        pressure = _PRESSURE.pack(_byte(lost), min(_PRICE_MAX, price))
    return head + struct.pack(f"!{len(keys)}H", *keys) + pressure


def _byte(share: float) -> int:
    return min(255, int(share * 255 + 0.5))


def unpack_digest(data: bytes, minor: int = 2) -> Digest:
    """Parses the output of :func:`pack_digest`, ignoring fields appended by newer versions.

    *minor* is the sender's minor version; pressure was added in 2. Raises MessageError if *data* is
    too short or lists too many models.
    """
    size = len(data)
    if size < _HEAD.size:
        raise MessageError(f"malformed digest: {size} bytes; expected at least {_HEAD.size}")
    incarnation, sequence, backlog, site, service_class, residents, utilisation, count, *rest = (
        _HEAD.unpack_from(data)
    )
    missed, missed_rate, served, loading, ready = rest
    end = _HEAD.size + 2 * count
    if count > KEYS_MAX or size < end + (_PRESSURE.size if minor >= 2 else 0):
        raise MessageError(f"malformed digest: {size} bytes for {count} models")
    pressure = None
    if minor >= 2:
        lost, price = _PRESSURE.unpack_from(data, end)
        pressure = Pressure(lost / 255, price) if 0 <= price <= _PRICE_MAX else None
    return Digest(
        incarnation,
        sequence,
        backlog * MILLISECOND,
        site,
        service_class,
        residents,
        utilisation / 255,
        missed,
        missed_rate / 16,
        served / 255,
        loading,
        ready * 10 * MILLISECOND,
        struct.unpack_from(f"!{count}H", data, _HEAD.size),
        pressure,
    )


MAJOR, MINOR = 1, 2
VERSION = MAJOR << 4 | MINOR
SIZE_MAX = 1200
"""The maximum message size in bytes."""

ITEMS_MAX = 32
ADDRESS_MAX = 64
MEMBERS_MAX = 8
MAX_NEEDED_KEYS = 8
HELD_MAX = 8

# The verdicts of an offer reply.
ACCEPT, BUSY, NOT_RESIDENT, LOADING, VARIANT, BUFFER, LINK, ALLOWANCE = range(8)
REFUSALS = {
    BUSY: "busy",
    NOT_RESIDENT: "no model",
    LOADING: "loading",
    VARIANT: "variant",
    BUFFER: "buffer",
    LINK: "link",
    ALLOWANCE: "allowance",
}
"""The verdicts' names in status reports. Releases up to 0.3 read the last three as BUSY."""

_OFFER, _ANSWER, _CANCEL, _STATE, _WATCH, _UNWATCH, _EXCHANGE = range(1, 8)
CLAIMS_KIND = 8
"""The kind of the messages about shared cameras, which the balancer does not read."""

_U32 = 0xFFFFFFFF


def _us(ns: int) -> int:
    return 0 if ns <= 0 else min(_U32, ns // MICROSECOND)


class Offer(NamedTuple):
    """Asks a peer whether it can finish a frame group by its deadline."""

    number: int
    """u32, chosen by the sender."""
    model: int
    variant: int
    items: int
    left_ns: int
    """Time from the receipt of this message by which the group must be computed."""
    arrive_ns: int
    """Time from the receipt of this message to the arrival of the data."""
    payload_bytes: int
    served: float = 1.0
    """The fraction of the sender's recent frames for this model that were served."""

    def pack(self) -> bytes:
        head = _OFFER_HEAD.pack(
            _OFFER,
            VERSION,
            self.number,
            self.model,
            self.items,
            _us(self.left_ns),
            _us(self.arrive_ns),
            min(0xFFFF, (self.payload_bytes + 1023) // 1024),
            _byte(self.served),
            1 if self.variant else 0,
        )
        return head + self.variant.to_bytes(8, "big") if self.variant else head


class OfferReply(NamedTuple):
    """Accepts or rejects an offer, and reports the peer's state."""

    number: int
    verdict: int
    ends_ns: int
    """ACCEPT: time from this message to the reserved end. LOADING: until the model is loaded."""
    cost_ns: int
    """The group's cost on the peer, or 0 if the model is not loaded. Sent in steps of 0.1 ms."""
    token: bytes
    """16 bytes that must be presented with the data; empty unless accepted."""
    digest: Digest
    wait_ns: int = 0
    """How much later than offered the data will arrive. Since version 1.1."""

    def pack(self) -> bytes:
        digest = pack_digest(self.digest)
        return (
            _ANSWER_HEAD.pack(
                _ANSWER,
                VERSION,
                self.number,
                self.verdict,
                _us(self.ends_ns),
                min(0xFFFF, (self.cost_ns + 99_999) // 100_000),
                len(digest),
            )
            + digest
            + self.token
            + (_WAIT.pack(_us(self.wait_ns)) if self.verdict == ACCEPT else b"")
        )


class CancelOffer(NamedTuple):
    """Releases the reservation of an accepted offer."""

    number: int

    def pack(self) -> bytes:
        return _CANCEL_HEAD.pack(_CANCEL, VERSION, self.number)


class DigestMessage(NamedTuple):
    """Sends a digest to a watcher."""

    digest: Digest

    def pack(self) -> bytes:
        return _STATE_HEAD + pack_digest(self.digest)


class WatchMessage(NamedTuple):
    """Subscribes to a peer's digests. It is repeated to tolerate message loss."""

    def pack(self) -> bytes:
        return bytes((_WATCH, VERSION))


class UnwatchMessage(NamedTuple):
    """Ends a subscription. From the watched node, it means that the node has too many watchers."""

    def pack(self) -> bytes:
        return bytes((_UNWATCH, VERSION))


class MemberInfo(NamedTuple):
    """A node known to the sender. It becomes a peer only after it has authenticated itself."""

    number: int
    site: int
    address: bytes
    keys: tuple[int, ...]

    def pack(self) -> bytes:
        keys = self.keys[:HELD_MAX]
        head = _MEMBER_HEAD.pack(self.number, self.site, len(self.address), len(keys))
        return head + self.address + struct.pack(f"!{len(keys)}H", *keys)


class ExchangeMessage(NamedTuple):
    """A sample of the nodes known to the sender, and the models for which it needs holders."""

    reply: bool
    """Whether this is the reply to an exchange, which needs no further reply."""
    needed_keys: tuple[int, ...]
    members: tuple[MemberInfo, ...]

    def pack(self) -> bytes:
        needed_keys = self.needed_keys[:MAX_NEEDED_KEYS]
        members = self.members[:MEMBERS_MAX]
        head = _EXCHANGE_HEAD.pack(_EXCHANGE, VERSION, self.reply, len(needed_keys), len(members))
        return b"".join(
            (head, struct.pack(f"!{len(needed_keys)}H", *needed_keys), *(m.pack() for m in members))
        )


Message = (
    Offer
    | OfferReply
    | CancelOffer
    | DigestMessage
    | WatchMessage
    | UnwatchMessage
    | ExchangeMessage
)

_OFFER_HEAD = struct.Struct("!BBIQBIIHBB")
_ANSWER_HEAD = struct.Struct("!BBIBIHB")
_WAIT = struct.Struct("!I")
_CANCEL_HEAD = struct.Struct("!BBI")
_STATE_HEAD = bytes((_STATE, VERSION))
_EXCHANGE_HEAD = struct.Struct("!BB?BB")
_MEMBER_HEAD = struct.Struct("!IHBB")


def unpack(data: bytes) -> Message | None:
    """Parses a message. Returns None for a kind that was added by a newer version.

    Raises MessageError if *data* is not a valid message. No input causes any other exception.
    """
    size = len(data)
    if size < 2 or size > SIZE_MAX:
        raise MessageError(f"message of {size} bytes; expected 2 to {SIZE_MAX}")
    if data[1] >> 4 != MAJOR:
        raise MessageError(
            f"message of protocol version {data[1] >> 4}; this node supports {MAJOR}"
        )
    kind = data[0]
    if not 1 <= kind <= 0x7F:
        raise MessageError(f"message kind {kind:#04x} does not belong to the balancer")
    reader = _READERS.get(kind)
    if reader is None:
        return None
    try:
        return reader(bytes(data))
    except (struct.error, IndexError):
        raise MessageError(f"message of kind {kind:#04x} is truncated at {size} bytes") from None


def _read_offer(data: bytes) -> Offer:
    _, _, number, model, items, remaining_ns, arrive, size, served, exact = _OFFER_HEAD.unpack_from(
        data
    )
    if not 1 <= items <= ITEMS_MAX:
        raise MessageError(f"malformed offer: {items} items; expected 1 to {ITEMS_MAX}")
    if exact > 1:
        raise MessageError(f"malformed offer: unknown flags {exact:#04x}")
    variant = 0
    if exact:
        end = _OFFER_HEAD.size + 8
        if len(data) < end:
            raise MessageError("malformed offer: the requested variant is missing")
        variant = int.from_bytes(data[_OFFER_HEAD.size : end], "big")
    return Offer(
        number,
        model,
        variant,
        items,
        remaining_ns * MICROSECOND,
        arrive * MICROSECOND,
        size * 1024,
        served / 255,
    )


def _read_answer(data: bytes) -> OfferReply:
    _, _, number, verdict, ends, cost, length = _ANSWER_HEAD.unpack_from(data)
    if verdict > ALLOWANCE:
        verdict = BUSY  # a rejection reason from a newer version
    offset = _ANSWER_HEAD.size
    end = offset + length
    if len(data) < end:
        raise MessageError("malformed reply: the digest is truncated")
    digest = unpack_digest(data[offset:end], data[1] & 0xF)
    token = b""
    wait = 0
    if verdict == ACCEPT:
        token = data[end : end + 16]
        if len(token) < 16:
            raise MessageError("malformed reply: accepted without a token")
        if data[1] & 0xF:
            wait = _WAIT.unpack_from(data, end + 16)[0] * MICROSECOND
    return OfferReply(number, verdict, ends * MICROSECOND, cost * 100_000, token, digest, wait)


def _read_exchange(data: bytes) -> ExchangeMessage:
    _, _, reply, needed_count, count = _EXCHANGE_HEAD.unpack_from(data)
    if needed_count > MAX_NEEDED_KEYS or count > MEMBERS_MAX:
        raise MessageError(f"malformed exchange: {count} nodes and {needed_count} wanted models")
    offset = _EXCHANGE_HEAD.size
    needed_keys = struct.unpack_from(f"!{needed_count}H", data, offset)
    offset += 2 * needed_count
    members = []
    for _ in range(count):
        number, site, length, model_count = _MEMBER_HEAD.unpack_from(data, offset)
        offset += _MEMBER_HEAD.size
        if length > ADDRESS_MAX or model_count > HELD_MAX:
            raise MessageError(
                f"malformed exchange: an address of {length} bytes, a node with {model_count} "
                "models"
            )
        address = data[offset : offset + length]
        if len(address) < length:
            raise MessageError("malformed exchange: an address is truncated")
        offset += length
        members.append(
            MemberInfo(number, site, address, struct.unpack_from(f"!{model_count}H", data, offset))
        )
        offset += 2 * model_count
    return ExchangeMessage(reply, needed_keys, tuple(members))


_READERS: dict[int, Callable[[bytes], Message]] = {
    _OFFER: _read_offer,
    _ANSWER: _read_answer,
    _CANCEL: lambda data: CancelOffer(_CANCEL_HEAD.unpack_from(data)[2]),
    _STATE: lambda data: DigestMessage(unpack_digest(data[2:], data[1] & 0xF)),
    _WATCH: lambda data: WatchMessage(),
    _UNWATCH: lambda data: UnwatchMessage(),
    _EXCHANGE: _read_exchange,
}
