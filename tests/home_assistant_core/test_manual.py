"""Follows docs/nvrs/home-assistant.md against Home Assistant Core: see .ci/home-assistant.

The camera, its detector and the phone are mocks. The tests share one installation, and each
continues where the previous one ended.
"""

import json
import os
import re
import shlex
import signal
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest
import yaml

from tests.integrations.home_assistant.mock_camera import (
    PORCH,
    STREET,
    MockCamera,
    people_in,
    write_detector,
)
from tests.waiting import PATIENCE, wait_for

HERE = Path(__file__).parent
MANUAL = (HERE.parents[1] / "docs/nvrs/home-assistant.md").read_text()
API = "http://127.0.0.1:8123"
ODD_ZONE = 'Tom\'s "{{ x }}" {% y %} \\ é 🚪 +/#'
YARD = """
[cameras.yard]
uri = "{url}"
title = "Yard {{{{ 1 }}}} +/#"
[apps.yard]
app = "yard.py:yard"
cameras = ["yard"]
"""
YARD_APPLICATION = f"""
import edgesdk as edge

@edge.app(deadline="10s")
def yard(camera: edge.Camera):
    tracks = camera.sample(fps=5).detect("detect, has class person", score=0.5).track()
    return {{
        {ODD_ZONE!r}: tracks.dwell(polygon=[(0, 0), (1, 0), (1, 1), (0, 1)]),
        "gate": tracks.line_count(line=[(0.5, 0), (0.5, 1)]),
        "pace": tracks.speed(scale=0.02).window(seconds=5, field="speed"),
    }}
"""


def printed(language):
    return re.findall(rf"```{language}\n(.*?)```", MANUAL, re.DOTALL)


class Home:
    """Home Assistant, its broker, and the folder of a node."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self.door = stack.enter_context(closing(MockCamera()))
        self.yard = stack.enter_context(closing(MockCamera()))
        self.http = stack.enter_context(httpx.Client(base_url=API, timeout=PATIENCE))
        self.node_folder, self.config = folder / "node", folder / "node/node.toml"
        self.node_folder.mkdir()
        self.environment = os.environ | {f"XDG_{n}_HOME": str(folder) for n in ("STATE", "CACHE")}
        self.run("mosquitto_passwd", "-c", "-b", folder / "passwords", "user", "password")
        (folder / "broker.conf").write_text("user root\nlistener 1883\npassword_file passwords\n")
        self.start("broker", ["mosquitto", "-c", "broker.conf"], folder)
        automations = [yaml.safe_load(text) for text in printed("yaml")]
        (folder / "automations.yaml").write_text(yaml.safe_dump(automations))
        (folder / "configuration.yaml").touch()
        (folder / "notifications.jsonl").touch()
        self.start_core()

    def run(self, *command):
        subprocess.run(command, cwd=self.node_folder, env=self.environment, check=True)

    def start(self, name, command, folder):
        with open(self.folder / f"{name}.log", "a") as log:
            process = subprocess.Popen(
                command, cwd=folder, env=self.environment, stdout=log, stderr=log
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def start_core(self):
        token = self.folder / "token"
        token.unlink(missing_ok=True)
        command = [os.environ["EDGESDK_TEST_HOME_ASSISTANT"], HERE / "run_core.py"]
        self.core = self.start("core", command, self.folder)
        wait_for(lambda: token.exists() or self.core.poll() is not None, "Home Assistant's start")
        assert token.exists(), (self.folder / "core.log").read_text()
        self.http.headers["Authorization"] = f"Bearer {token.read_text()}"

    def start_agent(self):
        command = shlex.split(printed("sh")[0].splitlines()[1])
        self.agent = self.start("agent", command, self.node_folder)

    def reload(self, pattern, replacement):
        text, count = re.subn(pattern, lambda _: replacement, self.config.read_text(), count=1)
        assert count == 1
        self.config.write_text(text)
        self.agent.send_signal(signal.SIGHUP)

    def save_zones(self, *names):
        """Sends what the web UI's button Save does."""
        url = "http://127.0.0.1:8080/cameras/front-door/watch"
        wait_for(lambda: not httpx.get(url).json()["refusal"], "the last reload")
        zones = dict.fromkeys(names, ((0.1, 0.5), (0.6, 0.5), (0.6, 1), (0.1, 1)))
        edit = {"revision": httpx.get(url).json()["revision"], "params": {"zones": zones}}
        httpx.put(url, json=edit, timeout=PATIENCE).raise_for_status()

    def entity(self, name):
        """Returns the state and attributes of an entity such as ``sensor.load``, or nothing."""
        domain, _, name = name.partition(".")
        response = self.http.get(f"/api/states/{domain}.edgesdk_nvr_{name}")
        if response.status_code == 404:
            return {}
        return response.json()["attributes"] | {"state": response.json()["state"]}

    def expect(self, name, **expected):
        """Waits until an entity has the *expected* state and attributes."""
        wait_for(lambda: expected.items() <= self.entity(name).items(), f"{name}: {expected}")

    def notifications(self, title):
        lines = (self.folder / "notifications.jsonl").read_text().split("\n")[:-1]
        return [one for one in map(json.loads, lines) if one["title"] == title]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    if "EDGESDK_TEST_HOME_ASSISTANT" not in os.environ:
        pytest.skip("needs the Home Assistant of .ci/home-assistant")
    folder = tmp_path_factory.mktemp("home")
    with ExitStack() as stack:
        home = Home(folder, stack)
        home.run("edgesdk", "models", "add", write_detector(folder))
        home.run("edgesdk", "models", "choose", "detect, has class person", "mock-people")
        yield home
    for name in ("agent", "core"):
        print((folder / f"{name}.log").read_text())


