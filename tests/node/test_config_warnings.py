"""A valid file whose rules cannot fire, or whose cameras nothing uses, starts with warnings."""

from contextlib import closing
from types import SimpleNamespace

import httpx
import pytest

from edgesdk import check_node, start_node
from edgesdk.cluster.pki.authority import Authority
from edgesdk.errors import ConfigError
from tests.integrations.home_assistant.mock_camera import MockCamera
from tests.integrations.notifications.test_notifier import TRACKER
from tests.node.shop import PORCH_ZONE, write_shop
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

GATE = ", lines = { gate = [[0.5, 1], [0.5, 0]] }"
RULE = '[notifications.phone]\nurl = "http://127.0.0.1:9/"\n'
YARD = '[cameras.yard]\nuri = "synthetic:"\n'
UNOPENED = SimpleNamespace(url="synthetic:")


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ('classes = ["Person"]\nzones = ["porch"]\nlines = ["gate"]\ndirections = ["in"]', None),
        ("problems = true", None),
        ('zones = ["porch"]\nlonger_than = "2m"', None),
        ('faster_than = "50 km/h"', "never fires at 'gate': a speed needs a ground"),
        ('cooldown = "1m"\ncooldown_per = "place"', "none of its cameras has a place"),
        ('classes = ["people"]', "classes: 'people' never fires"),
        ('classes = ["people"]', "did you mean 'person'?"),
        ('classes = ["person", "car"]', "'car' never fires"),
        ('zones = ["gate"]', "it is a line, so list it under lines"),
        ('lines = ["porch"]', "it is a zone, so list it under zones"),
        ('zones = ["PORCH"]', "did you mean 'porch'?"),
        ('zones = ["objects"]', "they have 'porch'"),
        ('cameras = ["yard"]', "no application tracks objects on its cameras"),
    ],
)
def test_the_check_names_the_rule_and_the_nearest_choice(tmp_path, keys, warning):
    tables = f'[cameras.yard]\nuri = "ring:yard"\nkeep = "1d"\n{RULE}{keys}'
    warnings = check_node(write_shop(tmp_path, UNOPENED, PORCH_ZONE + GATE, tables)).warnings
    if warning is None:
        assert warnings == []
    else:
        assert [text[:19] for text in warnings] == ["notifications.phone"]
        assert warning in warnings[0]


def test_a_gate_without_a_period_hides_a_stay(tmp_path):
    (tmp_path / "app.py").write_text(TRACKER.replace("camera.detect", "camera.gate().detect"))
    file = write_shop(
        tmp_path, UNOPENED, PORCH_ZONE, f'{RULE}zones = ["porch"]\nlonger_than = "2m"'
    )
    file.write_text(file.read_text().replace("edgesdk.programs:watch", "app.py:app"))
    (warning,) = check_node(file).warnings
    assert "does not fire in 'porch' while nothing moves" in warning


def test_live_and_the_log_have_the_warnings_until_a_reload_corrects_them(tmp_path, caplog):
    with closing(MockCamera()) as camera:
        file = write_shop(tmp_path, camera, tables=f'{YARD}{RULE}directions = ["in"]')
        with start_node(file) as node:
            unused, rule = httpx.get(f"{node.url}/cameras", timeout=PATIENCE).json()["warnings"]
            assert unused.startswith("camera yard is neither analysed nor recorded")
            assert "none of its cameras has a line" in rule
            assert (caplog.text.count(unused), caplog.text.count(rule)) == (1, 1)

            write_shop(tmp_path, camera, GATE, f'{RULE}directions = ["in"]')
            node.reload()
            assert node.node.snapshot().warnings == ()


def test_a_clients_camera_is_valid_in_a_cluster_only(tmp_path):
    client = SimpleNamespace(url="client:door")
    with pytest.raises(ConfigError, match=r"needs an agent with a \[cluster\] table"):
        check_node(write_shop(tmp_path, client))

    Authority.create(tmp_path / "ca").add("shop")
    file = write_shop(tmp_path, client, tables='[cluster]\nbundle = "ca/shop.bundle"')
    assert check_node(file).applications == {"door": ["door"]}
