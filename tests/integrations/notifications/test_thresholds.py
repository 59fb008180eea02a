"""Rules with ``faster_than`` and ``longer_than``, on a real pipeline with a scripted detector."""

import re

import cv2
import pytest

import edgesdk as edge
from edgesdk.config import parse_config
from edgesdk.errors import ConfigError
from edgesdk.integrations.notifications.long_stays import LongStays
from edgesdk.integrations.notifications.notifier import Notifier
from edgesdk.integrations.object_events import ObjectEvent
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.problem_log import ProblemLog
from edgesdk.support.speeds import parse_speed
from edgesdk.support.time_units import SECOND
from edgesdk.testing import ScriptedDetector
from tests.integrations.home_assistant.test_activity import LEFT, car_at, porch, road, waiting
from tests.integrations.notifications.test_rules import BOX, rule_with
from tests.waiting import PATIENCE

STAY = 'zones = ["porch"]\nlonger_than = "1s"'


@edge.app
def second_porch(camera: edge.Camera):
    return {"porch": camera.detect("any").track().zone_count(polygon=LEFT)}


@pytest.fixture
def notified(tmp_path, monkeypatch):
    """Runs applications on a script at 10 FPS, and returns the notifications of a rule."""

    def run(script, keys, *apps, unit="km/h"):
        detector, video = ScriptedDetector(script), tmp_path / "door.avi"
        writer = cv2.VideoWriter(str(video), cv2.VideoWriter.fourcc(*"MJPG"), 10, (320, 240))
        for frame in detector.frames(320, 240):
            writer.write(frame)
        writer.release()

        config = parse_config(
            f'node = {{ state = "{tmp_path}", cache = "{tmp_path}", speed_unit = "{unit}" }}\n'
            f'[notifications.a]\nurl = "mock://unused"\n{keys}'
        )
        sent = []
        monkeypatch.setattr(Notifier, "_queue", lambda _, message, *image: sent.append(message))
        scripted = [detector.replace_in(app) for app in apps]
        node = Node(scripted, {"door": f"{video}?pace=fast"}, config=config)
        Notifier(node, ProblemLog())
        with node:
            assert node.wait(PATIENCE)
        return sent

    return run


@pytest.mark.parametrize(
    "text", ["36 km/h", "36KMH", " 36,0 kph", "36 km / h", "10 m/s", "22.37mph"]
)
def test_a_speed_is_read_as_people_type_it(text):
    assert parse_speed(text) == pytest.approx(10, abs=0.001)


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        *[
            (f"faster_than = {value}", 'expected a speed with its unit, such as "50 km/h"')
            for value in ("50", '"50"', '"50 km"', '"-5 mph"', '"1,000 km/h"')
        ],
        ('faster_than = "50 km/h"\nzones = ["a"]', "excludes zones; name lines"),
        ('faster_than = "50 km/h"\nproblems = true', "excludes problems"),
        ('longer_than = "2m"', "needs zones"),
        ('longer_than = 120\nzones = ["a"]', "expected a duration"),
        (f'{STAY}\nlines = ["a"]', "excludes lines"),
    ],
)
def test_a_rule_that_cannot_work_is_refused(keys, error):
    with pytest.raises(ConfigError, match=error):
        rule_with(keys)


@pytest.mark.slow
@pytest.mark.parametrize("after", ["", 'after = "5s"'])
def test_a_car_that_is_in_view_for_under_a_second_is_reported(notified, after):
    script = [[], *car_at(30)[:9], []]
    (sent,) = notified(
        script, f'lines = ["east"]\nfaster_than = "100 km/h"\n{after}', road, unit="mph"
    )
    assert (sent.origin, sent.speed_unit, sent.seconds) == ("west", "mph", None)
    assert sent.speed == pytest.approx(67.1, abs=2)
    assert re.fullmatch(
        rf"Car crossed east \(in\) from west at \S+, at {sent.speed} mph", sent.message
    )


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "lines"), [("30 km/h", ["west", "east"]), ("40 km/h", [])])
def test_only_a_faster_car_is_reported_and_at_all_lines(notified, limit, lines):
    assert [sent.line for sent in notified(car_at(10), f'faster_than = "{limit}"', road)] == lines


def walk(*places):
    """Returns the frames of a person who stands at each x for its number of frames."""
    xs = [places[0][0]]
    for x, frames in places:
        xs += [*range(xs[-1], x, 10 if x > xs[-1] else -10), *[x] * frames]
    return [[("person", (x - 30, 40, x + 30, 140))] for x in xs]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("places", "apps", "count"),
    [
        ([(190, 20), (140, 2), (190, 5)], [porch], 0),
        ([(140, 30)], [porch], 1),
        ([(140, 30)], [waiting], 1),
        ([(140, 30)], [porch, second_porch], 1),
        ([(140, 15), (190, 3), (140, 15)], [porch], 1),
        ([(140, 15), (190, 30), (140, 15)], [porch], 2),
    ],
    ids=["in view", "inside", "dwell", "two applications", "steps out", "returns"],
)
def test_each_long_stay_is_reported_once(notified, places, apps, count):
    sent = notified(walk(*places), STAY, *apps)
    assert len(sent) == count
    for one in sent:
        assert one.seconds == pytest.approx(1.1, abs=0.11)
        assert re.match(r"Person in porch for 1(\.\d)? s at ", one.message)


