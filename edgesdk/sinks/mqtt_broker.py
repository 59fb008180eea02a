"""The address, credentials and TLS settings of an MQTT broker, and why connecting to it fails."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote

from edgesdk.errors import UsageError
from edgesdk.support.redaction import redact_url, split_url

if TYPE_CHECKING:
    from paho.mqtt.client import Client

_UNKNOWN_ISSUER = {2, 18, 19, 20, 21}  # OpenSSL's X509_V_ERR codes


class MqttBroker:
    """The broker at ``mqtt://[user:password@]host[:port]`` or ``mqtts://``.

    authorities: a PEM file with the CAs to trust instead of the system's.
    user_of: what uses the broker, for error messages.
    option: how that user sets *authorities*.

    Raises UsageError for an invalid URL or CA file.
    """

    def __init__(
        self, url: str, authorities: str | Path | None, *, user_of: str, option: str
    ) -> None:
        try:
            parts = split_url(url)
            if parts.scheme not in ("mqtt", "mqtts"):
                raise ValueError("unsupported URL scheme")
        except ValueError as error:
            raise UsageError(
                f"{user_of} {redact_url(url)!r}: {error}; expected mqtt://HOST:PORT or "
                "mqtts://HOST:PORT"
            ) from None

        is_secure = parts.scheme == "mqtts"
        self.host = parts.hostname or ""
        self.port = parts.port or (8883 if is_secure else 1883)
        self._user = unquote(parts.username or "")
        self._password = unquote(parts.password) if parts.password else None
        self._option = option
        self._tls: ssl.SSLContext | None = None
        if authorities is not None and not is_secure:
            raise UsageError(f"{user_of} {redact_url(url)!r}: {option} needs an mqtts:// URL")
        if is_secure:
            try:
                file = None if authorities is None else Path(authorities).expanduser()
                self._tls = ssl.create_default_context(cafile=file)
            except OSError as error:
                reason = (
                    "it has no certificate" if isinstance(error, ssl.SSLError) else error.strerror
                )
                raise UsageError(
                    f"{user_of}: {option} {authorities}: {reason}; expected the PEM file of the CA "
                    "that signed the broker's certificate"
                ) from None
            # Python 3.13 would reject the CAs that Mosquitto's own instructions create, which have
            # no key usage extension.
            self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def configure(self, client: Client) -> None:
        """Gives *client* the credentials and TLS settings."""
        if self._user:
            client.username_pw_set(self._user, self._password)
        if self._tls is not None:
            client.tls_set_context(self._tls)

    def tls_failure(self, error: BaseException | None) -> str:
        """Explains a connection *error* that TLS caused; empty for any other."""
        if isinstance(error, ssl.SSLCertVerificationError):
            remedy = f"; for a private CA, set {self._option} to its PEM file"
            reason = error.verify_message.rstrip(".")
            return (
                f"TLS failed: the broker's certificate was rejected ({reason})"
                f"{remedy if error.verify_code in _UNKNOWN_ISSUER else ''}"
            )
        if self._tls is not None and isinstance(error, ssl.SSLError | ConnectionResetError):
            reason = str(getattr(error, "reason", None) or error.strerror).lower().replace("_", " ")
            return f"TLS failed ({reason}); if port {self.port} has no TLS, use mqtt://"
        return ""

    def early_close_hint(self) -> str:
        """Returns the usual cause if the broker closes the connection without a CONNACK."""
        if self._tls is None:
            return f"if port {self.port} needs TLS, use mqtts://"
        return "it may require a TLS client certificate, which is not supported"
