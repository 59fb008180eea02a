"""The main stream gets a camera's only connection, and an ordinary camera keeps both."""

import random

import pytest

from edgesdk.capture.policies.stream_priority import StreamPriority

STEP_S = 0.25


class SimulatedCamera:
    """Runs the policy against a camera that admits *max_viewers*. It refuses another with
    *refusal*, or drops the first for it if that is None. *ready_s* has each stream's start. A new
    connection to the main stream gets its first keyframe after *keyframe_wait_s*."""

    def __init__(self, max_viewers, refusal, seed=0, keyframe_wait_s=0):
        self._keyframe_wait_s = keyframe_wait_s
        self._keyframe_s = 0.0
        self.priority = StreamPriority()
        self.viewers = []
        self.ready_s = {"main": 0.0, "sub": 0.0}
        self.now_s = 0.0
        self._max_viewers = max_viewers
        self._refusal = refusal
        self._rng = random.Random(seed)
        self._retry_s = {"main": 0.0, "sub": 0.0}

    def reboot(self, main_s, sub_s):
        self.ready_s = {"main": self.now_s + main_s, "sub": self.now_s + sub_s}
        for stream in self._rng.sample(self.viewers, len(self.viewers)):
            self._end(stream, 0)

    def run(self, seconds):
        """Returns the share of the time for which each stream gave frames."""
        steps = round(seconds / STEP_S)
        shares = {"main": 0.0, "sub": 0.0}
        for _ in range(steps):
            self.now_s += STEP_S
            for stream in self._rng.sample(["main", "sub"], 2):
                self._step(stream)
            for stream in self.viewers:
                if not self._awaits_keyframe(stream):
                    shares[stream] += 1 / steps
        return shares

    def _awaits_keyframe(self, stream):
        return stream == "main" and self.now_s < self._keyframe_s

    def _step(self, stream):
        if stream in self.viewers and self._awaits_keyframe(stream):
            self.priority.main_awaits_keyframe(self.now_s)
            return
        if stream in self.viewers:
            getattr(self.priority, f"{stream}_delivers")(self.now_s)
            if stream == "sub" and self.priority.must_close_sub:
                self._end(stream, 0)
            return
        if self.now_s < self._retry_s[stream]:
            return
        if stream == "sub" and not self.priority.may_connect_sub(self.now_s):
            return

        getattr(self.priority, f"{stream}_begins")()
        is_full = len(self.viewers) >= self._max_viewers
        if self.now_s < self.ready_s[stream]:
            self._end(stream, 0)
        elif is_full and self._refusal is not None:
            self._end(stream, self._refusal)
        else:
            if is_full:
                self._end(self.viewers[0], 0)
            self.viewers.append(stream)
            if stream == "main":
                self._keyframe_s = self.now_s + self._keyframe_wait_s
            self._step(stream)

    def _end(self, stream, status):
        self.viewers = [viewer for viewer in self.viewers if viewer != stream]
        self._retry_s[stream] = self.now_s + self._rng.uniform(0.25, 1.5)
        getattr(self.priority, f"{stream}_ended")(status, self.now_s)


@pytest.mark.parametrize("refusal", [453, 503, 0, None])
def test_the_main_stream_has_the_only_connection_after_each_reboot(refusal):
    for seed in range(10):
        rng = random.Random(seed)
        camera = SimulatedCamera(1, refusal, seed)
        for _ in range(3):
            camera.reboot(rng.uniform(0, 20), rng.uniform(0, 20))
            camera.run(60)
            assert camera.run(120)["main"] > 0.95


@pytest.mark.parametrize("refusal", [453, None])
def test_the_camera_is_known_to_admit_one(refusal):
    camera = SimulatedCamera(1, refusal)
    camera.run(20)
    assert camera.priority.is_sub_excluded


def test_the_sub_stream_covers_each_wait_for_a_keyframe():
    camera = SimulatedCamera(2, 453, keyframe_wait_s=45)
    for _ in range(5):
        assert camera.run(60)["sub"] > 0.95
        camera.reboot(0, 0)


@pytest.mark.parametrize("refusal", [453, 503, 0, None])
def test_a_main_stream_with_rare_keyframes_keeps_the_only_connection(refusal):
    for seed in range(5):
        camera = SimulatedCamera(1, refusal, seed, keyframe_wait_s=45)
        for _ in range(2):
            camera.run(55)
            assert camera.run(300)["main"] > 0.99
            camera.reboot(0, 0)


def test_a_silent_main_stream_holds_up_the_sub_stream_only_once_it_has_lacked_room():
    priority = StreamPriority()
    priority.main_begins()
    priority.sub_has_waited(1)
    assert not priority.may_connect_sub(1)
    priority.sub_has_waited(3)
    assert priority.may_connect_sub(3)

    priority.sub_begins()
    priority.sub_delivers(3)
    for now_s in (4, 8):
        priority.main_ended(503, now_s)
        priority.main_begins()
    assert priority.must_close_sub
    priority.sub_ended(0, 8)
    priority.sub_has_waited(3)
    assert not priority.may_connect_sub(11)


def test_both_streams_return_on_a_poor_link():
    camera = SimulatedCamera(2, 453)
    for _ in range(50):
        camera.run(5)
        assert sorted(camera.viewers) == ["main", "sub"]
        camera.reboot(0, 0)
    assert not camera.priority.is_sub_excluded


def test_the_sub_stream_is_rarely_interrupted_for_a_main_stream_that_is_down():
    camera = SimulatedCamera(2, 453)
    camera.reboot(10_000, 0)
    assert camera.run(1800)["sub"] > 0.98
