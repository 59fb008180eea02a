"""Converts TOML or JSON text to a msgspec struct and reports all errors at once.

Each error gives the file, line, field, value and expected form. The expected form is the
``description`` in the field's ``msgspec.Meta``, or msgspec's own message if there is none. Tables
become structs or dicts, and arrays of tables become tuples of structs. msgspec converts all other
types. The parsers do not report positions, so :mod:`edgesdk.support.toml.places` finds the line
numbers.
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin

import msgspec

from edgesdk.errors import ConfigError
from edgesdk.support.redaction import HIDDEN, credentials, is_secret_key, redact, redact_url
from edgesdk.support.toml import TOMLDecodeError, loads
from edgesdk.support.toml.places import DuplicateKey, KeyPath, deep_key_at, is_deep, line_of, locate
from edgesdk.support.toml.syntax_errors import ADDRESS_MARK, describe_syntax_error

T = TypeVar("T", bound=msgspec.Struct)

_INNER_PLACE = re.compile(r" - at `(?:key in )?\$(?P<path>[^`]*)`$")
_INDEX = re.compile(r"\[(\d+)\]")
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_LONG_NUMBER = re.compile(r"[0-9_]{4000}")
_HAS_SCHEME = re.compile(r"[A-Za-z][\w+.-]*://")
_STRAY_SLASH = re.compile(r'"[\d.:]+/(\d\d?:\d\d)?"')  # after a port, or between two hours
_SHOWN_CHARACTERS = 80
_EXAMINED_CHARACTERS = 500
_TOO_DEEP = "nested too deeply: expected tables of keys"
_MAX_ERRORS = 100  # a file could produce millions


class ErrorList:
    """Collects a bounded number of errors in *file*, ordered by its *lines*."""

    def __init__(self, file: str, lines: dict[KeyPath, int]) -> None:
        self._file = file
        self._lines = lines
        self._errors: list[tuple[int, str]] = []

    def add(self, path: KeyPath, message: str) -> None:
        line = line_of(self._lines, path)
        where = f"{self._file}:{line}" if self._lines else self._file
        self._errors.append((line, f"{where}: {message}"))
        if len(self._errors) >= _MAX_ERRORS:
            self.raise_any()

    def add_value(self, path: KeyPath, value: object, expected: str) -> None:
        self.add(path, f"{_assignment(path, value)}: expected {expected}")

    def raise_any(self) -> None:
        """Raises ConfigError with one line per error, if there are any."""
        if not self._errors:
            return
        self._errors.sort(key=lambda item: item[0])
        lines = [text for _, text in self._errors]
        if len(lines) >= _MAX_ERRORS:
            lines.append(f"{self._file}: there may be more errors than these {len(lines)}")
        raise ConfigError("\n".join(lines))


def read_struct(
    text: str,
    kind: type[T],
    *,
    file: str,
    dec_hook: Callable[[type[Any], Any], Any] | None = None,
    check: Callable[[T, ErrorList], None] | None = None,
    check_raw: Callable[[dict[str, Any], ErrorList], None] | None = None,
    form: Literal["toml", "json"] = "toml",
    key_hint: Callable[[KeyPath], str] = lambda _: "",
) -> T:
    """Converts *text* to an instance of *kind*. *file* is the name used in messages.

    *check_raw* adds errors found in the raw document, whether or not its fields are valid.
    *dec_hook* converts types unknown to msgspec; the message of a ValueError that it raises
    describes the expected form. *check* adds cross-field errors and is called only if all fields
    are valid. *key_hint* returns where an unknown key belongs, if it can tell. Raises ConfigError.
    """
    document, lines = _parse_document(text, file, form)
    errors = ErrorList(file, lines)
    if check_raw is not None:
        check_raw(document, errors)
    built = _Builder(errors, dec_hook, key_hint).build(document, kind, ())
    errors.raise_any()
    assert isinstance(built, kind)
    if check is not None:
        check(built, errors)
        errors.raise_any()
    return built


def read_document(text: str, *, file: str) -> dict[str, Any]:
    """Parses TOML *text*. *file* is the name used in messages. Raises ConfigError."""
    return _parse_document(text, file, "toml")[0]


def _parse_document(
    text: str, file: str, form: Literal["toml", "json"]
) -> tuple[dict[str, Any], dict[KeyPath, int]]:
    try:
        if form == "toml":
            if (deep := deep_key_at(text)) is not None:
                raise ConfigError(f"{file}:{_line_at(text, deep)}: {_TOO_DEEP}")
            document = loads(text)
            if is_deep(document):
                raise ConfigError(f"{file}:1: {_TOO_DEEP}")
            return document, locate(text)
        document = json.loads(text)
        if is_deep(document):
            raise ConfigError(f"{file}: {_TOO_DEEP}")
        if not isinstance(document, dict):
            raise ConfigError(f"{file}:1: expected a JSON object")
        if _SURROGATE.search(text):
            _refuse_half_characters(document, file)
        return document, locate(text, "json")
    except TOMLDecodeError as error:
        raise ConfigError(describe_syntax_error(file, str(error), text)) from None
    except json.JSONDecodeError as error:
        raise ConfigError(f"{file}:{error.lineno}: not JSON: {error.msg.lower()}") from None
    except DuplicateKey as error:
        raise ConfigError(
            f"{file}:{error.line}: {dotted(error.path)} is defined twice: expected each key once"
        ) from None
    except ValueError as error:  # Python's limit on the digits of an integer
        if (match := _LONG_NUMBER.search(text)) is None:
            raise
        line = _line_at(text, match.start())
        raise ConfigError(
            f"{file}:{line}: a number has too many digits: expected at most 4300"
        ) from error
    except RecursionError:
        raise ConfigError(f"{file}:1: {_TOO_DEEP}") from None


def _line_at(text: str, offset: int) -> int:
    return text.count("\n", 0, offset) + 1


def _refuse_half_characters(document: object, file: str) -> None:
    """Rejects unpaired surrogates, which JSON can escape but which cannot be printed."""
    try:
        json.dumps(document, ensure_ascii=False).encode()
    except UnicodeEncodeError as error:
        half = error.object[error.start]
        raise ConfigError(
            f"{file}: {json.dumps(half)} is an unpaired surrogate: expected both halves of the pair"
        ) from None


def dotted(path: KeyPath) -> str:
    """Formats a path as TOML would write it: ``cameras.door.uri``, ``apps.people.cameras[0]``."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            part = part if len(part) <= _SHOWN_CHARACTERS else part[: _SHOWN_CHARACTERS - 1] + "…"
            bare = part if re.fullmatch(r"[A-Za-z0-9_-]+", part) else _quote(part)
            text += f".{bare}" if text else bare
    return text


