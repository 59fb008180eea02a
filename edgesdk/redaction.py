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

# A password may hold what a URI does not allow raw (`@`, `/`, `#`): the user information then ends
# at the last `@` of the word. A colon or an `@` (of an address of e-mail that is the user name)
# before the first slash says that there may be a password;
# what follows it and is no port is one, even if it has a blank or a quotation mark in it.
_USER_INFO = re.compile(
    r"(?P<scheme>\b[a-z][a-z0-9+.-]*(?:[:;]?//|:/))"
    r"(?:[^\s/?#@]*[:@][^\s\"'<>]*@"
    r"|[^\s/?#:]*:(?!\s|\d{1,5}(?:[/?#\"'<>,;.)]|\s(?!\S*@)|$))[^\n@]*@(?:[^\s\"'<>]*@)?"
    r"|[^\s/?#]*@)"
    r"(?=[^\s@])",
    re.IGNORECASE,
)
# Without credentials, or with such that end at the only `@`.
_PLAIN_URL = re.compile(r"[^@]*$|[^/@]*//[^/?#@\[\]]*@[^@]*$")
_ONE_URL = re.compile(r"[a-z][a-z0-9+.-]*://", re.IGNORECASE)
_NO_CLEAR_END = (
    "it is unclear where its password ends. In a user name or password, '#' must be "
    "percent-encoded as %23, '/' as %2F, '?' as %3F and '@' as %40; and so must an '@' in the path"
)
_SENSITIVE_KEY = (
    r"(?:pass|pwd|psw|passwd|secret|token|api[-_]?key|access[-_]?key|signature|credential)"
)
_USER_KEY = r"(?:user(?:name|[-_]?id|[-_]?pw)?|usr|login(?:use|pas)?|auth(?:basic)?)"
_SHORT_KEY = r"(?:key|sig|pw|sid|jwt|j?session(?:id)?|[up](?==[^&;#\s]{4}))"
_QUOTED_OR_BARE = r"(?:\"[^\"]*\"|'[^']*'|[^\s&;,\"'<>]+(?<!:))"
_ASSIGNMENT = re.compile(
    rf"(?P<key>{_SENSITIVE_KEY}[\w.-]*=|(?:\b|(?<=_)){_USER_KEY}=|[?&]{_SHORT_KEY}=)"
    rf"{_QUOTED_OR_BARE}",
    re.IGNORECASE,
)
_QUOTED_FIELD = re.compile(
    rf"(?P<key>{_SENSITIVE_KEY}[\w.-]*[\"']?\s*[:=]\s*)(?:\"[^\"]*\"|'[^']*')",
    re.IGNORECASE,
)
_HEADER = re.compile(
    r"(?P<key>\b(?:proxy-)?authorization[\"']?\s*[:=]\s*[\"']?)(?:(?:basic|bearer|digest)\s+)?[^\r\n\"']+",
    re.IGNORECASE,
)
_SCHEME_TOKEN = re.compile(r"(?P<key>\b(?:basic|bearer)\s+)[A-Za-z0-9+/=_.~-]{8,}", re.IGNORECASE)

_PATH_TOKEN = re.compile(
    r"(?<!/)/(?=[^/?#]*[0-9])(?=[^/?#]*[A-Za-z])[A-Za-z0-9_~-]{16,}(?=[/?#]|$)"
    # Those of Home Assistant, Discord and Telegram, however short or plain.
    r"|(?:(?<=[^/]/webhook)|(?<=[^/]/webhooks))/[^?#]+|(?<!/)/bot\d+:[^/?#]+"
)
# Where cameras want them in the path: /0/admin:secret/main, and the one word that opens a stream.
_PATH_LOGIN = re.compile(r"(?<=/)[^/:@]+:[^/@]+(?=/)")
_STREAM_KEY = re.compile(r"(?<=/)(?=[^/]*[0-9])(?=[^/]*[a-z])(?=[^/]*[A-Z])[A-Za-z0-9]{16,}(?=/|$)")

_KEY = rf"(?:[\w.-]*{_SENSITIVE_KEY}[\w.-]*|(?:\w+[-_.])?(?:{_USER_KEY}|{_SHORT_KEY})(?:[-_.]\w+)?)"
_QUERY_VALUE = re.compile(rf"(?<=[?&;]){_KEY}=(?P<value>[^&;#\s\"']+)", re.IGNORECASE)
_PROPERTY_VALUE = re.compile(
    rf"(?<![\w.?&;-]){_KEY}\s*=\s*(?P<value>\"[^\"]*\"|'[^']*'|[^\s!\"']+)", re.IGNORECASE
)


