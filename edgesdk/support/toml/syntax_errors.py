"""Describes a TOML syntax error, and names the pasted character that caused it, if any. Pure."""

from __future__ import annotations

import re
import unicodedata

from edgesdk.support.redaction import HIDDEN, redact

_PLACE = re.compile(r"\s*\(at line (\d+), column (\d+)\)$")
_SHOWN_CHARACTERS = 80
_MAX_EXAMINED_CHARACTERS = 500
ADDRESS_MARK = re.compile(
    r"//|:.*@"  # the end of a scheme, or a login
    r"|\?.*=|/[^/]*:.*/|/.*(?:pass|pwd|token)\w*="  # a query, or a login in a path
    r"|(?:\w\.[a-z]{2,}|\d(?:\.\d+){3}|:\d+)/"  # a host before a path
)
"""Finds an address with or without its scheme. Any part of one may be a secret."""

_ADDRESS_KEY = re.compile(r"""(?:^|[{,.])\s*["']?(?:ur[il]s?|sub_?stream)\b""", re.IGNORECASE)
_KEY_AND_SCHEME = re.compile(r"""(?:["']?[\w.-]+["']?\s*(?:[= ]|: )\s*[\["']*)?(?:\w+://)?""")
_SENSITIVE_KEY = (
    r"""\s*["']?[\w.-]*"""
    r"""(?:password|passwd|secret(?:[\w-]*key)?|(?<!require_)token|api[-_ ]?key)["']?"""
)
_QUOTED_INLINE_VALUE = r"""(?:"[^"\\]*"|'[^']*')(?=\s*[,}]|\s+[\w-]+\s=)"""
# Without proper quotes, the end of a secret is unknown, so these take the rest of the line.
_SECRET_VALUE = re.compile(
    rf"((?:^|[{{,]){_SENSITIVE_KEY}\s*[:=]\s*)(?:{_QUOTED_INLINE_VALUE}|.+)", re.IGNORECASE
)
# A key with a space, such as `secret key`, is the error, so only its quoted value is hidden.
_SECRET_OF_KEY_WITH_SPACE = re.compile(
    rf"""(^{_SENSITIVE_KEY}\s[\w .-]+=\s*)["'].+""", re.IGNORECASE
)
_REST_OF_KEY = r"[\w .-]+(?:\s=|=\s*[^=\s#])"  # the padding of base64 is followed by no value
_SECRET_WITHOUT_EQUALS_SIGN = re.compile(
    rf"(^{_SENSITIVE_KEY}\s+)(?![:=\s]|{_REST_OF_KEY}).+", re.IGNORECASE
)
# The remedies for common mistakes in a value, by their pattern.
_VALUE_REMEDIES = {
    r"[\d.]+\s*%(?!\w)": "write the number without %, or put a text in quotes",
    r'\[\s*[A-Za-z]|"[^"]*"\s*,\s*"': 'write a list with brackets and quotes, as in ["a", "b"]',
}
# The remedies by the start of the parser's message, and by the line with _CURSOR at the error.
_CURSOR = "\0"
_REMEDIES_AT_CURSOR = (
    ("invalid value", r"=\s*\0(True|False|TRUE|FALSE)\b", "write true or false in lower case"),
    ("invalid value", r"=\s*\0[A-Za-z$]", "put a text in quotes; a switch is true or false"),
    ("invalid value", r"=\s*\0[.~]*/", "put a path in quotes"),
    ("", r"=\s*\d\d?\0\d?:\d\d", "put a time in quotes"),
    (
        "expected newline",
        r"=\s*[\d.]+\0,\s*\d",
        "a number has no comma, as in 1000 or 0.9, and a list has brackets, as in [1, 2]",
    ),
    (
        "expected newline",
        r"=\s*[\d.]+\s*\0[A-Za-z]",
        'put a text, duration or size in quotes, as in "7d"; for a count, write the number alone',
    ),
    ("expected '='", r"\0:(?!//)", "write = instead of :"),
    (
        "expected ']'",
        r"\[\s*places\..*\s\0\w",
        'put a name with spaces in quotes, as in [places."shop floor"]',
    ),
    ("expected ']'", r"\s\0\w", "write the header without spaces, as in [cameras.front_door]"),
    ("unclosed array", r'\0[{"]', "a comma may be missing before this entry"),
    (
        "invalid initial character",
        r"{.*,\s*\0(}|$)",
        "write { ... } on one line, without a comma before }",
    ),
)


