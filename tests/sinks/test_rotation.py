"""A results file is rotated by size or age, and only then is anything deleted."""

import errno
import os
import time

import msgspec
import numpy as np
import pytest

from edgesdk.config import parse_config
from edgesdk.errors import ConfigError
from edgesdk.runtime import Node
from edgesdk.sinks.jsonl import JsonLinesSink
from edgesdk.sinks.rotation import Rotation, rotated_files
from edgesdk.support.records import CaptureTime
from edgesdk.values import Picture
from tests.sinks.test_jsonl import lines
from tests.waiting import PATIENCE, wait_for


def write(path, records, rotation):
    sink = JsonLinesSink(path)
    sink.set_rotation(rotation)
    for one in records:
        sink.put(one)
    sink.start()
    assert sink.flush(PATIENCE)
    sink.close()


def sequences(path):
    return [line["sequence"] for file in (*rotated_files(path), path) for line in lines(file)]


def test_rotation_by_size_keeps_every_record_in_order(tmp_path, record):
    path = tmp_path / "results.jsonl"
    write(path, map(record, range(100)), Rotation(max_bytes=3000))
    assert sequences(path) == list(range(100))
    assert all(1500 < file.stat().st_size <= 3000 for file in rotated_files(path))


def test_a_record_beyond_the_size_gets_a_file_of_its_own(tmp_path, record):
    path = tmp_path / "results.jsonl"
    write(path, map(record, range(3)), Rotation(max_bytes=1))
    assert (sequences(path), len(rotated_files(path))) == ([0, 1, 2], 2)


def test_only_the_oldest_rotated_files_and_their_images_are_deleted(tmp_path, record):
    path, image = tmp_path / "results.jsonl", Picture.encode(np.zeros((8, 8), np.uint8)).to_json()
    others = [tmp_path / name for name in ("results.jsonl.1", "results.old.jsonl")]
    others.append(tmp_path / "results.pictures" / "door" / "mine.jpg")
    for file in others:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("mine")
    records = [
        msgspec.structs.replace(
            record(n), outputs={"mask": image}, captured=CaptureTime(utc_ns=n * 10**9, mono_ns=0)
        )
        for n in range(6)
    ]
    write(path, records, Rotation(max_bytes=1, backups=2))
    assert sequences(path) == [3, 4, 5]
    kept = (line for file in (*rotated_files(path), path) for line in lines(file))
    images = {tmp_path / line["outputs"]["mask"]["file"] for line in kept}
    assert set(tmp_path.rglob("*.jpg")) == {*images, others[-1]}
    assert all(file.exists() for file in others)


def test_the_age_counts_from_the_first_record_across_restarts(tmp_path, record):
    path, hour_ns = tmp_path / "results.jsonl", 3600 * 10**9
    captured = CaptureTime(utc_ns=time.time_ns() - 2 * hour_ns, mono_ns=0)
    write(path, [msgspec.structs.replace(record(0), captured=captured)], Rotation())
    write(path, [record(1)], Rotation(max_age_ns=3 * hour_ns))
    assert not rotated_files(path)
    write(path, [record(2)], Rotation(max_age_ns=hour_ns))
    assert (sequences(path), len(lines(path))) == ([0, 1, 2], 1)


def test_a_file_that_cannot_be_renamed_still_gets_its_records(
    tmp_path, record, monkeypatch, caplog
):
    def refuse(file):
        raise OSError(errno.EBUSY, "Device or resource busy")  # as a file that is a mount point

    monkeypatch.setattr("edgesdk.sinks.jsonl.rotate", refuse)
    path = tmp_path / "results.jsonl"
    for number in range(2):
        write(path, [record(number)], Rotation(max_bytes=1))
    assert sequences(path) == [0, 1]
    assert "cannot be rotated" in caplog.text


def test_a_full_disk_after_copytruncate_leaves_no_hole(small_disk, record):
    path = small_disk / "results.jsonl"
    sink = JsonLinesSink(path)
    sink.start()
    sink.put(record(0))
    assert sink.flush(PATIENCE)
    os.truncate(path, 0)
    filler = small_disk / "filler"
    with pytest.raises(OSError, match="No space"):
        filler.write_bytes(bytes(2 << 20))
    sink.put(record(1))
    wait_for(lambda: sink.stats().retries)
    filler.unlink()
    assert sink.flush(PATIENCE)
    sink.close()
    assert sequences(path) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("other_file", [False, True])
def test_the_settings_apply_to_the_configured_file_only(tmp_path, other_file):
    text = """results = { out = "results.jsonl", max_size = "2kB", backups = 1 }
        cameras.door.uri = "synthetic:?width=64&height=64&fps=5&pace=fast"
        apps.motion.app = "edgesdk.programs:motion_estimation"
    """
    out = tmp_path / "other.jsonl" if other_file else None
    with Node(config=parse_config(text, directory=tmp_path), out=out, frames=100) as node:
        assert node.wait(PATIENCE)
    assert len(list(tmp_path.glob("*.jsonl"))) == (1 if other_file else 2)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ('out = "r", max_size = "big"', "max_size"),
        ('out = "r", max_size = "0MB"', "above zero"),
        ('out = "r", backups = 3', "needs max_size or max_age"),
        ('max_age = "1d"', "needs results.out"),
    ],
)
def test_invalid_settings_are_refused(settings, message):
    with pytest.raises(ConfigError, match=message):
        parse_config(f"results = {{ {settings} }}")
