"""Parses label files as training tools and people write them, and suggests similar classes.

The format is recognised by content. A card's digest covers its labels, so a plain list of names and
a list of ``id name`` pairs must always parse to the same table.
"""

from __future__ import annotations

import ast
import csv
import difflib
import json
import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from pathlib import PurePath
from typing import Any

from edgesdk.errors import CardError
from edgesdk.models.card_schema import MAX_LABEL_LENGTH, MAX_LABELS

log = logging.getLogger(__name__)

LABEL_FILE = "labels.txt"  # Teachable Machine and DeepStream-Yolo write it beside the model
LABEL_FILES = (LABEL_FILE, "labelmap.txt")  # the names that a draft looks for, in this order

_Pairs = list[tuple[int, str]]

# Keys and column headings, the preferred one first.
_TABLE_KEYS = (
    *("names", "id2label", "labels", "classes", "class_names", "label_list", "categories"),
    *("labelMap", "label_map", "label2id"),
)
_NAME_KEYS = (
    *("displayname", "name", "classname", "labelname", "categoryname", "names", "label"),
    *("class", "category", "labels", "classes"),
)
_ID_KEYS = ("id", "classid", "labelid", "categoryid", "index", "classindex", "idx", "number", "")

_ID = re.compile(r"-?[0-9]{1,9}")
_ID_FIRST = re.compile(r"([0-9]{1,9})(?:\s*[:=]\s*|\s+-\s+|[.)]?\s+)(\S.*)")
_ID_LAST = re.compile(r"(.*[^\s:=])[\s:=]{1,80}([0-9]{1,9})")
_QUOTED = re.compile(r"""(["'])(.+)\1,?""")
_NOT_CONTENT = re.compile(r"^(?:```|// ).*\n?", re.MULTILINE)  # Markdown fences, JSON comments
_REMARK = re.compile(r"\s#\s.*")
_LITERAL = re.compile(r"""(?:\w+\s*=\s*)?(\{\s*["'0-9}]|\[\s*["'{\]])""")
_YAML_KEY = re.compile(rf"(?:{'|'.join(_TABLE_KEYS)})\s*:")
_SETTING = re.compile(r"(?:nc|path|train|val|valid|classes|names)\s*[:=]|<\?xml|<\w+>.*</")
_PBTXT_ITEM = re.compile(r"item\s*:?\s*\{")
_PBTXT_TOKEN = re.compile(r""""(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|#.*|[{}]|[^\s:,;{}"'#]+""")
_FORMATS = "one name per line, `id name` pairs, CSV, data.yaml, pbtxt or JSON"
# Everyday words that are not spelt like the classes of COCO and Pascal VOC.
_SYNONYMS = (
    (
        "person",
        "people",
        "human",
        "pedestrian",
        "man",
        "men",
        "woman",
        "women",
        "child",
        "children",
    ),
    ("bicycle", "bike", "cyclist"),
    ("motorcycle", "motorbike"),
    ("airplane", "aeroplane", "plane", "aircraft"),
    ("car", "vehicle", "auto", "automobile"),
    ("truck", "lorry", "van"),
    ("boat", "ship"),
    ("couch", "sofa"),
    ("cell phone", "phone", "mobile phone", "smartphone"),
    ("tv", "tvmonitor", "television", "monitor"),
    ("dining table", "diningtable", "table"),
    ("mouse", "mice"),
    ("knife", "knives"),
)
# Lower, and unrelated words match: "people" and "apple" have 0.73.
_MIN_SIMILARITY = 0.75


def parse_labels(text: str, file: str = "") -> dict[int, str]:
    """Returns class names by id. Ids count from 0 where *text* has none.

    file: the file's name, for warnings; its suffix resolves what the content leaves ambiguous.

    :raises CardError: the text is malformed, repeats an id, or has no labels or too many.
    """
    text = _NOT_CONTENT.sub("", text.removeprefix("\ufeff"))
    rows = [line.strip() for line in text.rstrip().splitlines()]
    if len(rows) > 10 * MAX_LABELS:
        raise CardError(f"more than {10 * MAX_LABELS} lines")
    pairs = _parse(text, rows, file)
    if not pairs:
        raise CardError(f"empty: expected {_FORMATS}")
    if len(pairs) > MAX_LABELS:
        raise CardError(f"more than {MAX_LABELS} labels")
    labels: dict[int, str] = {}
    for number, name in pairs:
        if labels.setdefault(number, name) != name:
            raise CardError(
                f"the id {number} is both {labels[number]!r} and {name!r}: give each class a "
                "unique id"
            )
    return labels


