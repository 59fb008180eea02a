"""The editor's entries become a part of another node's configuration."""

from datetime import datetime, timezone

import msgspec
import pytest

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import parse_config
from edgesdk.deployment.records import SignedRecord
from edgesdk.errors import ConfigError, MalformedMessage
from edgesdk.site.edits.editor import build_entries, site_settings
from edgesdk.site.edits.entries import (
    CameraEntry,
    CameraIndex,
    SharedRevision,
    SignedIndex,
    encode_entry,
)
from edgesdk.site.edits.overlay import merge_entries, with_private_cameras_pinned
from edgesdk.site.sharing.fitness import Fault
from edgesdk.support.time_units import DAY

CLUSTER = 'cluster.bundle = "node.bundle"\nnode.time_zone = "JST-9"\n'
DOOR = 'cameras.door = { uri = "rtsp://me:secret@door/main", keep = "2d", nodes = ["a", "b"] }\n'
WATCH = (
    'apps.door = { app = "edgesdk.programs:watch", cameras = ["door"], params = { score = 0.6 } }\n'
)
CUSTOM = 'apps.door = { app = "vendor.module:count", cameras = ["door"], fps = 2 }\n'


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority.create(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def administrator(authority):
    return Credentials.load(authority.operator_bundle)


@pytest.fixture
def merged(administrator):
    """Returns what node b runs, given the files of the editor a and its own."""

    def merge(editor_text, own_text=""):
        config = parse_config(CLUSTER + editor_text)
        pairs = [(name, camera) for name, app in config.apps.items() for camera in app.cameras]
        cameras, blobs = build_entries(config, pairs, administrator)
        index = CameraIndex(
            cluster="x",
            editor="a",
            revision=1,
            cameras=cameras,
            site=site_settings(config, "0" * 64),
        )
        signed = SignedIndex.signed_by(administrator, msgspec.json.encode(index))
        assert b"secret" not in signed.payload
        revision = SharedRevision(signed, {d: blobs[d] for d in index.digests_for("b")})
        return merge_entries(parse_config(CLUSTER + own_text), "b", revision, lambda app: app)

    return merge


def test_a_listed_node_gets_the_camera_its_application_and_the_broker(merged):
    text = DOOR + WATCH + 'home_assistant.mqtt = "mqtt://me:secret@broker"\n'
    assert merged(text) == (parse_config(CLUSTER + text), [], {"door": 0})
    assert merged(text, text) == merged(text)


def test_a_node_that_is_not_listed_gets_nothing_and_stops_running_its_own_copy(merged):
    others = DOOR.replace('"b"', '"c"') + WATCH
    assert merged(others).config == parse_config(CLUSTER)
    assert merged(others, DOOR).config.cameras["door"].nodes == ("a", "c")


def test_a_local_edit_is_overruled_with_a_warning_that_names_the_editor(merged):
    config, warnings, _ = merged(
        DOOR + WATCH, DOOR.replace("2d", "9d") + WATCH.replace("0.6", "0.1")
    )
    assert config == parse_config(CLUSTER + DOOR + WATCH)
    assert [warning.split()[0] for warning in warnings] == ["[cameras.door]", "[apps.door]"]
    assert all(warning.endswith("edit it on a") for warning in warnings)


@pytest.mark.parametrize(
    "own",
    [
        'cameras.door.uri = "rtsp://other/main"\n',
        'cameras.yard.uri = "synthetic:"\napps.door.app = "edgesdk.programs:people"\n',
    ],
)
def test_a_nodes_own_camera_or_application_of_the_same_name_is_kept(merged, own):
    config, [warning], _ = merged(DOOR + WATCH, own)
    assert config == parse_config(CLUSTER + own)
    assert warning.endswith("rename one")


def test_a_namesake_keeps_the_application_that_it_has_in_common_with_a_shared_camera(merged):
    watch = WATCH.replace('["door"]', '["door", "yard"]')
    shared = DOOR.replace('"b"', '"c"') + DOOR.replace("door", "yard") + watch
    config, warnings, _ = merged(shared, 'cameras.door.uri = "rtsp://other/main"\n' + WATCH)
    assert config.apps["door"].cameras == ("door", "yard")
    assert not warnings


def test_an_equal_application_runs_on_own_and_shared_cameras(merged):
    own = 'cameras.yard.uri = "synthetic:"\n' + WATCH.replace('["door"]', '["yard"]')
    config, warnings, _ = merged(DOOR + WATCH, own)
    assert (config.apps["door"].cameras, warnings) == (("yard", "door"), [])


def test_custom_code_runs_only_with_consent_or_from_the_nodes_own_entry(merged):
    config, [warning], _ = merged(DOOR + CUSTOM)
    assert (config.cameras, config.apps) == ({}, {})
    assert "programs = true" in warning

    accepted = merged(DOOR + CUSTOM, "node.programs = true\n").config.apps["door"]
    assert (accepted.app, accepted.isolation) == ("vendor.module:count", "process")
    own = merged(DOOR + CUSTOM, 'apps.door.app = "mine.py:count"\n').config.apps["door"]
    assert (own.app, own.fps) == ("mine.py:count", 2)


def test_a_broker_on_the_editors_loopback_is_not_passed_on(merged):
    config, [warning], _ = merged(DOOR + WATCH + 'home_assistant.mqtt = "mqtt://localhost"\n')
    assert config.home_assistant is None
    assert "add [home_assistant] here" in warning


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ('home_assistant.mqtt = "mqtt://localhost"\n', Fault.HOME_ASSISTANT),
        ('notifications.phone.url = "http://localhost/"\n', Fault.NOTIFICATIONS),
        ('history.path = "history"\n', Fault.HISTORY),
    ],
)
def test_what_a_node_cannot_do_of_an_entry_is_a_fault(merged, text, fault):
    assert merged(DOOR + WATCH + text).faults == {"door": fault}
    assert merged(DOOR + WATCH + text, text).faults == {"door": 0}