def _assignment(path: KeyPath, value: object, *, is_known: bool = True) -> str:
    """Formats a key with its value, unless that may be a secret.

    Any part of a notification's URL may be its secret, and a misplaced key may have one.
    """
    key = next((part for part in reversed(path) if isinstance(part, str)), "")
    text = "" if isinstance(value, dict) else _quote(value)[:_EXAMINED_CHARACTERS]
    is_address = ADDRESS_MARK.search(text) is not None and not _STRAY_SLASH.fullmatch(text)
    if "notifications" in path[:1] or not (is_known or text.startswith('"rtsp://')):
        is_hidden = is_address or key.lower() in ("url", "urls", "uri")
    else:
        is_hidden = is_address and not (isinstance(value, str) and _HAS_SCHEME.match(value))
    is_hidden |= is_secret_key(key) and not isinstance(value, bool | dict)
    return f"{dotted(path)} = {HIDDEN if is_hidden else format_value(value)}"


def format_value(value: object) -> str:
    """Formats a value in TOML syntax, with credentials redacted and long values truncated."""
    if isinstance(value, dict):
        text = "a table"
    else:
        url = value if isinstance(value, str) and "://" in value else ""
        text = redact(_quote(redact(redact_url(url), credentials(url)) if url else value))
    return text if len(text) <= _SHOWN_CHARACTERS else text[: _SHOWN_CHARACTERS - 1] + "…"


def _quote(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)


def nearest(name: str, valid_names: Iterable[str]) -> str:
    """Returns a suggestion such as ``did you mean "queue"?``, or the list of valid words."""
    candidates = list(valid_names)
    close = difflib.get_close_matches(name.lower(), candidates, n=1, cutoff=0.6)
    if close:
        return f"did you mean {json.dumps(close[0])}?"
    return f"expected one of {', '.join(candidates)}" if candidates else "expected none"