def label_problem(labels: Mapping[int, str]) -> str | None:
    """Returns why a card cannot have *labels*, or None."""
    for number, name in labels.items():
        if len(name) > MAX_LABEL_LENGTH or not name.isprintable():
            return f"label {number} is longer than {MAX_LABEL_LENGTH} or not printable"
    return None


def _parse(text: str, rows: list[str], file: str) -> _Pairs:
    suffix = PurePath(file).suffix.lower()
    if _is_alphabet(rows):
        return list(enumerate(rows))  # here # and [ are classes
    content = [row for row in rows if row and not row.startswith("#")]
    if not content:
        return _names(rows, file)

    joined = "\n".join(content)
    if _PBTXT_ITEM.match(joined):
        return _pbtxt(text)
    if literal := _LITERAL.match(joined):
        return _find_labels(_literal(joined[literal.start(1) :]))
    is_yaml = any(map(_YAML_KEY.match, content)) or all(row.startswith("- ") for row in content)
    if is_yaml or content[0] == "---":
        return _find_labels(_yaml(text))

    if setting := next(filter(_SETTING.match, content), None):
        raise CardError(f"{setting[:60]!r} is a setting, not a class: expected {_FORMATS}")
    content = [_REMARK.sub("", row).rstrip() for row in content]
    return (
        _columns(content, is_csv=suffix in (".csv", ".tsv"))
        or _parse_numbered(content)
        or _names(rows, file)
    )


def _is_alphabet(rows: list[str]) -> bool:
    """Recognises a text recogniser's alphabet: over ten rows, nearly all of one character."""
    single_characters = sum(len(row) == 1 for row in rows)
    return len(rows) > 10 and single_characters > 0.9 * len(rows)


def _names(rows: list[str], file: str) -> _Pairs:
    """Parses one name per line. A blank line reserves an id, unless it is only layout."""
    comments = _comments(rows)
    names: list[str] = []
    after_comment = False
    for index, row in enumerate(rows):
        if index in comments:
            while names and not names[-1]:
                names.pop()
        elif row or not after_comment:
            names.append(_unquote(_REMARK.sub("", row).rstrip()))
        after_comment = index in comments or (after_comment and not row)
    if len(names) > 3 and all(names[::2]) and not any(names[1::2]):  # double-spaced
        names = names[::2]
    if "" in names:
        _warn_of_blank(file or "label file", names.index(""))
    return list(enumerate(names))


def _comments(rows: Sequence[str]) -> set[int]:
    """Returns the indices of comments among names, of which some may begin with #: ``#8 screw``."""
    marked = [index for index, row in enumerate(rows) if row.startswith("#")]
    first_name_index = next(
        (index for index, row in enumerate(rows) if row and not row.startswith("#")), 0
    )
    comments = {
        index
        for index in marked
        if re.match(r"#+\s|##", rows[index])
        or (index < first_name_index and re.match(r"#\D", rows[index]))
    }
    return comments | {index for index in marked if rows[index] == "#" and comments}


@lru_cache(maxsize=64)  # a card is loaded many times
def _warn_of_blank(file: str, number: int) -> None:
    log.warning(
        "%s: a blank line reserves the class id %d and shifts the names after it; "
        "delete the line if that is not intended",
        file,
        number,
    )


def _unquote(name: str) -> str:
    quoted = _QUOTED.fullmatch(name)
    return quoted[2] if quoted else name


def _parse_numbered(rows: list[str]) -> _Pairs:
    """Parses ``id name`` or ``name id`` on every row; returns nothing for other rows."""
    if len(rows) > 1 and _id_and_name_columns(rows[0].split())[0] is not None:
        rows = rows[1:]
    matches = list(map(_ID_FIRST.fullmatch, rows))
    pairs = [(int(match[1]), _unquote(match[2])) for match in matches if match]
    if len(pairs) == len(rows):
        return pairs
    if 2 * len(pairs) > len(rows) and _is_numbering(pairs):
        unnumbered = rows[matches.index(None)]
        raise CardError(
            f"{unnumbered[:60]!r} has no id, unlike the other lines: add one, or # before it"
        )

    matches = list(map(_ID_LAST.fullmatch, rows))
    pairs = [(int(match[2]), _unquote(match[1])) for match in matches if match]
    return pairs if len(pairs) == len(rows) and _is_numbering(pairs) else []


