"""CSV for spreadsheet programs."""

import csv
import io

import pytest

from edgesdk.support.web.spreadsheet import csv_chunks


def cells(data: bytes, delimiter: str = ",") -> list[list[str]]:
    return list(csv.reader(io.StringIO(data.decode("utf-8-sig"), newline=""), delimiter=delimiter))


def test_numbers_and_ordinary_text_are_unchanged() -> None:
    row = [-3, -0.5, None, float("-inf"), "Zürich; Süd", 'A-1, "north"']
    data = b"".join(csv_chunks("abcdef", [row]))
    assert data.startswith(b"\xef\xbb\xbfa,b,c,d,e,f\r\n-3,-0.5,,,")
    assert cells(data)[1][4:] == row[4:]


@pytest.mark.parametrize("delimiter", ",;")
@pytest.mark.parametrize(
    "text",
    ["=1+1", " +1", "@a", "a;=1+1;", 'a;"=1";', "a; -1", "a\n=1", "a\r\n=1", "a;\t=1", "a,=1"],
)
def test_text_never_begins_a_formula(text: str, delimiter: str) -> None:
    data = b"".join(csv_chunks(["id", text], [[1, text], [text, 2]]))
    found = [cell.lstrip() for row in cells(data, delimiter) for cell in row]
    assert not [cell for cell in found if cell.startswith(("=", "+", "-", "@"))]


def test_a_long_table_is_streamed_with_one_byte_order_mark() -> None:
    chunks = list(csv_chunks(["text"], (["ü" * 1000] for _ in range(1000))))
    assert len(chunks) > 2
    assert cells(b"".join(chunks)) == [["text"], *[["ü" * 1000]] * 1000]