class _Builder:
    def __init__(
        self,
        errors: ErrorList,
        dec_hook: Callable[[type[Any], Any], Any] | None,
        key_hint: Callable[[KeyPath], str],
    ) -> None:
        self._errors = errors
        self._key_hint = key_hint
        self._dec_hook = dec_hook

    def build(self, value: object, kind: Any, path: KeyPath) -> Any:
        kind = _table_kind(kind)
        tagged = _types_by_tag(kind)
        if tagged and isinstance(value, dict):
            return self._one_of(value, tagged, path)
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            return self._struct(value, kind, path)
        if get_origin(kind) is dict and _is_built_by_entry(get_args(kind)[1]):
            return self._tables(value, kind, path)
        bare_kind = _without_annotations(kind)
        if get_origin(bare_kind) is tuple and _is_struct(get_args(bare_kind)[0]):
            return self._array(value, kind, path)
        try:
            return msgspec.convert(value, kind, dec_hook=self._dec_hook)
        except msgspec.ValidationError as error:
            self._invalid(value, kind, path, str(error))
        return None

    def _struct(self, value: object, kind: type[msgspec.Struct], path: KeyPath) -> Any:
        if not isinstance(value, dict):
            self._errors.add_value(path, value, f"a table, {_form_of_table(kind, path)}")
            return None
        fields = _fields(kind)
        tag = kind.__struct_config__.tag_field
        for key in [key for key in value if key not in fields and key != tag]:
            unknown_path = (*path, key)
            message = f"unknown key {_assignment(unknown_path, value[key], is_known=False)}"
            if isinstance(value[key], dict):
                message = f"unknown table [{dotted(unknown_path)}]"
            hints = filter(None, (self._key_hint(unknown_path), nearest(key, fields)))
            self._errors.add(unknown_path, f"{message}: {'; '.join(hints)}")

        built = {}
        is_complete = True
        for key, field in fields.items():
            if key in value:
                built[field.name] = self.build(value[key], field.type, (*path, key))
            elif field.required:
                table = f"[{dotted(path)}]" if path else "the file"
                expected = _description(field.type) or "a value"
                self._errors.add(path, f"{table} has no {key}: expected {expected}")
                is_complete = False
        return kind(**built) if is_complete else None

    def _one_of(
        self, value: dict[str, Any], kinds: dict[str, type[msgspec.Struct]], path: KeyPath
    ) -> Any:
        """Builds the struct, among *kinds*, that the tag of *value* selects."""
        field = next(iter(kinds.values())).__struct_config__.tag_field or "type"
        tag = value.get(field)
        if isinstance(tag, str) and tag in kinds:
            return self._struct(value, kinds[tag], path)
        if tag is None:
            tags = ", ".join(kinds)
            self._errors.add(path, f"[{dotted(path)}] has no {field}: expected one of {tags}")
        else:
            inner = (*path, field)
            message = f"{_assignment(inner, tag)}: {nearest(str(tag), kinds)}"
            self._errors.add(inner, message)
        return None

    def _tables(self, value: object, kind: Any, path: KeyPath) -> Any:
        name_kind, table_kind = get_args(kind)
        if not isinstance(value, dict):
            self._errors.add_value(path, value, f"tables, [{dotted(path)}.NAME]")
            return None
        built = {}
        for name, table in value.items():
            inner = (*path, name)
            try:
                msgspec.convert(name, name_kind)
            except msgspec.ValidationError:
                expected = _description(name_kind) or "another name"
                self._errors.add(inner, f"the name in [{dotted(inner)}]: expected {expected}")
            built[name] = self.build(table, table_kind, inner)
        return built

    def _array(self, value: object, kind: Any, path: KeyPath) -> Any:
        if not isinstance(value, list):
            self._errors.add_value(path, value, f"an array of tables, [[{dotted(path)}]]")
            return None
        inner = get_args(_without_annotations(kind))[0]
        built = tuple(self.build(entry, inner, (*path, i)) for i, entry in enumerate(value))
        if None not in built:
            try:
                return msgspec.convert(built, kind)  # checks the length constraints
            except msgspec.ValidationError as error:
                self._invalid(value, kind, path, str(error))
        return built

    def _invalid(self, value: object, kind: Any, path: KeyPath, message: str) -> None:
        choices = [str(literal) for literal in _literals(kind)]
        if choices and not isinstance(value, dict | list):
            near = nearest(str(value), choices)
            self._errors.add(path, f"{_assignment(path, value)}: {near}")
            return
        inner = _INNER_PLACE.search(message)
        expected = _description(kind)
        if inner is not None:
            message = message[: inner.start()]
            for index in _INDEX.findall(inner["path"]):
                path = (*path, int(index))
                value = value[int(index)] if isinstance(value, list) else value
                expected = _description(_element_kind(kind)) or expected
        message = message.removeprefix("Expected ").removeprefix("expected ").replace("`", "")
        expected = expected or message
        if inner is None and "quotes" not in expected and _is_valid_unquoted(value, kind):
            expected += ", without quotes"
        self._errors.add_value(path, value, expected)


