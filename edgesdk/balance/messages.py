"""Serializes the balancer's messages and parses them from untrusted bytes.

An :class:`Offer` asks a peer to run a frame group, and an :class:`OfferReply` accepts it with a
*reservation* of device time, or rejects it. The other messages spread the nodes' state. They name a
model by its 16-bit *key* (:func:`~edgesdk.balance.interface.key_of`). Times in messages are
durations, because the nodes share no clock.

The first byte is the message kind (0x01 to 0x7f). The second is the version, with the major version
in the high nibble and the minor version in the low nibble. A newer minor version may append fields
and add kinds. Both are ignored, which allows rolling upgrades. A different major version is
rejected.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from typing import NamedTuple

from edgesdk.balance.ladder import Pressure
from edgesdk.errors import MessageError
from edgesdk.support.time_units import MICROSECOND, MILLISECOND

MAJOR = 1
MINOR = 2
VERSION = MAJOR << 4 | MINOR
# The minor versions that added fields.
_MINOR_WITH_WAIT = 1
_MINOR_WITH_PRESSURE = 2

SIZE_MAX = 1200
"""The maximum message size in bytes."""
KEYS_MAX = 64
"""The maximum number of models in a digest. A node with more lists only the first ones."""
KEYS_IN_REPLY = 8
"""The maximum number of models in a reply. Replies are frequent, and few nodes hold more."""
ITEMS_MAX = 32
"""The maximum number of frames or crops in an offer."""
TOKEN_BYTES = 16

# The limits of an exchange message.
MEMBERS_MAX = 8
MAX_NEEDED_KEYS = 8
MEMBER_KEYS_MAX = 8
ADDRESS_MAX = 64  # bytes

# The message kinds.
_OFFER, _REPLY, _CANCEL, _DIGEST, _WATCH, _UNWATCH, _EXCHANGE = range(1, 8)
BALANCER_KINDS = range(_OFFER, _EXCHANGE + 1)
CLAIMS_KIND = 8
"""The kind of the messages about shared cameras, which the balancer does not read."""
LIVE_TRAFFIC_KIND = 9
"""The kind of the messages for bulk transfers, which it does not read either."""
PROFILE_KIND = 10
"""The kind of the messages with which a site reports lost nodes."""
ALARM_KIND = 11
"""The kind of the messages with which nodes agree on one alarm for a place."""
_KIND_MAX = 0x7F

# The verdicts of an offer reply.
ACCEPT = 0
BUSY = 1  # no device has time for the group
NOT_RESIDENT = 2  # the model is not loaded
LOADING = 3  # the model is being loaded
VARIANT = 4  # another variant of the model is loaded
BUFFER = 5  # there is no memory for the data
LINK = 6  # the network interface has no time for the data
ALLOWANCE = 7  # the sender holds too many reservations
REFUSALS = {
    BUSY: "busy",
    NOT_RESIDENT: "no model",
    LOADING: "loading",
    VARIANT: "variant",
    BUFFER: "buffer",
    LINK: "link",
    ALLOWANCE: "allowance",
}
"""The verdicts' names in status reports."""

_U8_MAX = 0xFF
_U16_MAX = 0xFFFF
_U32_MAX = 0xFFFFFFFF
_FLOAT16_MAX = 65504.0
_KEY_BYTES = 2
_VARIANT_BYTES = 8

# The units of fields on the wire. Other durations are in microseconds, and shares in 1/255.
_BACKLOG_UNIT_NS = MILLISECOND
_READY_UNIT_NS = 10 * MILLISECOND
_COST_UNIT_NS = 100 * MICROSECOND
_PAYLOAD_UNIT_BYTES = 1024
_RATE_SCALE = 16  # rates are in 1/16 frame per second

# The fixed parts of the messages. Each ``pack`` method shows its fields.
_DIGEST_HEAD = struct.Struct("!HHHHBBBBHHBHH")
_PRESSURE = struct.Struct("!Be")
_NO_PRESSURE = _PRESSURE.pack(0, -1.0)  # a negative price means None
_OFFER_HEAD = struct.Struct("!BBIQBIIHBB")
_OPTIONAL = struct.Struct("!If")
_OPTIONAL_TAG = bytes.fromhex("a7c1e5")  # precedes those fields, which a required offer lacks
_REPLY_HEAD = struct.Struct("!BBIBIHB")
_WAIT = struct.Struct("!I")
_CANCEL_HEAD = struct.Struct("!BBI")
_DIGEST_PREFIX = bytes((_DIGEST, VERSION))
_EXCHANGE_HEAD = struct.Struct("!BB?BB")
_MEMBER_HEAD = struct.Struct("!IHBB")


