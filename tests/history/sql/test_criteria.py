"""``where`` is a condition or a statement, whatever it begins with."""

import pytest

from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.history.sql import criteria
from edgesdk.history.sql.query import CameraRow, ResultTables

CAMERAS = [
    CameraRow(name, place, "node")
    for name, place in (("door", "hall"), ("stairs", "hall"), ("1", "yard"))
]


@pytest.fixture(autouse=True)
def queries_in_this_process(monkeypatch):
    def ask(source, sql, cameras):
        return ResultTables(source, cameras).query(sql)

    monkeypatch.setattr(criteria, "ask", ask)


@pytest.mark.parametrize(
    ("where", "names"),
    [
        ("(SELECT max(name) FROM cameras) = name", {"stairs"}),
        ("((select count(*) FROM cameras) > 2) AND place = 'yard'", {"1"}),
        ("(SELECT count(*) > 2 FROM cameras)", {"door", "stairs", "1"}),
        ("(SELECT count(*) > 3 FROM cameras)", set()),
        ("(SELECT place = 'yard')", {"1"}),
        ("/* a */ name IN ( /* b */ SELECT 'door')", {"door"}),
        ("(SELECT name FROM cameras WHERE place = 'yard')", {"1"}),
        ("(SELECT 'door') UNION (SELECT 'stairs') ORDER BY 1;", {"door", "stairs"}),
        ("/* two\nlines */ -- and one\nSELECT 'door'", {"door"}),
    ],
)
def test_conditions_and_statements_are_told_apart(where, names):
    assert criteria.select_cameras(Config(), where, CAMERAS) == names


@pytest.mark.parametrize("where", ["(SELECT colour FROM cameras)", "(SELECT 1) = colour"])
def test_an_error_names_the_unknown_column(where):
    with pytest.raises(UsageError, match="colour"):
        criteria.select_cameras(Config(), where, CAMERAS)
