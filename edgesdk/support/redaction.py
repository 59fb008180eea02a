"""Parses URLs, and redacts credentials from logs, errors, results, counters and process titles.

:func:`split_url` is the only place that decides where a URL's credentials end. Use :func:`redact`
for free text that may contain URLs (a library's error message, a GStreamer pipeline, a header), and
:func:`redact_url` for a single URL. Both are conservative: if a password cannot be distinguished
from a path, the path is redacted too.
"""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import re
from collections.abc import Iterable
from urllib.parse import SplitResult, quote, unquote, urlsplit

HIDDEN = "***"

# A password may contain characters that a URI does not allow unescaped (`@`, `/`, `#`); the user
# information then ends at the last `@` of the word. A colon, or an `@` (in a user name that is an
# e-mail address), before the first slash indicates a possible password. Whatever follows it is
# treated as one unless it is a port, even if it contains a space or a quotation mark.
# The limits on lengths keep the time linear in that of the text.
_REST_OF_WORD = r"[^\s\"'<>]{0,4096}@"
_USER_INFO = re.compile(
    r"(?P<scheme>(?<=[a-z0-9+.-])(?:[:;]?//|:/))"
    rf"(?:[^\s/?#@]*(?:@|:(?![^\s/?#@:]*:)){_REST_OF_WORD}"
    r"|[^\s/?#:]*:(?!\s|\d{1,5}(?:[/?#\"'<>,;.)]|\s(?!\S*@)|$))"
    rf"[^\n@]{{0,4096}}@(?:{_REST_OF_WORD})?"
    r"|[^\s/?#]*@)"
    r"(?=[^\s@])",
    re.IGNORECASE,
)
# No credentials, or credentials that end at the only `@`.
_PLAIN_URL = re.compile(r"[^@]*$|[^/@]*//[^/?#@\[\]]*@[^@]*$")
_ONE_URL = re.compile(r"[a-z][a-z0-9+.-]*://", re.IGNORECASE)
_NO_CLEAR_END = (
    "it is unclear where its password ends. In a user name or password, '#' must be "
    "percent-encoded as %23, '/' as %2F, '?' as %3F and '@' as %40; and so must an '@' in the path"
)
_SENSITIVE_KEY = (
    r"(?:pass|pwd|psw|passwd|secret|token|api[-_]?key|access[-_]?key|signature|credential)"
)
_LONGER_SENSITIVE_KEY = rf"{_SENSITIVE_KEY}[\w.-]{{0,64}}"
_USER_KEY = r"(?:user(?:name|[-_]?id|[-_]?pw)?|usr|login(?:use|pas)?|auth(?:basic)?)"
_SHORT_KEY = r"(?:key|sig|pw|sid|jwt|j?session(?:id)?|[up](?==[^&;#\s]{4}))"
_QUOTED_OR_BARE = r"(?:\"[^\"]*\"|'[^']*'|[^\s&;,\"'<>]+(?<!:))"
_ASSIGNMENT = re.compile(
    rf"(?P<key>{_LONGER_SENSITIVE_KEY}=|(?:\b|(?<=_)){_USER_KEY}=|[?&]{_SHORT_KEY}=)"
    rf"{_QUOTED_OR_BARE}",
    re.IGNORECASE,
)
_QUOTED_FIELD = re.compile(
    rf"(?P<key>{_LONGER_SENSITIVE_KEY}[\"']?\s*[:=]\s*)(?:\"[^\"]*\"|'[^']*')",
    re.IGNORECASE,
)
_HEADER = re.compile(
    r"(?P<key>\b(?:proxy-)?authorization[\"']?\s*[:=]\s*[\"']?)(?:(?:basic|bearer|digest)\s+)?[^\r\n\"']+",
    re.IGNORECASE,
)
_SCHEME_TOKEN = re.compile(r"(?P<key>\b(?:basic|bearer)\s+)[A-Za-z0-9+/=_.~-]{8,}", re.IGNORECASE)

_PATH_TOKEN = re.compile(
    r"(?<!/)/(?=[^/?#]*[0-9])(?=[^/?#]*[A-Za-z])[A-Za-z0-9_~-]{16,}(?=[/?#]|$)"
    # Path tokens of Home Assistant, Discord and Telegram, however short or plain.
    r"|(?:(?<=[^/]/webhook)|(?<=[^/]/webhooks))/[^?#]+|(?<!/)/bot\d+:[^/?#]+"
)
# Credentials in a camera's path, as in /0/admin:secret/main, or a single token that opens a stream.
_PATH_LOGIN = re.compile(r"(?<=/)[^/:@]+:[^/@]+(?=/)")
_STREAM_KEY = re.compile(r"(?<=/)(?=[^/]*[0-9])(?=[^/]*[a-z])(?=[^/]*[A-Z])[A-Za-z0-9]{16,}(?=/|$)")

_KEY = rf"(?:[\w.-]*{_LONGER_SENSITIVE_KEY}|(?:\w+[-_.])?(?:{_USER_KEY}|{_SHORT_KEY})(?:[-_.]\w+)?)"
_QUERY_VALUE = re.compile(rf"(?<=[?&;]){_KEY}=(?P<value>[^&;#\s\"']+)", re.IGNORECASE)
_PROPERTY_VALUE = re.compile(
    rf"(?<![\w.?&;-]){_KEY}\s*=\s*(?P<value>\"[^\"]*\"|'[^']*'|[^\s!\"']+)", re.IGNORECASE
)