def _form_of_table(kind: type[msgspec.Struct], path: KeyPath) -> str:
    """Returns how to write the table at *path*. An array's entry has no header of its own."""
    if not path or not isinstance(path[-1], int):
        return f"[{dotted(path)}]"
    pairs = [f"{key} = ..." for key, field in _fields(kind).items() if field.required]
    return f"{{ {', '.join(pairs) or '...'} }}"


def _is_valid_unquoted(value: object, kind: Any) -> bool:
    """Returns whether *value* is the text of a number or a boolean that *kind* accepts."""
    if not isinstance(value, str):
        return False
    try:
        unquoted = msgspec.json.decode(value, type=bool | int | float)
        msgspec.convert(unquoted, kind)
    except (msgspec.MsgspecError, TypeError, ValueError):
        return False
    return True


@cache
def _fields(kind: type[msgspec.Struct]) -> dict[str, msgspec.structs.FieldInfo]:
    fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
    for field in fields.values():
        notes = getattr(field.type, "__metadata__", ())
        if not any(isinstance(note, msgspec.Meta) for note in notes):  # they are for other readers
            field.type = _without_annotations(field.type)
    return fields


def _is_built_by_entry(kind: Any) -> bool:
    """Returns whether a dict's values are built one by one, so that errors get line numbers."""
    return _is_struct(kind) or get_origin(kind) is Annotated


def _is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def _without_annotations(kind: Any) -> Any:
    """Returns *kind* without its annotations."""
    return get_args(kind)[0] if get_origin(kind) is Annotated else kind


def _types_by_tag(kind: Any) -> dict[str, type[msgspec.Struct]]:
    """Returns the struct types of a tagged union by tag, or nothing for any other *kind*."""
    structs = [part for part in get_args(kind) if _is_struct(part)]
    if len(structs) < 2:
        return {}
    return {str(part.__struct_config__.tag): part for part in structs}


def _literals(kind: Any) -> tuple[Any, ...]:
    """Returns the allowed strings of a field that accepts only literals."""
    if get_origin(kind) is Literal:
        return get_args(kind)
    parts = [part for part in get_args(kind) if part is not type(None)]
    is_optional = len(parts) == 1 and len(get_args(kind)) == 2 and get_origin(kind) is not tuple
    return _literals(parts[0]) if is_optional and get_origin(kind) is not list else ()


def _table_kind(kind: Any) -> Any:
    """Returns the struct type of an optional struct, or else *kind*."""
    structs = [part for part in get_args(kind) if _is_struct(part)]
    is_optional = len(structs) == 1 and set(get_args(kind)) == {structs[0], type(None)}
    return structs[0] if is_optional else kind


def _description(kind: Any) -> str | None:
    """Returns the Meta description of *kind*, which may be optional."""
    if get_origin(kind) is Annotated:
        for note in get_args(kind)[1:]:
            if isinstance(note, msgspec.Meta) and note.description:
                return note.description
        return _description(get_args(kind)[0])
    if get_origin(kind) not in (tuple, list, dict):
        for part in get_args(kind):
            if description := _description(part):
                return description
    return None


def _element_kind(kind: Any) -> Any:
    """Returns X for ``tuple[X, ...]``, which may be annotated or optional."""
    if get_origin(kind) in (tuple, list):
        return get_args(kind)[0]
    for part in get_args(kind):
        if get_args(part):
            return _element_kind(part)
    return kind
