"""Two people who walk side by side and share one box at a line count as two."""

import pytest

from tests.graph.scripted_tracks import counted, line_at, play

SPEED = 150  # pixels per second; the first person is at the line after 3.5 s


def walker(left, top=200, label="person"):
    return label, (left, top, left + 100, top + 300)


def pair(second_at, fps=5, label="person"):
    """*second_at* gives the second person's lag in pixels by the time, or None while hidden."""
    script = []
    for number in range(7 * fps):
        left = 65 + SPEED * number / fps
        lag = second_at(number / fps)
        second = [] if lag is None else [walker(left - lag, 170, label)]
        script.append([walker(left, label=label), *second])
    return script


def merging(seconds, hidden_from=3, hidden_until=99):
    return None if hidden_from <= seconds < hidden_until else max(130 - 35 * seconds, 45)


@pytest.mark.parametrize("fps", [3, 5, 15])
@pytest.mark.parametrize("hidden_until", [4, 4.6, 99])
def test_a_hidden_companion_crosses_once(hidden_until, fps):
    script = pair(lambda seconds: merging(seconds, hidden_until=hidden_until), fps)
    fields = play(line_at(x=640), script, fps)[-1].fields
    assert (fields["in"], fields["out"]) == (2, 0)


def test_a_second_box_that_was_never_apart_is_no_companion():
    script = pair(lambda seconds: 45 if seconds < 3 else None)
    assert counted(line_at(x=640), script) == ["person"]


def test_someone_who_stands_and_is_passed_is_no_companion():
    script = pair(lambda seconds: SPEED * seconds - 430 if seconds < 2.7 else None)
    assert counted(line_at(x=640), script) == ["person"]


def test_a_companion_who_was_last_seen_long_before_the_line_does_not_cross():
    assert counted(line_at(x=900), pair(merging)) == ["person"]


def test_a_companion_who_stops_and_is_seen_again_does_not_cross():
    script = pair(
        lambda seconds: merging(seconds, 3, 3.5) if seconds < 3.5 else SPEED * seconds - 420
    )
    assert counted(line_at(x=640), script) == ["person"]


def test_cars_have_no_companions():
    assert counted(line_at(x=640), pair(merging, label="car")) == ["car"]