class Digest(NamedTuple):
    """A summary of a node's load and models, sent to its "watchers": the peers that subscribed."""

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
        """Whether ``keys`` lists all loaded models."""
        return len(self.keys) >= self.residents


def pack_digest(digest: Digest) -> bytes:
    """Packs a digest into 21 bytes, two per key, and three for the pressure. Values are clamped."""
    keys = digest.keys[:KEYS_MAX]
    head = _DIGEST_HEAD.pack(
        digest.incarnation,
        digest.sequence & _U16_MAX,
        min(_U16_MAX, digest.backlog_ns // _BACKLOG_UNIT_NS),
        digest.site,
        digest.service_class,
        min(_U8_MAX, digest.residents),
        _share_to_byte(digest.utilisation),
        len(keys),
        digest.missed,
        min(_U16_MAX, int(digest.missed_rate * _RATE_SCALE + 0.5)),
        _share_to_byte(digest.served),
        digest.loading,
        min(_U16_MAX, digest.ready_ns // _READY_UNIT_NS),
    )

    packed_pressure = _NO_PRESSURE
    if digest.pressure is not None:
        lost, price, _ = digest.pressure
        packed_pressure = _PRESSURE.pack(_share_to_byte(lost), min(_FLOAT16_MAX, price))
    return head + _pack_keys(keys) + packed_pressure


def unpack_digest(data: bytes, minor: int = MINOR) -> Digest:
    """Parses the output of :func:`pack_digest`, ignoring fields appended by newer versions.

    *minor* is the sender's minor version. Raises MessageError if *data* is too short or lists too
    many models.
    """
    size = len(data)
    if size < _DIGEST_HEAD.size:
        raise MessageError(f"malformed digest: {size} bytes; expected at least {_DIGEST_HEAD.size}")
    (
        incarnation,
        sequence,
        backlog_units,
        site,
        service_class,
        residents,
        utilisation_byte,
        key_count,
        missed_key,
        scaled_missed_rate,
        served_byte,
        loading_key,
        ready_units,
    ) = _DIGEST_HEAD.unpack_from(data)

    has_pressure = minor >= _MINOR_WITH_PRESSURE
    keys_end = _DIGEST_HEAD.size + _KEY_BYTES * key_count
    min_size = keys_end + _PRESSURE.size if has_pressure else keys_end
    if key_count > KEYS_MAX or size < min_size:
        raise MessageError(f"malformed digest: {size} bytes for {key_count} models")

    return Digest(
        incarnation=incarnation,
        sequence=sequence,
        backlog_ns=backlog_units * _BACKLOG_UNIT_NS,
        site=site,
        service_class=service_class,
        residents=residents,
        utilisation=utilisation_byte / _U8_MAX,
        missed=missed_key,
        missed_rate=scaled_missed_rate / _RATE_SCALE,
        served=served_byte / _U8_MAX,
        loading=loading_key,
        ready_ns=ready_units * _READY_UNIT_NS,
        keys=_read_keys(data, _DIGEST_HEAD.size, key_count),
        pressure=_read_pressure(data, keys_end) if has_pressure else None,
    )


def _read_pressure(data: bytes, offset: int) -> Pressure | None:
    lost_byte, price = _PRESSURE.unpack_from(data, offset)
    return Pressure(lost_byte / _U8_MAX, price) if 0 <= price <= _FLOAT16_MAX else None


def _pack_keys(keys: tuple[int, ...]) -> bytes:
    return struct.pack(f"!{len(keys)}H", *keys)


def _read_keys(data: bytes, offset: int, count: int) -> tuple[int, ...]:
    return struct.unpack_from(f"!{count}H", data, offset)


def _share_to_byte(share: float) -> int:
    return min(_U8_MAX, int(share * _U8_MAX + 0.5))


def _to_u32_microseconds(duration_ns: int) -> int:
    return 0 if duration_ns <= 0 else min(_U32_MAX, duration_ns // MICROSECOND)


def _to_u16_rounded_up(value: int, unit: int) -> int:
    return min(_U16_MAX, (value + unit - 1) // unit)


class Offer(NamedTuple):
    """Asks a peer whether it can finish a frame group by its deadline."""

    number: int
    """u32, chosen by the sender."""
    model: int
    variant: int
    """The execution key that the peer's variant of the model must have, or 0 if any does."""
    items: int
    left_ns: int
    """Time from the receipt of this message by which the group must be computed."""
    arrive_ns: int
    """Time from the receipt of this message to the arrival of the data."""
    payload_bytes: int
    served: float = 1.0
    """The fraction of the sender's recent frames for this model that were served."""
    stream: int = 0
    """For an optional group, a u32 that identifies its camera and operator on the sender."""
    weight: float = 0.0
    """That stream's share of the spare capacity; 0 for a required group."""

    @property
    def is_optional(self) -> bool:
        return self.weight > 0

    def pack(self) -> bytes:
        data = _OFFER_HEAD.pack(
            _OFFER,
            VERSION,
            self.number,
            self.model,
            self.items,
            _to_u32_microseconds(self.left_ns),
            _to_u32_microseconds(self.arrive_ns),
            _to_u16_rounded_up(self.payload_bytes, _PAYLOAD_UNIT_BYTES),
            _share_to_byte(self.served),
            1 if self.variant else 0,  # whether a variant follows
        )
        if self.variant:
            data += self.variant.to_bytes(_VARIANT_BYTES, "big")
        if self.is_optional:
            data += _OPTIONAL_TAG + _OPTIONAL.pack(self.stream & _U32_MAX, self.weight)
        return data


class OfferReply(NamedTuple):
    """Accepts or rejects an offer, and reports the peer's state."""

    number: int
    """The number of the offer."""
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
        packed_digest = pack_digest(self.digest)
        head = _REPLY_HEAD.pack(
            _REPLY,
            VERSION,
            self.number,
            self.verdict,
            _to_u32_microseconds(self.ends_ns),
            _to_u16_rounded_up(self.cost_ns, _COST_UNIT_NS),
            len(packed_digest),
        )
        data = head + packed_digest + self.token
        if self.verdict == ACCEPT:
            data += _WAIT.pack(_to_u32_microseconds(self.wait_ns))
        return data


class CancelOffer(NamedTuple):
    """Releases the reservation of an accepted offer."""

    number: int

    def pack(self) -> bytes:
        return _CANCEL_HEAD.pack(_CANCEL, VERSION, self.number)


class DigestMessage(NamedTuple):
    """Sends a digest to a watcher."""

    digest: Digest

    def pack(self) -> bytes:
        return _DIGEST_PREFIX + pack_digest(self.digest)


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
        keys = self.keys[:MEMBER_KEYS_MAX]
        head = _MEMBER_HEAD.pack(self.number, self.site, len(self.address), len(keys))
        return head + self.address + _pack_keys(keys)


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
        return head + _pack_keys(needed_keys) + b"".join(member.pack() for member in members)


Message = (
    Offer
    | OfferReply
    | CancelOffer
    | DigestMessage
    | WatchMessage
    | UnwatchMessage
    | ExchangeMessage
)


def unpack(data: bytes) -> Message | None:
    """Parses a message. Returns None for a kind that was added by a newer version.

    Raises MessageError if *data* is not a valid message. No input causes any other exception.
    """
    size = len(data)
    if size < 2 or size > SIZE_MAX:
        raise MessageError(f"message of {size} bytes; expected 2 to {SIZE_MAX}")
    major = data[1] >> 4
    if major != MAJOR:
        raise MessageError(f"message of protocol version {major}; this node supports {MAJOR}")
    kind = data[0]
    if not 1 <= kind <= _KIND_MAX:
        raise MessageError(f"message kind {kind:#04x} does not belong to the balancer")

    reader = _READERS.get(kind)
    if reader is None:
        return None
    try:
        return reader(bytes(data))
    except (struct.error, IndexError):
        raise MessageError(f"message of kind {kind:#04x} is truncated at {size} bytes") from None


def _minor_version(data: bytes) -> int:
    return data[1] & 0xF


def _read_offer(data: bytes) -> Offer:
    head = _OFFER_HEAD.unpack_from(data)
    _, _, number, model, items, left_us, arrive_us, payload_units, served_byte, has_variant = head
    if not 1 <= items <= ITEMS_MAX:
        raise MessageError(f"malformed offer: {items} items; expected 1 to {ITEMS_MAX}")
    if has_variant > 1:
        raise MessageError(f"malformed offer: unknown flags {has_variant:#04x}")

    variant = 0
    variant_end = _OFFER_HEAD.size + has_variant * _VARIANT_BYTES
    if has_variant:
        if len(data) < variant_end:
            raise MessageError("malformed offer: the requested variant is missing")
        variant = int.from_bytes(data[_OFFER_HEAD.size : variant_end], "big")

    stream = 0
    weight = 0.0
    if data.startswith(_OPTIONAL_TAG, variant_end):
        stream, weight = _OPTIONAL.unpack_from(data, variant_end + len(_OPTIONAL_TAG))
        if not 0 < weight < math.inf:
            raise MessageError(f"malformed offer: a weight of {weight}")

    return Offer(
        number=number,
        model=model,
        variant=variant,
        items=items,
        left_ns=left_us * MICROSECOND,
        arrive_ns=arrive_us * MICROSECOND,
        payload_bytes=payload_units * _PAYLOAD_UNIT_BYTES,
        served=served_byte / _U8_MAX,
        stream=stream,
        weight=weight,
    )


def _read_reply(data: bytes) -> OfferReply:
    _, _, number, verdict, ends_us, cost_units, digest_size = _REPLY_HEAD.unpack_from(data)
    minor = _minor_version(data)
    if verdict > ALLOWANCE:
        verdict = BUSY  # a rejection reason from a newer version

    digest_end = _REPLY_HEAD.size + digest_size
    if len(data) < digest_end:
        raise MessageError("malformed reply: the digest is truncated")
    digest = unpack_digest(data[_REPLY_HEAD.size : digest_end], minor)

    token = b""
    wait_us = 0
    if verdict == ACCEPT:
        token_end = digest_end + TOKEN_BYTES
        token = data[digest_end:token_end]
        if len(token) < TOKEN_BYTES:
            raise MessageError("malformed reply: accepted without a token")
        if minor >= _MINOR_WITH_WAIT:
            (wait_us,) = _WAIT.unpack_from(data, token_end)

    return OfferReply(
        number=number,
        verdict=verdict,
        ends_ns=ends_us * MICROSECOND,
        cost_ns=cost_units * _COST_UNIT_NS,
        token=token,
        digest=digest,
        wait_ns=wait_us * MICROSECOND,
    )


def _read_cancel(data: bytes) -> CancelOffer:
    _, _, number = _CANCEL_HEAD.unpack_from(data)
    return CancelOffer(number)


def _read_digest_message(data: bytes) -> DigestMessage:
    return DigestMessage(unpack_digest(data[len(_DIGEST_PREFIX) :], _minor_version(data)))


def _read_exchange(data: bytes) -> ExchangeMessage:
    _, _, is_reply, needed_count, member_count = _EXCHANGE_HEAD.unpack_from(data)
    if needed_count > MAX_NEEDED_KEYS or member_count > MEMBERS_MAX:
        raise MessageError(
            f"malformed exchange: {member_count} nodes and {needed_count} wanted models"
        )
    needed_keys = _read_keys(data, _EXCHANGE_HEAD.size, needed_count)

    offset = _EXCHANGE_HEAD.size + _KEY_BYTES * needed_count
    members = []
    for _ in range(member_count):
        member, offset = _read_member(data, offset)
        members.append(member)
    return ExchangeMessage(is_reply, needed_keys, tuple(members))


def _read_member(data: bytes, offset: int) -> tuple[MemberInfo, int]:
    """Returns the member at *offset*, and the offset after it."""
    number, site, address_size, key_count = _MEMBER_HEAD.unpack_from(data, offset)
    offset += _MEMBER_HEAD.size
    if address_size > ADDRESS_MAX or key_count > MEMBER_KEYS_MAX:
        raise MessageError(
            f"malformed exchange: an address of {address_size} bytes, a node with {key_count} "
            "models"
        )

    address = data[offset : offset + address_size]
    if len(address) < address_size:
        raise MessageError("malformed exchange: an address is truncated")
    offset += address_size

    keys = _read_keys(data, offset, key_count)
    return MemberInfo(number, site, address, keys), offset + _KEY_BYTES * key_count


_READERS: dict[int, Callable[[bytes], Message]] = {
    _OFFER: _read_offer,
    _REPLY: _read_reply,
    _CANCEL: _read_cancel,
    _DIGEST: _read_digest_message,
    _WATCH: lambda data: WatchMessage(),
    _UNWATCH: lambda data: UnwatchMessage(),
    _EXCHANGE: _read_exchange,
}
