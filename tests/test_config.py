import os
from pathlib import Path

import pytest

from edgesdk.capture import parse_source
from edgesdk.config import Config, load_config, parse_config
from edgesdk.errors import ConfigError, UsageError
from edgesdk.models.requirements import parse_requirements

WHOLE = """
schema = 1
[node]
name = "node-1"
threads = 2
backends = ["openvino", "litert"]
state = "state"
cache = "/var/cache/edgesdk"
[web]
listen = "127.0.0.1:8080"
[outbox]
records = 1000
megabytes = 8
[cameras.door]
uri = "rtsp://user:secret@host/stream"
queue = 4
slots = 8
frames = "site"
[cameras.yard]
uri = "yard.mp4?loop=1"
[apps.people]
app = "people.py:people"
cameras = ["door", "yard"]
deadline = "1.5s"
weight = 2
[apps.bags]
app = "package.module:bags"
exact = true
[cluster]
bundle = "cam1.bundle"
listen = "127.0.0.1:7440"
seeds = ["10.0.0.2:7440"]
site = "hall"
[emulated]
name = "pi5"
residents = 2
[emulated.models.person]
base = "100ms"
overlap = 0.05
load = "6s"
"""


def mistakes(text: str) -> list[str]:
    with pytest.raises(ConfigError) as raised:
        parse_config(text, file="node.toml")
    return str(raised.value).split("\n")


def test_a_whole_file_becomes_a_config_with_paths_joined_to_its_folder(tmp_path):
    (tmp_path / "node.toml").write_text(WHOLE)
    config = load_config(tmp_path / "node.toml")
    assert config.node.threads == 2
    assert config.node.backends == ("openvino", "litert")
    assert config.node.state == str(tmp_path / "state")
    assert config.node.cache == "/var/cache/edgesdk"
    assert config.cameras["door"].uri == "rtsp://user:secret@host/stream"
    assert config.cameras["yard"].uri == str(tmp_path / "yard.mp4?loop=1")
    assert (config.cameras["yard"].queue, config.cameras["yard"].slots) == (1, 4)
    people, bags = config.apps["people"], config.apps["bags"]
    assert people.app == f"{tmp_path / 'people.py'}:people"
    assert (people.deadline, people.weight) == (1_500_000_000, 2.0)
    assert people.cameras == ("door", "yard")
    assert (bags.app, bags.cameras, bags.deadline) == ("package.module:bags", None, None)
    assert (people.exact, bags.exact) == (None, True)
    assert (config.cameras["door"].frames, config.cameras["yard"].frames) == ("site", "cluster")
    assert config.cluster is not None
    assert config.cluster.bundle == str(tmp_path / "cam1.bundle")
    assert (config.cluster.seeds, config.cluster.site) == (("10.0.0.2:7440",), "hall")
    assert config.emulated is not None
    assert config.emulated.models["person"].base == 100_000_000


def test_an_empty_file_means_the_defaults():
    assert parse_config("") == Config()