def test_two_commands_give_a_device_without_a_pool(home):
    init = re.sub(r'rtsp://[^"]+', home.door.url, printed("sh")[0].splitlines()[0])
    home.run(*shlex.split(init.replace("@broker", "@127.0.0.1")))
    home.start_agent()
    name = "edgesdk nvr Front door objects now"
    home.expect("sensor.front_door_objects_now", state="0", friendly_name=name)
    home.expect("binary_sensor.problem", state="off", device_class="problem")
    home.expect("sensor.nodes_online", state="1")
    assert not home.entity("sensor.empty_responses")


def test_a_camera_that_never_connects_is_a_problem(home):
    """This comes early, so that the other tests run during the alarm's minute."""
    home.yard.is_on = False
    (home.node_folder / "yard.py").write_text(YARD_APPLICATION)
    home.reload(r"\Z", YARD.format(url=home.yard.url))
    home.expect("binary_sensor.yard_1_problem", state="on")
    home.expect("binary_sensor.problem", state="on")
    home.expect("binary_sensor.front_door_problem", state="off")
    home.expect("binary_sensor.detection_unavailable", state="off")
    home.expect("sensor.yard_1_gate_in", state="unavailable", state_class="total")
    home.expect("sensor.yard_1_pace_value", unit_of_measurement="m/s", device_class="speed")


def test_a_person_on_the_porch_is_notified_with_the_frame(home):
    home.save_zones("porch")
    home.expect("binary_sensor.front_door_porch_occupancy", state="off", device_class="occupancy")
    home.door.people = [STREET]
    home.expect("event.front_door_event", event_type="appeared", camera="Front door")
    home.door.people = [PORCH]
    [notification] = wait_for(lambda: home.notifications("Front door"), "the notification")
    image = httpx.get(API + notification["data"]["image"], timeout=PATIENCE)  # not signed in
    assert people_in(image.content) == {PORCH}
    home.expect("binary_sensor.front_door_porch_occupancy", state="on")
    home.expect("sensor.front_door_porch_total", state="1", state_class="total")
    home.door.people = []
    home.expect("binary_sensor.front_door_porch_occupancy", state="off")
    assert len(home.notifications("Front door")) == 1


def test_a_new_title_keeps_the_entities_and_restricted_frames_remove_the_image(home):
    home.reload('title = "Front door"', 'title = "Entrance"\nframes = "node"')
    home.expect("sensor.front_door_porch_total", friendly_name="edgesdk nvr Entrance porch total")
    wait_for(lambda: not home.entity("image.front_door_image"), "the image's removal")
    home.reload('title = "Entrance"\nframes = "node"', 'title = "Front door"')
    home.expect("image.front_door_image", state="unknown")  # the broker has none


def test_the_alarm_names_the_dead_camera(home):
    [alarm] = wait_for(lambda: home.notifications("Detection problem"), "the alarm")
    assert alarm["message"].startswith("Yard {{ 1 }} +/#: ")


def test_any_text_can_name_a_zone(home):
    home.yard.people, home.yard.is_on = [PORCH], True
    home.agent.terminate()  # which also ends the camera's backoff
    home.agent.wait()
    home.expect("binary_sensor.problem", state="unavailable")
    home.door.people = [PORCH]
    home.start_agent()
    home.expect("event.yard_1_event", event_type="entered", zone=ODD_ZONE)
    zone = "yard_1_tom_s_x_y_e"
    home.expect(f"binary_sensor.{zone}_occupancy", state="on")
    home.expect(f"sensor.{zone}_now", state="1")
    home.expect(f"sensor.{zone}_max", unit_of_measurement="s", device_class="duration")
    home.expect("binary_sensor.problem", state="off")


def test_statistics_count_on_after_the_restart(home):
    """One person came before the restart and one after it. Neither is counted twice."""
    home.expect("sensor.front_door_porch_total", state="2")
    home.expect("sensor.front_door_porch_today", state_class="total")
    response = home.http.post("/api/services/test/sums?return_response", json={})
    assert response.json()["service_response"]["sensor.edgesdk_nvr_front_door_porch_total"] == 2


def test_restarts_repeat_no_event(home):
    wait_for(lambda: len(home.notifications("Front door")) >= 2, "the second person")
    home.core.terminate()
    home.core.wait()
    home.start_core()
    home.expect("event.front_door_event", event_type="entered")
    home.door.people = [PORCH, STREET]
    home.expect("event.front_door_event", event_type="appeared")
    assert len(home.notifications("Front door")) == 2


def test_only_new_entities_begin_with_the_area(home):
    home.http.post("/api/services/test/move_to_hall", json={}).raise_for_status()
    home.save_zones("porch", "till")
    new_entity = "/api/states/sensor.hall_edgesdk_nvr_front_door_till_today"
    wait_for(lambda: home.http.get(new_entity).is_success, "the new zone's entity")
    assert home.entity("event.front_door_event")


def test_detection_is_unavailable_without_any_camera(home):
    home.door.is_on = home.yard.is_on = False
    home.expect("binary_sensor.detection_unavailable", state="on")
    home.expect("binary_sensor.front_door_porch_occupancy", state="unavailable")


def test_home_assistant_has_logged_no_complaint(home):
    log = (home.folder / "core.log").read_text()
    loggers = r"[\w.]*(?:mqtt|template|sensor|automation|script)"
    assert re.findall(rf"(?m)^(?:WARNING|ERROR):{loggers}.*", log) == []
