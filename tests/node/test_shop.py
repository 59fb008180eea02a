"""One node with a history and Home Assistant, as a shop has it."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import json
from contextlib import closing

import httpx
import pytest

from edgesdk import start_node
from edgesdk.integrations.home_assistant import device
from edgesdk.runtime.accounting.totals import TotalName, TotalsStore, start_of_day
from tests.integrations.home_assistant.mock_camera import PORCH, MockCamera, people_in
from tests.integrations.home_assistant.test_publisher import broker, site  # noqa: F401
from tests.node.shop import PORCH_ZONE, write_shop
from tests.waiting import PATIENCE, wait_for


@pytest.fixture
def camera():
    with closing(MockCamera()) as made:
        made.people = [PORCH]
        yield made


def messages(site, ending):
    return [json.loads(text) for topic, text in list(site.log) if topic.endswith(ending) and text]


@pytest.mark.slow
def test_home_assistant_and_the_counts_agree_on_today(tmp_path, camera, site):
    file = write_shop(tmp_path, camera, PORCH_ZONE, f'[home_assistant]\nmqtt = "{site.url}"')
    with start_node(file) as node:

        def today():
            (porch,) = httpx.get(f"{node.url}/past/counts", timeout=PATIENCE).json()["counters"]
            states = messages(site, "/state") or [{"outputs": {}}]
            return porch["today"]["classes"], states[-1]["outputs"].get("door door porch today")

        wait_for(lambda: today() == ({"person": [1, 0]}, 1), "both figures", every=0.1)


def test_a_new_day_begins_at_zero(tmp_path):
    store = TotalsStore(tmp_path)
    name = TotalName("door", "door", "porch", "zone_count")
    midnight = start_of_day(1_800_000_000)
    for at_s in (midnight - 2, midnight - 1, midnight):
        store.add(name, {"total": 1}, 0, at_s)
    total = store.get(name)
    assert (total.counts, total.on_day(midnight)) == ({"total": 3}, {"total": 1})
    assert total.on_day(midnight + 86_400) == {}


@pytest.mark.slow
def test_events_continue_when_a_tracker_with_the_same_settings_returns(
    tmp_path, camera, site, monkeypatch
):
    monkeypatch.setattr(device, "_SUBSCRIBE_S", 0)
    other = '[apps.other]\napp = "edgesdk.programs:image_archival"\n'
    file = write_shop(tmp_path, camera, tables=f'{other}[home_assistant]\nmqtt = "{site.url}"')
    text = file.read_text()
    with start_node(file) as node:
        wait_for(lambda: len(messages(site, "/event")) == 1, "the first event")
        people, camera.people = camera.people, []
        totals = node.node.pipeline_manager.totals
        wait_for(lambda: not any(total.now for total in totals.totals()), "an empty scene")
        for cameras in ("[]", '["door"]'):
            file.write_text(text.replace('["door"]', cameras))
            node.reload()
        camera.people = people
        wait_for(lambda: len(messages(site, "/event")) == 2, "the new tracker's event")


@pytest.mark.slow
def test_a_camera_that_is_only_recorded_shows_its_latest_keyframe(tmp_path, camera):
    file = write_shop(tmp_path, camera)
    file.write_text(file.read_text().partition("[apps.door]")[0] + 'keep = "1d"\n')
    with start_node(file) as node:

        def shown():
            image = httpx.get(f"{node.url}/preview/door.jpg", timeout=PATIENCE)
            return image.is_success and people_in(image.content)

        wait_for(lambda: shown() == {PORCH}, "a keyframe", every=0.2)
        camera.people = []
        wait_for(lambda: shown() == set(), "a later one", every=0.2)