def split_url(url: str) -> SplitResult:
    """Takes *url* apart; no piece of its user name or password can pass for another part.

    A '#', '/' or '?' that stands raw in a password ends, to the letter, the host: what is before
    it would be shown, and called. Such a URL is refused. Pure, thread-safe.

    Raises:
        ValueError: no host, an impossible port, or credentials whose end cannot be told. The
            message says what to write instead, and holds nothing of *url*.
    """
    try:
        parts = urlsplit(url)
        host, _ = parts.hostname, parts.port
        if "[" in (parts.username or "") + (parts.password or ""):
            raise ValueError("Python 3.10 takes brackets there; later ones do not")
    except ValueError:
        wrong = "its host or port is invalid" if _PLAIN_URL.match(url) else _NO_CLEAR_END
        raise ValueError(wrong) from None
    if not host:
        raise ValueError("it has no host" if _PLAIN_URL.match(url) else _NO_CLEAR_END)
    before, at, _ = url.partition("://")[2].rpartition("@")
    behind_host = at and len(before) >= len(parts.netloc)
    if behind_host and set(":#@") & set(before) and not _is_address(host):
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
        # A short one where it stands alone: a user called "me" shall not blank out half of every
        # message.
        alone = re.escape(secret) if len(secret) > 3 else rf"(?<!\w){re.escape(secret)}(?!\w)"
        text = re.sub(alone, HIDDEN, text)
    text = _USER_INFO.sub(rf"\g<scheme>{HIDDEN}@", text)
    text = _HEADER.sub(rf"\g<key>{HIDDEN}", text)
    text = _SCHEME_TOKEN.sub(rf"\g<key>{HIDDEN}", text)
    text = _QUOTED_FIELD.sub(rf"\g<key>{HIDDEN}", text)
    return _ASSIGNMENT.sub(rf"\g<key>{HIDDEN}", text)


def redact_url(url: str) -> str:
    """Returns *url*, one URL and nothing else, without credentials and without tokens in its path,
    as webhooks have them. Where it is unclear what is a password, more is hidden than needed."""
    return _PATH_TOKEN.sub(f"/{HIDDEN}", redact(_hide_user(url)))


def _hide_user(url: str) -> str:
    scheme, mark, rest = url.partition("://")
    if "@" not in url:
        return url
    if not mark:  # a path, or a login whose scheme was mistyped or left out
        before, _, place = url.rpartition("@")
        return f"{HIDDEN}@{place}" if ":" in before else url
    try:
        parts = split_url(url)
    except ValueError:
        return f"{scheme}://{HIDDEN}@{rest.rpartition('@')[2]}"
    user, at, place = parts.netloc.rpartition("@")
    shown = url.replace(f"{user}@{place}", f"{HIDDEN}@{place}", 1) if at else url
    # A parser leaves tabs and line ends out, so that what it found may not be there.
    return shown if shown != url or not at else f"{scheme}://{HIDDEN}@{rest.rpartition('@')[2]}"


def credentials(location: str) -> frozenset[str]:
    """Returns the user names, passwords and tokens of *location* in every spelling a library may
    echo.

    location: a URI, or a GStreamer pipeline. As written, percent-encoded, decoded, and as HTTP
    Basic has them; empty where there are none. Give them to :func:`redact` for messages of
    libraries that print a decoded password without its URI. Pure, thread-safe, never raises.
    """
    pairs = {found[0][len(found["scheme"]) : -1] for found in _USER_INFO.finditer(location)}
    keys: list[str] = []
    if _ONE_URL.match(location):
        with contextlib.suppress(ValueError):
            url = split_url(location)
            pairs = {url.netloc.rpartition("@")[0], *_PATH_LOGIN.findall(url.path)}
            keys = _STREAM_KEY.findall(url.path)
    parts = {*keys, *(part for pair in pairs for part in (pair, *pair.split(":", 1)))}
    for pattern in (_QUERY_VALUE, _PROPERTY_VALUE):
        parts |= {found["value"].strip("\"'") for found in pattern.finditer(location)}
    spellings = {
        spelling
        for part in parts
        for spelling in (part, unquote(part), quote(unquote(part), safe="", errors="surrogatepass"))
    }
    spellings |= {
        base64.b64encode(unquote(pair).encode(errors="surrogatepass")).decode() for pair in pairs
    }
    return frozenset(spellings - {""})