def split_url(url: str) -> SplitResult:
    """Splits *url* so that no part of its credentials can be mistaken for another component.

    An unescaped '#', '/' or '?' in a password would formally end the host, so the text before it
    would be logged and contacted. Such a URL is rejected. Pure and thread-safe.

    Raises:
        ValueError: The host is missing, the port is invalid, or the end of the credentials is
            ambiguous. The message explains the fix and contains no part of *url*.
    """
    try:
        parts = urlsplit(url)
        host = parts.hostname
        _ = parts.port  # raises ValueError if it is invalid
        if "[" in (parts.username or "") + (parts.password or ""):
            raise ValueError("Python 3.10 takes brackets there; later ones do not")
    except ValueError:
        reason = "its host or port is invalid" if _PLAIN_URL.match(url) else _NO_CLEAR_END
        raise ValueError(reason) from None
    if not host:
        raise ValueError("it has no host" if _PLAIN_URL.match(url) else _NO_CLEAR_END)

    before_last_at, separator, _ = url.partition("://")[2].rpartition("@")
    is_at_behind_host = separator and len(before_last_at) >= len(parts.netloc)
    if is_at_behind_host and set(":#@") & set(before_last_at) and not _is_address(host):
        raise ValueError(_NO_CLEAR_END)
    return parts


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def redact(text: str, secrets: Iterable[str] = ()) -> str:
    """Returns *text* with user names, passwords and tokens replaced by ``***``.

    Hidden are the user information of every URI, values of query or pipeline keys that name a
    user or a secret, authorization headers, and each of *secrets* literally (what the caller
    knows to be one, see :func:`credentials`). Idempotent, pure, thread-safe, never raises.
    """
    for secret in sorted({s for s in secrets if s not in HIDDEN}, key=len, reverse=True):
        # Redact a short secret only as a whole word, or a user called "me" would mangle every
        # message.
        pattern = re.escape(secret) if len(secret) > 3 else rf"(?<!\w){re.escape(secret)}(?!\w)"
        text = re.sub(pattern, HIDDEN, text)
    text = _USER_INFO.sub(rf"\g<scheme>{HIDDEN}@", text)
    text = _HEADER.sub(rf"\g<key>{HIDDEN}", text)
    text = _SCHEME_TOKEN.sub(rf"\g<key>{HIDDEN}", text)
    text = _QUOTED_FIELD.sub(rf"\g<key>{HIDDEN}", text)
    return _ASSIGNMENT.sub(rf"\g<key>{HIDDEN}", text)


def redact_url(url: str) -> str:
    """Returns *url*, one URL and nothing else, without credentials and without tokens in its path,
    as webhooks have them. Where it is unclear what is a password, more is hidden than needed."""
    return _PATH_TOKEN.sub(f"/{HIDDEN}", redact(_hide_user(url)))


def is_secret_key(key: str) -> bool:
    """Returns whether the value of a setting named *key* is a secret."""
    return re.search(rf"(?<!require_){_SENSITIVE_KEY}", key, re.IGNORECASE) is not None


def _hide_user(url: str) -> str:
    scheme, mark, rest = url.partition("://")
    if "@" not in url:
        return url
    if not mark:  # a path, or credentials after a mistyped or missing scheme
        before, _, host = url.rpartition("@")
        return f"{HIDDEN}@{host}" if ":" in before else url
    try:
        parts = split_url(url)
    except ValueError:
        return f"{scheme}://{HIDDEN}@{rest.rpartition('@')[2]}"
    user, separator, host = parts.netloc.rpartition("@")
    redacted = url.replace(f"{user}@{host}", f"{HIDDEN}@{host}", 1) if separator else url
    # The parser strips tabs and line ends, so its result may not occur in the text.
    if separator and redacted == url:
        return f"{scheme}://{HIDDEN}@{rest.rpartition('@')[2]}"
    return redacted


def credentials(location: str) -> frozenset[str]:
    """Returns the credentials in *location*, in every spelling that a library may echo.

    location: a URI, or a GStreamer pipeline. As written, percent-encoded, decoded, and as HTTP
    Basic has them; empty where there are none. Give them to :func:`redact` for messages of
    libraries that print a decoded password without its URI. Pure, thread-safe, never raises.
    """
    pairs = {match[0][len(match["scheme"]) : -1] for match in _USER_INFO.finditer(location)}
    keys: list[str] = []
    if _ONE_URL.match(location):
        with contextlib.suppress(ValueError):
            url = split_url(location)
            pairs = {url.netloc.rpartition("@")[0], *_PATH_LOGIN.findall(url.path)}
            keys = _STREAM_KEY.findall(url.path)

    parts = {*keys, *(part for pair in pairs for part in (pair, *pair.split(":", 1)))}
    for pattern in (_QUERY_VALUE, _PROPERTY_VALUE):
        parts |= {match["value"].strip("\"'") for match in pattern.finditer(location)}

    spellings = {
        spelling
        for part in parts
        for spelling in (part, unquote(part), quote(unquote(part), safe="", errors="surrogatepass"))
    }
    spellings |= {
        base64.b64encode(unquote(pair).encode(errors="surrogatepass")).decode() for pair in pairs
    }
    return frozenset(spellings - {""})