def test_a_blank_file_ends_nothing_that_runs_by_it(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text(" \n")
    assert load_config(file) == Config()
    with pytest.raises(ConfigError, match=r"node.toml is empty.*schema = 1"):
        load_config(file, again=True)
    file.write_text("schema = 1\n")
    assert load_config(file, again=True) == Config()


def test_a_pipe_is_not_waited_for_when_it_is_read_again(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError, match="pipe"):
        load_config(tmp_path / "pipe", again=True)


def test_the_example_in_the_manual_is_valid():
    text = (Path(__file__).parents[1] / "docs/reference/configuration.md").read_text()
    config = parse_config(text.split("```toml\n")[1].split("```")[0])
    assert config.cameras["door"].slots == 4
    assert config.apps["people"].cameras == ("door",)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("schema = 2", "node.toml:1: schema = 2: expected 1, the version this edgesdk reads"),
        ("\n\n[nod]\n", 'node.toml:3: unknown table [nod]: did you mean "node"?'),
        ("node = 3", "node.toml:1: node = 3: expected a table, [node]"),
        ("[node]\nthreds = 2", 'node.toml:2: unknown key node.threds = 2: did you mean "threads"?'),
        (
            "[node]\nthreads = true",
            "node.toml:2: node.threads = true: expected a whole number of threads, 1 to 1024",
        ),
        (
            "[node]\nbackends = [\n  'openvino',\n  3,\n]",
            "node.toml:4: node.backends[1] = 3: expected a backend's name",
        ),
        (
            "[cameras.door]\nqueue = 2",
            "node.toml:1: [cameras.door] has no uri: expected a source, such as "
            '"rtsp://host/stream" or "video.mp4"',
        ),
        (
            "[cameras.door]\nuri = 'x'\nqueue = 0",
            "node.toml:3: cameras.door.queue = 0: expected a whole number of frames, 1 (only the "
            "latest) to 1024",
        ),
        (
            "[cameras]\n'a b' = { uri = 'x' }",
            'node.toml:2: the name in [cameras."a b"]: expected a name of letters, digits, '
            "'.', '_' and '-', 64 at most",
        ),
        (
            "apps.people.app = 'people.py'",
            'node.toml:1: apps.people.app = "people.py": expected "FILE.py:NAME" or '
            '"package.module:NAME"',
        ),
        (
            "[apps.people]\napp = 'people.py:people'\ndeadline = '500'",
            'node.toml:3: apps.people.deadline = "500": expected a duration such as "500ms", '
            '"1.5s" or "2m"',
        ),
        (
            "[apps.people]\napp = 'people.py:people'\nweight = nan",
            "node.toml:3: apps.people.weight = NaN: expected a number above 0, such as 1.0",
        ),
        (
            "[cameras.door]\nuri='x'\n[apps.p]\napp = 'p.py:p'\ncameras = ['dor']",
            'node.toml:5: apps.p.cameras[0] = "dor": expected the name of a [cameras.NAME] '
            'table; did you mean "door"?',
        ),
        (
            "[cameras.door]\nuri = 'file:x.mp4?pace=slow'",
            "node.toml:2: cameras.door.uri: source 'file:x.mp4?pace=slow': pace='slow': expected "
            "real or fast",
        ),
        (
            "[web]\nlisten = '0.0.0.0:80'",
            'node.toml:2: web.listen = "0.0.0.0:80": expected a loopback address and a port, '
            'such as "127.0.0.1:8080" or "[::1]:8080"; this server has no TLS, so it '
            "listens on loopback only (other computers reach a node's web UI through "
            '[web] remote = "0.0.0.0:8443", and the portal through a reverse proxy)',
        ),
        (
            "[cluster]\nbundle = 'b'\nlisten = '0.0.0.0'",
            'node.toml:3: cluster.listen = "0.0.0.0": expected HOST:PORT, such as "0.0.0.0:7440"; '
            "IPv4 only",
        ),
        (
            "[cluster]\nbundle = 'b'\nseeds = ['[::1]:7440']",
            'node.toml:3: cluster.seeds[0] = "[::1]:7440": expected HOST:PORT, such as '
            '"0.0.0.0:7440"; IPv4 only',
        ),
        (
            "[cluster]\nbundle = 'b'\nseeds = ['a:1', 'b:65536']",
            'node.toml:3: cluster.seeds[1] = "b:65536": expected a port of 1 to 65535',
        ),
        ("[cluster]\n", "node.toml:1: [cluster] has no bundle: expected a node bundle's path"),
        ("[node]\nname = \n", "node.toml:2: not TOML: invalid value, in: name ="),
        ("x = " + "[" * 100_000, "node.toml:1: nested too deeply: expected tables of keys"),
    ],
)
def test_an_error_names_file_line_field_value_and_expectation(text, said):
    assert mistakes(text) == [said]


def test_all_errors_are_reported_at_once_in_the_order_of_their_lines():
    found = mistakes(
        "[node]\nname = 'a b'\nthreads = 0\n[cameras.door]\nuri = 5\nslot = 4\n[extra]\nx = 1\n"
    )
    assert [line.split(":")[1] for line in found] == ["2", "3", "5", "6", "7"]


def test_an_error_never_shows_a_password():
    found = mistakes("[cameras.door]\nur = 'rtsp://user:hunter2@host/stream'\n")
    found += mistakes("[cameras.door]\nuri = ['rtsp://user:hunter2@host/stream']\n")
    found += mistakes("[cameras.door]\nuri = rtsp://user:hunter2@host/stream\n")
    assert not [line for line in found if "hunter2" in line]
    assert any("rtsp://***@host" in line for line in found)


MISTAKEN_LINES = ("{key} = {value}", '{key} = "{value}', '{key}: "{value}"', '{key} = ["{value}"]')
MISTAKEN_LINES += ('addres = "{value}"', "{value}")