@pytest.mark.parametrize(
    ("site", "own", "days"),
    [("5y", None, 1825), ("30d", "5y", 30), (None, "30d", 365), (None, "5y", 1825)],
)
def test_the_sites_retention_applies_to_shared_cameras_only(merged, site, own, days):
    def history(period):
        return 'history.path = "history"\n' + (f'history.results = "{period}"\n' if period else "")

    own_text = history(own) + 'cameras.yard.uri = "synthetic:"\n'
    config = merged(DOOR + WATCH + history(site), own_text).config
    assert config.cameras["door"].results == days * DAY
    assert config.cameras["yard"].results is None
    assert config.history == parse_config(own_text).history


def test_a_camera_whose_frames_stay_on_their_node_does_not_move():
    config = parse_config(CLUSTER + DOOR.replace("keep", 'frames = "node", keep'))
    assert with_private_cameras_pinned(config, "b").cameras["door"].nodes == ("b",)
    assert with_private_cameras_pinned(config, "").cameras["door"].nodes == ("a",)


def test_a_rule_about_speeds_travels_with_its_unit_and_is_hidden_from_release_0_10(merged):
    rule = 'notifications.a = { url = "x://a", faster_than = "9 mph" }'
    config = merged(f'node.speed_unit = "mph"\n{DOOR}{rule}').config
    assert (config.notifications["a"].faster_than, config.node.speed_unit) == ("9 mph", "mph")

    entry = CameraEntry(camera=config.cameras["door"], notifications=config.notifications)
    assert msgspec.msgpack.decode(encode_entry(entry))["notifications"] == {}


def test_only_an_administrators_signature_of_an_index_is_valid(authority, administrator):
    now = datetime.now(timezone.utc)
    node = Credentials.load(authority.add("a").bundle)
    SignedIndex.signed_by(administrator, b"{}").check_signature(node, now)
    with pytest.raises(MalformedMessage, match="not an administrator"):
        SignedIndex.signed_by(node, b"{}").check_signature(node, now)
    deployment = SignedRecord.signed_by(administrator, b"{}")
    with pytest.raises(MalformedMessage, match="signature is invalid"):
        SignedIndex(*msgspec.structs.astuple(deployment)).check_signature(node, now)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (DOOR, r"config:1: cameras\.door\.nodes needs a \[cluster\] table"),
        (CLUSTER + 'cameras.door = { uri = "a.mp4", nodes = ["a"] }', "needs an RTSP or HTTP"),
        (CLUSTER + DOOR.replace('"b"', '"a"'), "each node once"),
        (CLUSTER + DOOR.replace('["a", "b"]', '"a"'), "a list of node names"),
    ],
)
def test_an_unusable_list_of_nodes_is_refused(text, error):
    with pytest.raises(ConfigError, match=error):
        parse_config(text)