def _is_numbering(pairs: _Pairs) -> bool:
    """Distinguishes ids from numbers that are part of a name, as in ``Class 1`` or ``5 mph``."""
    ids = sorted(number for number, _ in pairs)
    are_distinct = len({name.removesuffix("s") for _, name in pairs}) == len(pairs)
    are_consecutive = all(b == a + 1 for a, b in pairwise(ids))
    return are_distinct and are_consecutive and ids[0] in (0, 1) and len(ids) > ids[0] + 1


def _key(text: object) -> str:
    return re.sub(r"[\s_-]", "", str(text).lower())


def _id_and_name_columns(cells: Iterable[object]) -> tuple[int | None, int | None]:
    """Returns the columns of the id and of the name; both are None unless one names classes."""
    keys = list(map(_key, cells))
    name_column = next((keys.index(key) for key in _NAME_KEYS if key in keys), None)
    id_column = next((keys.index(key) for key in _ID_KEYS if key in keys), None)
    return (None if name_column is None else id_column), name_column


def _columns(rows: list[str], *, is_csv: bool) -> _Pairs:
    """Parses delimited text; returns nothing for other rows, such as ``tench, Tinca tinca``."""
    if re.fullmatch(r"sep=.", rows[0]) and len(rows) > 1:  # Excel's hint
        rows = rows[1:]
    sample = rows[:50]
    delimiter = max("\t;,|", key=lambda mark: sum(mark in row for row in sample))
    try:
        parsed = csv.reader(rows, delimiter=delimiter, skipinitialspace=True)
        stripped = ([cell.strip() for cell in row] for row in parsed)
        table = [cells for cells in stripped if any(cells)]
    except csv.Error as error:
        if is_csv:
            raise CardError(f"malformed CSV: {error}") from None
        return []

    if not table or not (is_csv or 2 * sum(len(row) > 1 for row in table) > len(table)):
        return []
    if all(_ID.fullmatch(cell) for row in table for cell in row):
        return []  # numbers as names: 1,000
    if (len(table) == 1 and _id_and_name_columns(table[0])[0] is not None) or table[0] == ["id"]:
        raise CardError("no class names: expected rows with an id and a name below the heading")
    if len(rows) == 1 and not any(map(_ID.fullmatch, table[0])) and not _ID_FIRST.match(rows[0]):
        return list(enumerate(filter(None, table[0])))  # all names on one line
    return _under_heading(table) or _without_heading(table, is_csv=is_csv)


def _under_heading(table: list[list[str]]) -> _Pairs:
    """Parses a table whose heading names the columns; returns nothing for another."""
    # Title rows may precede a heading that has an id column.
    heading_index = 0
    for index, row in enumerate(table[:5]):
        id_column, _ = _id_and_name_columns(row)
        if id_column is not None and _is_id_column(table[index + 1 : index + 2], id_column):
            heading_index = index
            break

    heading = table[heading_index]
    id_column, name_column = _id_and_name_columns(heading)
    if name_column is None or any(map(_ID.fullmatch, heading)):
        return []
    body = [row for row in table[heading_index + 1 :] if row != heading]
    if id_column is None or not _is_id_column(body[:1], id_column):
        other_columns = (i for i in range(len(heading)) if i != name_column)
        id_column = next((i for i in other_columns if _is_counting_column(body, i)), None)
    return _cells(body, id_column, name_column)


def _is_counting_column(table: list[list[str]], column: int) -> bool:
    """Distinguishes a column of ids from one of other integers, such as instances per class."""
    return _is_id_column(table, column) and min(int(row[column]) for row in table) in (0, 1)


def _without_heading(table: list[list[str]], *, is_csv: bool) -> _Pairs:
    for id_column, name_column in ((0, 1), (1, 0)):
        for body in (table, table[1:]):  # the second without an unknown heading
            if _is_id_column(body, id_column) and all(len(row) > 1 for row in body):
                return (
                    _cells(body, id_column, name_column) if body is table or len(body) > 1 else []
                )
    numbered = [len(row) > 1 and bool(_ID.fullmatch(row[0])) for row in table]
    if 2 * sum(numbered) > len(table):
        return _cells(table, 0, 1)
    if is_csv and any(any(row[1:]) for row in table):
        raise CardError("cannot determine which column holds the names: add the heading `id,name`")
    return [(i, row[0]) for i, row in enumerate(table)] if is_csv and len(table[0]) > 1 else []


def _is_id_column(table: list[list[str]], column: int) -> bool:
    return bool(table) and all(len(row) > column and _ID.fullmatch(row[column]) for row in table)