def describe_syntax_error(file: str, message: str, text: str) -> str:
    """Returns one line for the parser's *message* about the *text* of *file*."""
    lines = text.split("\n")
    place = _PLACE.search(message)
    number = len(lines) if place is None else int(place[1])
    line = lines[number - 1]
    if "\r" in line.rstrip("\r"):
        return f"{file}:{number}: not TOML: a line ends in CR alone; save the file with LF or CRLF"

    source = _without_secrets(line.strip())[:_SHOWN_CHARACTERS]
    if message.startswith("Cannot declare"):
        return f"{file}:{number}: {source} is defined twice: expected each table once"

    column = len(line) if place is None else int(place[2]) - 1
    detail = _pasted_character(line, column)
    if detail:
        return f"{file}:{number}: not TOML: {detail}, in: {source}"

    detail = _PLACE.sub("", message[:1].lower() + message[1:])
    if place is None:
        detail = detail.replace("(at end of document)", "at the end of the document")
        return f"{file}:{number}: not TOML: {detail}"
    remedies = _remedies(detail, line, column)
    if HIDDEN in source:  # the hidden part may have the mistake
        detail += f" at column {column + 1}"
    detail = "; ".join([detail, *remedies])
    return f"{file}:{number}: not TOML: {detail}, in: {source}"


def _without_secrets(line: str) -> str:
    line = line[:_MAX_EXAMINED_CHARACTERS]
    if _has_address(line):
        beginning = _KEY_AND_SCHEME.match(line)
        return (beginning[0] if beginning else "") + HIDDEN

    for pattern in (_SECRET_VALUE, _SECRET_OF_KEY_WITH_SPACE, _SECRET_WITHOUT_EQUALS_SIGN):
        line = pattern.sub(rf"\1{HIDDEN}", line)
    return redact(line)


def _has_address(line: str) -> bool:
    return bool(
        _ADDRESS_KEY.search(line) or ADDRESS_MARK.search(line.split("=", 1)[-1]) or "://" in line
    )


def _remedies(message: str, line: str, column: int) -> list[str]:
    line = line[:_MAX_EXAMINED_CHARACTERS]
    with_cursor = line[:column] + _CURSOR + line[column:]
    for message_start, pattern, remedy in _REMEDIES_AT_CURSOR:
        if message.startswith(message_start) and re.search(pattern, with_cursor):
            return [remedy]

    remedies = []
    for pattern, remedy in _VALUE_REMEDIES.items():
        if re.search(rf"=\s*(?:{pattern})", line[:_SHOWN_CHARACTERS]):
            remedies.append(remedy)
    return remedies


def _pasted_character(line: str, error_column: int) -> str:
    """Describes the character outside ASCII that has caused the error; empty if there is none."""
    columns = [error_column]
    if error_column >= len(line):  # a string that ends in a curly quote has no end for the parser
        columns = [column for column in reversed(range(len(line))) if _is_quote(line[column])]

    for column in columns:
        character = line[column]
        if not character.isascii():
            name = unicodedata.name(character, "unnamed character").lower()
            remedy = _remedy(character)
            return f"column {column + 1} has U+{ord(character):04X} ({name}); {remedy}"
    return ""


def _is_quote(character: str) -> bool:
    name = unicodedata.name(character, "")
    return "QUOTATION MARK" in name or "PRIME" in name


def _remedy(character: str) -> str:
    category = unicodedata.category(character)
    plain = unicodedata.normalize("NFKC", character)
    if _is_quote(character):
        return 'replace it with a straight quote (")'
    if category.startswith("Z"):
        return "replace it with a plain space"
    if category.startswith("C"):
        return "delete this invisible character"
    if category == "Pd" or character == "\u2212":
        return "replace it with a hyphen (-)"
    if plain.isascii():
        return f"replace it with {plain}"
    return "put text with such characters in quotes"
