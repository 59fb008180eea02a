"""No command uploads keys, and a node does not pass on those that an earlier release uploaded."""

import hashlib
import io
import json
import os
import subprocess
import sys
import zipfile

import pytest

from edgesdk.cluster.pki.authority import Authority
from edgesdk.errors import PeerError, PortalError, ProgramError
from edgesdk.fleet.control.programs import ProgramSender
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.portal.programs import Programs
from edgesdk.runtime.programs import ProgramStore, pack_program, unpack_program
from tests.deployment.test_rollout import site  # noqa: F401

APP = """
import edgesdk as edge

@edge.operator(version=1)
def one(frame):
    return 1

@edge.app(deadline="30s")
def people(camera):
    return camera.apply(one)
"""


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


@pytest.fixture
def project(tmp_path):
    folder = Authority.create(tmp_path / "project", "site").folder
    write(folder, {"__main__.py": APP, "data/zones.json": "{}", "data/assignment.json": "{}"})
    return folder


def zip_of(files):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return hashlib.sha256(out.getvalue()).hexdigest(), out.getvalue()


@pytest.mark.slow
def test_a_folder_is_packed_without_its_secrets(project, tmp_path):
    write(tmp_path, {"outside/notes.txt": "private"})
    write(
        project,
        {
            "data/labels.txt": (project / "ca.key").read_text(),
            ".env": "PASSWORD=1",
            "data/.cache/file": "",
            ".git/config": "",
            "python/pyvenv.cfg": "",
            "var/web.token": "token",
            "past/.format-version": "1",
            "node.toml": '[cameras.door]\nuri = "rtsp://admin:secret@host/stream"',
            "__pycache__/x.pyc": "",
            "two\nlines": "",
        },
    )
    (project / "notes.txt").symlink_to(tmp_path / "outside" / "notes.txt")
    (project / "more").symlink_to(tmp_path / "outside")
    (project / "settings").symlink_to(".env")
    (project / "loop").symlink_to("loop")
    (project / "zones.json").symlink_to("data/zones.json")
    os.mkfifo(project / "pipe")

    packed = pack_program(f"{project}/__main__.py:people")

    uploaded = zipfile.ZipFile(io.BytesIO(packed.data)).namelist()
    assert uploaded == list(packed.files)
    assert uploaded == [
        *("__main__.py", "ca.pem", "cluster.json", "data/assignment.json", "data/zones.json"),
        *("revoked.pem", "zones.json"),
    ]
    assert {path: why for path, why in packed.left_out.items() if "lock" not in path} == {
        **dict.fromkeys(["ca.key", "operator.bundle", "data/labels.txt"], "contains a private key"),
        **dict.fromkeys([".env", "data/.cache/"], "hidden"),
        **dict.fromkeys(["var/", "past/"], "node state"),
        **dict.fromkeys(["notes.txt", "more/"], "a link that leads outside the folder"),
        ".git/": "version control",
        "python/": "a virtual environment",
        "node.toml": "contains camera passwords",
        "settings": "a link to .env (hidden)",
        "loop": "a broken link",
        "pipe": "not a regular file",
        "two\\nlines": "its name has a backslash or a control character, or is not UTF-8",
    }


@pytest.mark.slow
def test_state_beside_the_application_is_left_out(tmp_path):
    state = {"history-owner": "1", "assignment.json": "{}", "outbox/a.sqlite": ""}
    write(tmp_path, {"__main__.py": APP, "zones.json": "{}", **state})
    assert list(pack_program(f"{tmp_path}/__main__.py:people").files) == [
        "__main__.py",
        "zones.json",
    ]


@pytest.mark.parametrize("main", ["__main__.py", "people.py"])
@pytest.mark.parametrize("holder", ["main", "module"])
def test_a_key_in_the_code_is_refused(project, main, holder):
    key = f'KEY = """{(project / "ca.key").read_text()}"""\n'
    write(project, {main: APP + "import settings\n", "settings.py": ""})
    with (project / (main if holder == "main" else "settings.py")).open("a") as file:
        file.write(key)
    asked = []
    with pytest.raises(ProgramError, match=r"\.py is not uploaded: it contains a private key"):
        ProgramSender(lambda *call: asked.append(call)).send(
            ("node", 1), ManagedStream("people", "door", "", f"{project}/{main}:people", 1)
        )
    assert not asked


def test_manage_reports_the_files_that_it_omits(project):
    warnings = []
    streams = [ManagedStream("people", c, "", f"{project}/__main__.py:people", 1) for c in "ab"]
    ProgramSender(None, warnings.append).pack(streams)
    assert sum("ca.key is not uploaded: contains a private key" in w for w in warnings) == 1


def test_the_portal_refuses_a_script_with_a_key(project, monkeypatch):
    monkeypatch.setattr("edgesdk.fleet.portal.programs.check_sandbox", lambda: None)
    script = f'KEY = """{(project / "ca.key").read_text()}"""\n'
    with pytest.raises(PortalError, match="contains a private key"):
        Programs(project / "scripts").add_script("edges", script.encode())
    assert not (project / "scripts").exists()


@pytest.mark.slow
def test_a_dry_run_lists_the_files_without_a_cluster(project, tmp_path):
    def run(*flags):
        command = [sys.executable, "-m", "edgesdk", "deploy", "project/__main__.py:people", *flags]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    done = run("--dry-run")
    assert done.returncode == 0, done.stderr
    assert "upload     data/zones.json (2 B)" in done.stdout
    assert "leave out  ca.key: contains a private key" in done.stdout
    report = json.loads(run("--dry-run", "--json").stdout)
    assert (report["dry_run"], report["nodes"], report["files"]["data/zones.json"]) == (True, [], 2)
    assert run("--dry-run", "--rollback").returncode == 2


def test_a_node_refuses_a_program_with_a_key_and_keeps_none_of_it(project, tmp_path):
    digest, data = zip_of({"__main__.py": APP, "labels": (project / "ca.key").read_text()})
    with pytest.raises(ProgramError, match="'labels' in it holds a private key"):
        ProgramStore(tmp_path / "store").put({"sha256": digest, "size": len(data), "data": data})
    assert not list((tmp_path / "store").iterdir())


@pytest.mark.slow
def test_a_node_does_not_serve_a_stored_program_with_a_key(site, project):  # noqa: F811
    key = (project / "ca.key").read_text()
    digest, data = zip_of({"__main__.py": APP, "ca.key": key, ".env": "A=1", ".gitignore": ""})
    clean_digest, clean = zip_of({"__main__.py": APP, ".gitignore": ""})
    store = site.folder / "a" / "deployed"
    store.mkdir(parents=True)
    unpack_program(data, store / digest)
    (store / f".{digest}.zip").write_bytes(data)
    (store / digest / "ca.key").unlink()  # the zip still has it
    ProgramStore(store).add(clean_digest, clean)

    site.start("a")

    cluster = site.connect()
    with pytest.raises(PeerError, match="is not passed on"):
        cluster.request("a", "deploy.program", {"sha256": digest, "offset": 0}, 20)
    assert (
        cluster.request("a", "deploy.program", {"sha256": clean_digest, "offset": 0}, 20) == clean
    )