def _cells(table: list[list[str]], id_column: int | None, name_column: int) -> _Pairs:
    pairs = []
    for index, row in enumerate(table):
        has_id = id_column is None or _is_id_column([row], id_column)
        if not has_id or len(row) <= name_column or not row[name_column]:
            excerpt = ",".join(row)[:60]
            raise CardError(
                f"the row {excerpt!r} lacks an integer id or a name: correct or delete it"
            )
        pairs.append((index if id_column is None else int(row[id_column]), row[name_column]))
    return pairs


def _literal(text: str) -> Any:
    """Parses JSON, or a Python list or dict as scripts print them."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        with suppress(ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
            return ast.literal_eval(text)
        raise CardError(f"malformed JSON: {error}") from None


def _yaml(text: str) -> Any:
    import yaml

    try:
        # BaseLoader builds only strings, lists and dicts: the classes `no` and `on` stay names.
        return yaml.load(text, yaml.BaseLoader)  # noqa: S506
    except (yaml.YAMLError, RecursionError) as error:
        raise CardError(f"malformed YAML: {' '.join(str(error).split())}") from None


def _find_labels(document: Any) -> _Pairs:
    """Finds the labels in a parsed JSON or YAML document."""
    if isinstance(document, dict):
        tables = (document.get(key) for key in _TABLE_KEYS)
        document = next((table for table in tables if isinstance(table, list | dict)), document)
    if isinstance(document, list):
        return [_entry(index, entry) for index, entry in enumerate(document)]
    if isinstance(document, dict):
        if all(map(_is_id, document)):
            return [_entry(int(key), entry) for key, entry in document.items()]
        if all(map(_is_id, document.values())) and "nc" not in document:
            return [(int(number), str(name)) for name, number in document.items()]
    keys = ", ".join(_TABLE_KEYS[:4])
    raise CardError(f"no class names: expected a list or a mapping, alone or under one of {keys}")


def _is_id(value: object) -> bool:
    return isinstance(value, int | str) and _ID.fullmatch(str(value)) is not None


def _entry(number: int, entry: Any) -> tuple[int, str]:
    """Returns the id and name of one entry, whose position or key is *number*."""
    if isinstance(entry, dict):
        id_at, name_at = _id_and_name_columns(entry)
        values = list(entry.values())
        if id_at is not None and _is_id(values[id_at]):
            number = int(values[id_at])
        entry = None if name_at is None else values[name_at]
    elif isinstance(entry, list) and len(entry) == 2:  # Keras: a WordNet id and the name
        if _is_id(entry[0]):
            number = int(entry[0])
        entry = entry[1]
    if not isinstance(entry, str | int):
        raise CardError(f"class {number} has no name: expected text, or an object with `name`")
    return number, str(entry).strip()


def _pbtxt(text: str) -> _Pairs:
    """Parses a label map of the TensorFlow Object Detection API."""
    items: list[dict[str, str]] = []
    depth = 0
    key = ""  # the key whose value comes next, if any
    for lexeme in (match[0] for match in _PBTXT_TOKEN.finditer(text)):
        if lexeme in ("{", "}"):
            depth += 1 if lexeme == "{" else -1
            key = ""
            if depth < 0:
                break
            if lexeme == "{" and depth == 1:
                items.append({})
        elif depth == 1 and not lexeme.startswith("#"):  # deeper ids are those of key points
            if key:
                items[-1][key] = re.sub(r"""\\(["'\\])""", r"\1", _unquote(lexeme))
            key = "" if key else lexeme
    if depth:
        raise CardError("malformed pbtxt: the braces do not match; is the file complete?")
    for index, item in enumerate(items):
        if not _is_id(item.get("id")):
            raise CardError(f"item {index + 1} of the label map has no integer id: add one")
    return [_entry(int(item["id"]), item) for item in items]


def similar_class(name: str, classes: Iterable[str]) -> str | None:
    """Returns the one of *classes* that is a synonym or a misspelling of *name*, or None."""
    by_folded = {label.casefold(): label for label in classes}
    folded = name.casefold()
    for synonyms in _SYNONYMS:
        if folded in synonyms or folded.removesuffix("s") in synonyms:
            for synonym in synonyms:
                if synonym in by_folded:
                    return by_folded[synonym]
    matches = difflib.get_close_matches(folded, by_folded, n=1, cutoff=_MIN_SIMILARITY)
    return by_folded[matches[0]] if matches else None