@pytest.mark.parametrize(
    ("table", "key", "value"),
    [
        ("cameras.door", "uri", "admin:hunter2@192.0.2.5:554/main"),
        ("cameras.door", "substream", 'admin:a "hunter2@camera/sub'),
        ("cameras.door", "uri", "192.0.2.5/video?user=admin&pwd=hunter2"),
        ("cameras.door", "uri", "rtsp://192.0.2.5/0/admin:hunter2/main"),
        ("cameras.door", "url", "https://ntfy.example.org/hunter2"),
        ("notifications.phone", "url", "tgram://hunter2/1"),
        ("notifications.phone", "url", "ntfy.example.org/hunter2"),
        ("notifications.phone", "url", "hunter2.hooks.example.org/"),
    ],
)
def test_an_error_never_shows_a_secret_of_an_address(table, key, value):
    for line in MISTAKEN_LINES:
        found = mistakes(f"[{table}]\n{line.format(key=key, value=value)}\n")
        assert found
        assert "hunter2" not in str(found)


@pytest.mark.parametrize(
    "address",
    [
        "192.0.2.5/video?pwd=hunter2",
        "cam.example.org/0/admin:hunter2/main",
        "//192.0.2.5/0/admin:hunter2*/main",
        "192.0.2.5/0/admin:hunter2/main.stream",
        "me@example.org:hunter2@cam/a",
    ],
)
def test_an_address_with_a_secret_and_no_scheme_is_not_taken_for_a_file(address):
    with pytest.raises(UsageError, match="no scheme") as refusal:
        parse_source(address)
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize(
    "path",
    [
        "clips/Camera01FrontDoor/a.mp4?loop=1",
        "192.0.2.5/10:30:00/a.mp4",
        "user=a/b.mp4?fps=5",
        "data/VisDrone2019DETval/images/*",
        "frames/2024-06-12T10:30:00/door_*_left",
        "exports/FrontDoor20270106/a.mpegts",
    ],
)
def test_a_file_whose_path_resembles_a_secret_stays_a_file(path):
    assert parse_source(path).location == path.partition("?")[0]


def test_an_existing_path_is_no_address(tmp_path, monkeypatch):
    path = "exports/FrontDoor20270106/video"
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).touch()
    monkeypatch.chdir(tmp_path)
    assert parse_source(path).location == path


@pytest.mark.parametrize(
    ("table", "line"),
    [("web", 'listen = "127.0.0.1:8080/"'), ("notifications.phone", 'hours = "22:00/06:00"')],
)
def test_an_error_shows_a_stray_slash(table, line):
    text = f'notifications.phone.url = "json://127.0.0.1"\n{table}.{line}\n'
    assert line in str(mistakes(text))


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("password = hunter2", "password = ***"),
        ("Password: correct horse", "Password: ***"),
        ('api_key = "hunter2', "api_key = ***"),
        ('mqtt_password = "hun"ter2"', "mqtt_password = ***"),
        ("token = \u201chunter2\u201d", "token = ***"),
        ("login = { port = 1, secret = hunter2 }", "login = { port = 1, secret = ***"),
        ('login = { secret = "hunter2", port = 1 2 }', "login = { secret = ***, port = 1 2 }"),
        ("headers = { X-Api-Key = hunter2 }", "headers = { X-Api-Key = ***"),
        ("require_token = True", "require_token = True"),
        ('password "hunter2"', "password ***"),
        ("secret_key = aHVudGVyMg==", "secret_key = ***"),
        ("token aHVudGVyMg==", "token ***"),
        ('api key = "hunter2"', "api key = ***"),
        ("secret_access_key = a/b", "secret_access_key = ***"),
        ('token file="/run/token"', "token file=***"),
        ('secret access key = "hunter2"', "secret access key = ***"),
        ('password front-door = "hunter2"', "password front-door = ***"),
        ("secret room-2=[[0, 1], [1, 1]]", "secret room-2=[[0, 1], [1, 1]]"),
        ("secret room-2 = [[0, 1], [1, 1]]", "secret room-2 = [[0, 1], [1, 1]]"),
        ("token booth.fps=5", "token booth.fps=5"),
        ("token aHVdGVy= # the bot's", "token ***"),
        ("token aHV-dGVy= # a = b", "token ***"),
        ("title = Gate, secret garden", "title = Gate, secret garden"),
        ('classes = ["coin", "token" "card"]', 'classes = ["coin", "token" "card"]'),
        ('login = { password = "hunter2" port = 1 }', "login = { password = *** port = 1 }"),
        ("underpass = [[0, 1] [1, 1]]", "underpass = [[0, 1] [1, 1]]"),
        ("token_file = /run/token", "token_file = /run/token"),
    ],
)
def test_a_syntax_error_hides_only_the_value_of_a_secret(line, shown):
    (error,) = mistakes(f"[apps.door.params]\n{line}\n")
    assert error.endswith(f", in: {shown}")


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"name = '\xff'", "2: byte 0xff is not UTF-8"),
        (b"#" * (2 << 20), "larger than 1 MiB"),
        (None, "No such file or directory"),
    ],
)
def test_an_unreadable_file_is_reported(tmp_path, content, said):
    path = tmp_path / "node.toml"
    if content is not None:
        path.write_bytes(b"\n" + content)
    with pytest.raises(ConfigError) as raised:
        load_config(path)
    assert said in str(raised.value)
    assert str(path) in str(raised.value)


