"""Remembers how a camera protects its password, so that nothing at its address can weaken that."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import logging
import re
from pathlib import Path

import msgspec

from edgesdk.capture.source import Source
from edgesdk.capture.tls import subject_and_key
from edgesdk.errors import CaptureError
from edgesdk.support.files import write_atomically
from edgesdk.support.redaction import credentials, split_url
from edgesdk.support.stores import read_dispensable_document

log = logging.getLogger("edgesdk.capture")

_SCHEMA = 1
_TOKEN = re.compile(r"[A-Za-z0-9]{16,}|[0-9a-fA-F-]{36}")


class _Memory(msgspec.Struct, frozen=True):
    """Holds digests of the pinned *key*, and of the *device*'s MAC address and subject."""

    schema: int = _SCHEMA
    uses_digest: bool = False
    got_basic: bool = False
    key: str = ""
    device: str = ""


class CameraTrust:
    """Decides whether one URL may get Basic credentials. Without a *file*, it remembers in memory.

    The file is read at each use, so deleting it takes effect at the next connection. Methods raise
    CaptureError if a newer release has written it.

    Attributes:
        has_new_key: Whether the last TLS connection had another key than the pinned one.
    """

    def __init__(self, file: str = "") -> None:
        self.has_new_key = False
        self._file = file
        self._unsaved: _Memory | None = None

    @property
    def allows_basic(self) -> bool:
        return not self.has_new_key and not self._read().uses_digest

    def note_basic(self) -> None:
        """Notes that the camera gets Basic credentials."""
        self._save(msgspec.structs.replace(self._read(), got_basic=True))

    def note_digest(self, *, is_accepted: bool) -> None:
        """Notes that the camera offers only Digest, or that such a login *is_accepted*.

        What may be another device at its address does not count, or the camera could not return.
        """
        memory = self._read()
        if not self.has_new_key and (is_accepted or not memory.got_basic):
            self._save(msgspec.structs.replace(memory, uses_digest=True))

    def note_certificate(
        self, certificate: bytes, mac_address: str, *, is_verified: bool = False
    ) -> None:
        """Pins the key of the first *certificate* (DER), and compares later ones with it.

        Cameras make new keys at a boot or a reset, so the device with the same *mac_address* and
        subject may replace its key. An empty address is unknown. So may a certificate that
        *is_verified* for the camera's host, because CAs renew them with new keys.
        """
        subject, public_key = subject_and_key(certificate)
        key = hashlib.sha256(public_key).hexdigest()
        device = hashlib.sha256(mac_address.encode() + subject).hexdigest() if mac_address else ""
        memory = self._read()
        is_other_key = memory.key not in ("", key) and not is_verified
        self.has_new_key = is_other_key and not (device and device == memory.device)
        if self.has_new_key:
            return

        if is_other_key:
            log.warning("the camera with the MAC address %s has a new TLS key", mac_address)
        self._save(msgspec.structs.replace(memory, key=key, device=device or memory.device))

    def explain(self) -> str:
        """Returns why secrets are withheld, with the remedy."""
        reset = f"delete {self._file}" if self._file else "start again"
        if self.has_new_key:
            return (
                "the camera's TLS key has changed, so no token is sent, and no password as Basic; "
                f"if the camera was reset or replaced, {reset} or change its uri. If it makes a "
                "new key at each boot, set edge.verify=0"
            )
        return (
            "the camera used Digest before, so the password is not sent as Basic; if the camera "
            f"was changed or replaced, {reset} or change its uri"
        )

    def _read(self) -> _Memory:
        if self._unsaved is not None or not self._file:
            return self._unsaved or _Memory()
        stored = read_dispensable_document(Path(self._file), _Memory, _SCHEMA, CaptureError)
        return stored or _Memory()

    def _save(self, memory: _Memory) -> None:
        if self._unsaved is None and memory == self._read():
            return
        self._unsaved = memory
        if self._file:
            with contextlib.suppress(OSError):  # a full disk must not stop the camera
                write_private(Path(self._file), memory)
                self._unsaved = None


def write_private(file: Path, document: msgspec.Struct) -> None:
    """Writes a camera's state *file*, whose name is derived from a password. Raises OSError."""
    file.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    file.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(file, msgspec.json.encode(document), mode=0o600, durable=True)


def with_trust_file(source: Source, state: Path) -> Source:
    """Returns *source* with its file in the folder *state*, if it is a network camera."""
    if not source.is_network_camera:
        return source
    name = hashlib.sha256(source.location.encode(errors="replace")).hexdigest()[:16]
    return msgspec.structs.replace(source, trust_file=str(state / "cameras" / f"{name}.json"))


def trust_of(source: Source) -> CameraTrust:
    """Returns the object that all connections of this process to *source* share."""
    return _shared_trust(source.location, source.trust_file)


@functools.lru_cache(maxsize=256)
def _shared_trust(_location: str, file: str) -> CameraTrust:
    return CameraTrust(file)


def has_token(url: str) -> bool:
    """Returns whether the path or query of *url* seems to hold a secret."""
    resource = split_url(url)._replace(netloc="camera").geturl()
    return bool(credentials(resource) or _TOKEN.search(resource))
