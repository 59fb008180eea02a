"""A node takes its time zone from its configuration, by name or as a POSIX rule."""

import os
import time

import pytest

from edgesdk import start_node
from edgesdk.config import parse_config
from edgesdk.config.time_zones import machine_time_zone, rule_of, use_time_zone
from edgesdk.errors import ConfigError, EdgeError


@pytest.fixture(autouse=True)
def machine_in_utc():
    use_time_zone(None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "UTC0")
        time.tzset()
        yield
        use_time_zone(None)
    time.tzset()


def test_a_zone_file_without_a_name_gives_its_rule(tmp_path, monkeypatch):
    (tmp_path / "localtime").write_bytes(b"TZif2\0\xff\n\nCET-1CEST,M3.5.0,M10.5.0/3\n")
    with monkeypatch.context() as patch:
        patch.setenv("TZ", f":{tmp_path / 'localtime'}")
        assert machine_time_zone() == "CET-1CEST,M3.5.0,M10.5.0/3"


@pytest.mark.parametrize("zone", ["Mars/Olympus", "../../etc/passwd", "/etc/localtime", "Europe"])
def test_an_unknown_zone_is_refused(zone):
    assert rule_of(zone) == ""
    with pytest.raises(ConfigError, match="a time zone that this machine has"):
        parse_config(f'node.time_zone = "{zone}"')


@pytest.mark.slow
def test_a_reload_changes_the_zone_and_a_refused_one_does_not(tmp_path):
    def config(keys=""):
        return parse_config(f'[node]\nstate = "{tmp_path}"\n{keys}')

    with start_node(config('time_zone = "JST-9"')) as node:
        assert (time.localtime().tm_gmtoff, machine_time_zone()) == (9 * 3600, "UTC0")
        with pytest.raises(EdgeError, match="nothing"):
            node.reload(config('time_zone = "EST5"\n[apps.a]\napp = "nothing:a"'))
        assert time.localtime().tm_gmtoff == 9 * 3600
        node.reload(config())
        assert (time.localtime().tm_gmtoff, os.environ["TZ"]) == (0, "UTC0")