def test_a_byte_order_mark_and_windows_line_ends_are_accepted(tmp_path):
    path = tmp_path / "node.toml"
    path.write_bytes(b"\xef\xbb\xbf[node]\r\nname = 'a'\r\nthreads = 0\r\n")
    with pytest.raises(ConfigError, match=r"node\.toml:3: node\.threads = 0"):
        load_config(path)


def test_the_unused_data_port_is_accepted_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    config = parse_config('[cluster]\nbundle = "a.bundle"\ndata = "0.0.0.0:7441"\n')
    assert config.cluster is not None
    assert config.cluster.data == "0.0.0.0:7441"
    assert "[cluster] data is ignored" in caplog.text


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('[cluster]\nmin_jpeg_quality = "70"', "without quotes"),
        ("[cluster]\nmin_jpeg_quality = 70%", "without %"),
        ("[cluster]\rmin_jpeg_quality = 70", "LF or CRLF"),
        ("[places.shop]\nreset = 4:00", "put a time in quotes"),
        ("[places.shop]\nreset = off", "put a text in quotes"),
        ("[cameras.front door]", "without spaces"),
        ("[ places.shop floor ]", "put a name with spaces in quotes"),
        ("[cameras.door]\nsource = ./door.mp4", "put a path in quotes"),
        ("[cameras.door]\nsource = /dev/video0", "put a path in quotes"),
        ("[cameras door]", "as in [cameras.front_door]"),
        ("[apps.a.params]\npassword = ${PASSWORD}", "put a text in quotes"),
        ("[cameras.door]\nkeep = 7d", 'in quotes, as in "7d"'),
        ("[apps.a.params]\nline = 100,200,300,400", "a list has brackets"),
        ("[places.shop floor]", "name with spaces in quotes"),
        ('[places.shop]\ndoors = ["front"]', "{ camera = ..., line = ... }"),
        ('[places.shop]\ndoors = [{ camera: "front" }]', "= instead of :"),
        ("[places.shop]\ndoors = [\n{}\n{}\n]", "a comma may be missing"),
        ("[notifications.full]\nabove = 1,000", "a number has no comma"),
        ("[notifications.full]\nabove = 20 people", "the number alone"),
        ('[apps.a]\ncameras = ["door"\n[apps.b]', "unclosed array, in"),
        ('[notifications.full]\nabove = "20"', "1000000, without quotes"),
        ("[notifications.full]\nlimit = 20", "a limit is the key above"),
        ("[cluster]\noptional = True", "in lower case"),
        ('[cluster]\noptional = "true"', "true or false, without quotes"),
        ('[node]\nedits_from = "office"', "belongs in the table [cluster]"),
        ("[node]\nmin_jpeg_quality = 70", "belongs in the table [cluster]"),
        ('[apps.a]\nmodel = ["a", "b"]', "[apps.NAME.params]"),
        ("[apps.a.params]\nmodel = [a, b]", "brackets and quotes"),
        ('[cameras.a]\nfrozen = "5m"', "?edge.frozen=5m"),
        ('[cameras.a]\nedge.frozen = "5m"', "belongs in the camera's uri"),
        ('[cameras.a]\nuri = "rtsp://host/a&edge.frozen=off"', "misplaced"),
        ('[cameras.a]\nuri = "http://host/a?b=1?edge.frozen=off"', "misplaced"),
    ],
)
def test_a_mistyped_setting_gets_its_cause(text, cause):
    with pytest.raises(ConfigError) as error:
        parse_config(f"schema = 1\n{text}\n")
    assert cause in str(error.value)


@pytest.mark.parametrize("value", ["=5 min", "=5+min", " = 5m", "=300"])
def test_the_time_of_a_frozen_image_is_read_as_typed(value):
    assert parse_source(f"rtsp://host/fridge-edge-frozen?edge.frozen{value}").frozen == 300


def test_models_in_one_string_get_the_form_of_a_list():
    with pytest.raises(UsageError, match="a list with each name in quotes"):
        parse_requirements("yolox-s, yolox-nano")