def test_a_new_tracker_loses_no_alarm_of_a_second_object(tmp_path):
    stays = LongStays("door", ProblemLog(tmp_path))

    def alarms(now_s, tracker, *lengths):
        inside = []
        for track, seconds in enumerate(lengths):
            details = {"event_type": "entered", "class": "car", "zone": "porch", "seconds": seconds}
            inside.append(ObjectEvent(details, BOX, (tracker, track), tracker == "new"))
        return len(stays.update({"a": rule_with(STAY)}, "app", inside, now_s * SECOND))

    assert [alarms(0, "old", 0), alarms(20, "old", 20, 0)] == [0, 1]
    assert [alarms(21, "new", 0, 0), alarms(41, "new", 20, 20)] == [0, 1]


def test_the_reported_object_is_recognised_after_a_reload_a_restart_and_an_outage(tmp_path):
    log = ProblemLog(tmp_path)
    rules = {"a": rule_with(STAY + '\nclasses = ["person"]')}

    def alarms(stays, now_s, *objects, incarnation=1):
        inside = []
        for track, label, left, seconds in objects:
            details = {"event_type": "entered", "class": label, "zone": "porch", "seconds": seconds}
            inside.append(ObjectEvent(details, [left, 0, left + 9, 20], ("t", track), track > 2))
        due = stays.update(rules, "app", inside, now_s * SECOND, incarnation)
        return [event.track[1] for _, event in due]

    stays = LongStays("door", log)
    assert alarms(stays, 20, (1, "person", 0, 20), (2, "person", 50, 0)) == [1]
    assert alarms(stays, 21, (3, "person", 50, 0), (4, "person", 0, 0)) == []
    assert alarms(stays, 41, (3, "person", 50, 20), (4, "person", 0, 20)) == [3]
    assert alarms(stays, 90, incarnation=2) == []
    assert alarms(stays, 91, (3, "person", 50, 0), incarnation=2) == []
    assert alarms(stays, 111, (3, "person", 50, 20), incarnation=2) == []

    stays = LongStays("door", log)
    cars = [(track, "car", 99, 0) for track in (5, 6)]
    assert alarms(stays, 112, *cars, (7, "person", 50, 0)) == []
    assert alarms(stays, 132, (7, "person", 50, 20)) == []


def test_a_restart_repeats_no_alarm_and_loses_none(tmp_path):
    def run(*frames, was_there=True):
        """Returns the number of alarms of one process. Each frame has its stay so far, or None."""
        log = ProblemLog(tmp_path)
        stays = LongStays("door", log)
        due = []
        for number, seconds in enumerate(frames):
            details = {"event_type": "entered", "class": "car", "zone": "porch", "seconds": seconds}
            inside = [] if seconds is None else [ObjectEvent(details, BOX, ("t", 1), was_there)]
            due += stays.update({"a": rule_with(STAY)}, "app", inside, number * 10 * SECOND)
        log.save()
        return len(due)

    assert run(0, was_there=False) == 0
    assert run(None, 0, 10, 20) == 1
    assert run(None, 0, 10, 20, 30) == 0
    assert run(0, 10, None, None, None, None, was_there=False) == 1
    assert run(0, 10) == 1


@pytest.mark.parametrize("is_new_process", [False, True])
@pytest.mark.parametrize("lefts", [(100, 300), (300, 100), (300,), (140, 104)])
def test_only_the_object_at_the_reported_place_is_exempt(tmp_path, lefts, is_new_process):
    def alarms(stays, now_s, tracker, objects):
        inside = []
        for left, seconds in objects.items():
            details = {"event_type": "entered", "class": "car", "zone": "porch", "seconds": seconds}
            box = [left, 50, left + 90, 200]
            inside.append(ObjectEvent(details, box, (tracker, left), tracker == "new"))
        due = stays.update({"a": rule_with(STAY)}, "app", inside, now_s * SECOND)
        return [event.track[1] for _, event in due]

    log = ProblemLog(tmp_path)
    stays = LongStays("door", log)
    assert alarms(stays, 20, "old", {100: 20, lefts[0] + 1: 0}) == [100]
    if is_new_process:
        log.save()
        stays = LongStays("door", ProblemLog(tmp_path))

    assert alarms(stays, 22, "new", dict.fromkeys(lefts, 0)) == []
    assert alarms(stays, 42, "new", dict.fromkeys(lefts, 20)) == [x for x in lefts if x > 110]


@pytest.mark.parametrize("is_new_process", [False, True])
def test_a_reported_object_that_has_left_exempts_no_other(tmp_path, is_new_process):
    def alarms(stays, now_s, track, seconds, **options):
        details = {"event_type": "entered", "class": "car", "zone": "porch", "seconds": seconds}
        inside = [ObjectEvent(details, BOX, ("t", track), track == 3)]
        return len(stays.update({"a": rule_with(STAY)}, "app", inside, now_s * SECOND, **options))

    log = ProblemLog(tmp_path)
    stays = LongStays("door", log)
    assert alarms(stays, 20, 1, 20) == 1
    assert alarms(stays, 26, 2, 0, ended={(1, "porch")}) == 0
    stays = LongStays("door", log) if is_new_process else stays
    assert [alarms(stays, 28, 3, 0), alarms(stays, 38, 3, 10)] == [0, 1]
