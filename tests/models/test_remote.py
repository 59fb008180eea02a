"""Models from URLs, mirrors and a mock of the Hugging Face Hub, all on loopback."""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Callable, Iterator
from email.utils import formatdate
from pathlib import Path

import pytest

from edgesdk.cluster.models.stream import _card_without_addresses
from edgesdk.errors import (
    Cancelled,
    CardError,
    DigestMismatch,
    ModelError,
    ModelNotFound,
    NetworkUnavailable,
)
from edgesdk.models import ModelCard, ModelRegistry, load_card, remote
from edgesdk.models.drafting import importing
from tests.conftest import colours_model
from tests.models.file_server import FileServer, file_server

Run = Callable[..., tuple[int, str, str]]
DATA = bytes(range(256)) * 400
COMMIT = "a" * 40
CARD = """
schema = 1
name = "remote"
task = "raw"
quality_source = "nobody"
[[variants]]
file = "{file}"
backend = "openvino"
sha256 = "{sha256}"
source = "{source}"
[[inputs]]
shape = [1, 8, 8, 3]
"""


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[FileServer]:
    monkeypatch.setattr(remote, "_RETRY_DELAYS_S", (0.0,) * 4)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with file_server() as found:
        monkeypatch.delenv(remote.MIRROR_VARIABLE)
        monkeypatch.setenv("HF_ENDPOINT", found.url)
        found.files["/m.onnx"] = DATA
        yield found


def card_for(folder: Path, source: str, file: str = "m.onnx", data: bytes = DATA) -> ModelCard:
    path = folder / "remote" / "card.toml"
    path.parent.mkdir(exist_ok=True)
    path.write_text(CARD.format(file=file, sha256=hashlib.sha256(data).hexdigest(), source=source))
    return load_card(path)


def pull(card: ModelCard) -> bytes:
    ModelRegistry(card.directory.parent / "cache").pull([card])
    return card.file_of(card.variants[0]).read_bytes()


def test_a_download_follows_redirects_reports_progress_and_happens_once(
    server: FileServer, tmp_path: Path
) -> None:
    server.files["/release"] = "/m.onnx"
    card, seen = card_for(tmp_path, f"{server.url}/release"), []
    ModelRegistry(tmp_path / "cache").pull([card], lambda *told: seen.append(told[1:]))
    assert seen[-1] == (len(DATA), len(DATA))
    assert pull(card) == DATA
    assert len(server.requests) == 2


@pytest.mark.slow
@pytest.mark.parametrize("ranges", [True, False])
def test_a_broken_download_resumes_in_the_same_run_and_in_the_next(
    server: FileServer, tmp_path: Path, ranges: bool
) -> None:
    server.ranges, server.cut = ranges, [1000, *[0] * 5]
    card = card_for(tmp_path, f"{server.url}/m.onnx")
    with pytest.raises(NetworkUnavailable, match="cannot download"):
        pull(card)
    assert not card.is_present(card.variants[0])
    assert pull(card) == DATA
    assert [wanted for _, wanted, _ in server.requests][:2] == [None, "bytes=1000-"]
    assert server.requests[-1][1] == ("bytes=1000-" if ranges else None)


@pytest.mark.slow
@pytest.mark.parametrize("status", [0, 408, 429, 500, 502, 503, 504])
def test_a_transient_failure_is_retried(server, tmp_path, status):
    server.failures = [(status, {"Retry-After": "soon"})] * 4
    assert pull(card_for(tmp_path, f"{server.url}/m.onnx")) == DATA
    server.failures = [(status, {})] * 4
    assert remote.read_document(f"{server.url}/m.onnx", len(DATA)) == DATA


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "error", "requests"),
    [(503, NetworkUnavailable, 5), (501, NetworkUnavailable, 1), (403, ModelNotFound, 1)],
)
def test_retries_end(server, tmp_path, status, error, requests):
    server.failures = [(status, {})] * 10
    with pytest.raises(error, match=f"HTTP status {status}"):
        pull(card_for(tmp_path, f"{server.url}/m.onnx"))
    assert len(server.requests) == requests


@pytest.mark.slow
@pytest.mark.parametrize("as_date", [False, True])
def test_a_retry_waits_for_retry_after(server, tmp_path, as_date):
    due = int(time.time()) + 2
    server.failures = [(429, {"Retry-After": formatdate(due, usegmt=True) if as_date else "2"})]
    assert pull(card_for(tmp_path, f"{server.url}/m.onnx")) == DATA
    assert time.time() >= due


@pytest.mark.slow
def test_a_retry_waits_for_the_rate_limit_of_the_hub(server, tmp_path):
    due = time.time() + 2
    server.failures = [(429, {"RateLimit": '"resolvers";r=0;t=2'})]
    assert pull(card_for(tmp_path, f"{server.url}/m.onnx")) == DATA
    assert time.time() >= due


@pytest.mark.parametrize(
    "header", ['"api";r=7;t=3000', '"api";r=0', "t=3000", '"api";r=0;t=soon', ";;,"]
)
def test_a_rate_limit_without_an_exhausted_quota_does_not_delay_the_retry(server, tmp_path, header):
    server.failures = [(503, {"RateLimit": header})]
    assert pull(card_for(tmp_path, f"{server.url}/m.onnx")) == DATA


def test_the_longest_window_of_the_hub_is_awaited_with_a_warning(server, tmp_path, caplog):
    def cancel(*progress):
        if caplog.text:
            raise Cancelled("stopped")

    server.failures = [(429, {"RateLimit": '"api";r=0;t=300'})]
    with pytest.raises(Cancelled):
        remote.transfer(f"{server.url}/m.onnx", tmp_path / "partial", cancel)
    assert "try again in 301 s" in caplog.text


@pytest.mark.parametrize(
    "headers",
    [{"Retry-After": "3600"}, {"RateLimit": '"day";r=9;t=80000, "hour"; t=3599; r=0'}],
)
def test_a_long_delay_is_reported_instead_of_awaited(server, tmp_path, headers):
    server.failures = [(503, headers)]
    with pytest.raises(NetworkUnavailable, match="try again in 3600 s"):
        pull(card_for(tmp_path, f"{server.url}/m.onnx"))
    assert len(server.requests) == 1


def test_the_wait_for_a_retry_can_be_cancelled(server, tmp_path):
    def cancel(*progress):
        if server.requests:
            raise Cancelled("stopped")

    server.failures = [(503, {"Retry-After": "80"})]
    with pytest.raises(Cancelled):
        remote.transfer(f"{server.url}/m.onnx", tmp_path / "partial", cancel)


@pytest.mark.slow
def test_other_bytes_are_never_published_and_do_not_spoil_the_next_attempt(
    server: FileServer, tmp_path: Path
) -> None:
    card = card_for(tmp_path, f"{server.url}/m.onnx")
    server.files["/m.onnx"] = b"<html>log in</html>" * 100
    with pytest.raises(DigestMismatch):
        pull(card)
    assert not card.is_present(card.variants[0])
    server.cut = [10, *[0] * 5]
    with pytest.raises(NetworkUnavailable):
        pull(card)
    server.files["/m.onnx"] = DATA
    assert pull(card) == DATA


@pytest.mark.slow
def test_a_download_is_bounded_and_keeps_https(
    server: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ALL_PROXY", server.url)  # no request can leave this machine
    server.files[f"{server.url}/away"] = "http://models.invalid/m.onnx"
    with pytest.raises(ModelNotFound, match="without HTTPS"):
        pull(card_for(tmp_path, f"{server.url}/away"))
    with pytest.raises(CardError, match="source"):
        card_for(tmp_path, "http://models.invalid/m.onnx")
    server.files[f"{server.url}/m.onnx"] = DATA
    monkeypatch.setattr(remote, "MAX_FILE_BYTES", 100)
    with pytest.raises(ModelError, match="larger than"):
        pull(card_for(tmp_path, f"{server.url}/m.onnx"))


@pytest.mark.slow
def test_an_ir_comes_with_its_weights(server: FileServer, tmp_path: Path) -> None:
    server.files |= {"/n.xml": b"<net/>", "/n.bin": DATA}
    card = card_for(tmp_path, f"{server.url}/n.xml", "n.xml", b"<net/>" + DATA)
    assert pull(card) == b"<net/>"
    card.check_file(card.variants[0])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["m.onnx", "remote/m.onnx"])
@pytest.mark.parametrize("kind", ["folder", "url"])
def test_a_mirror_replaces_the_publisher(
    server: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, name: str
) -> None:
    folder = tmp_path / "mirror"
    mirror = str(folder) if kind == "folder" else f"{server.url}/mirror/"
    monkeypatch.setenv(remote.MIRROR_VARIABLE, mirror)
    card = card_for(tmp_path, f"{server.url}/m.onnx")
    with pytest.raises(ModelNotFound, match=r"EDGESDK_MODEL_MIRROR lacks m\.onnx"):
        pull(card)
    (folder / name).parent.mkdir(parents=True)
    (folder / name).write_bytes(DATA)
    server.files[f"/mirror/{name}"] = DATA
    assert pull(card) == DATA
    assert all(path.startswith("/mirror/") for path, _, _ in server.requests)


@pytest.mark.slow
def test_the_hub_token_goes_to_the_hub_alone(
    server: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "secret")
    with file_server() as storage:
        storage.files["/blob"] = DATA
        server.files["/me/net/resolve/v1/onnx/m.onnx"] = f"{storage.url}/blob"
        assert pull(card_for(tmp_path, "hf://me/net@v1/onnx/m.onnx")) == DATA
    assert (server.requests[0][2], storage.requests[0][2]) == ("Bearer secret", None)


def test_peers_receive_a_card_without_the_addresses_of_its_files(
    tmp_path: Path,
) -> None:
    for card in (entry.card for entry in ModelRegistry(tmp_path).list() if entry.card):
        form, text = _card_without_addresses(card)
        (tmp_path / f"card.{form}").write_bytes(text)
        sent = load_card(tmp_path / f"card.{form}")
        assert sent.digest == card.digest
        assert not any(isinstance(variant.source, str) for variant in sent.variants)


def added(in_process: Run, address: str) -> ModelCard:
    code, out, errors = in_process("models", "add", address, "--json")
    assert code == 0, errors
    return ModelRegistry().resolve(json.loads(out)["model"]["name"])


@pytest.mark.slow
def test_add_pins_a_url_and_can_pull_it_again(server: FileServer, in_process: Run) -> None:
    server.files["/colours.onnx"] = server.files["/colours.onnx?key=secret"] = colours_model()
    url = f"{server.url}/colours.onnx"
    assert "secret" not in added(in_process, f"{url}?key=secret").path.read_text()
    ModelRegistry().resolve("colours").path.unlink()
    card = added(in_process, url)
    assert card.variants[0].source == url
    card.file_of(card.variants[0]).unlink()
    assert in_process("models", "pull", "colours")[0] == 0
    card.check_file(card.variants[0])
    code, _, errors = in_process("models", "add", f"{url}#sha256={'0' * 64}")
    assert (code, "has sha256" in errors) == (3, True)
    card.check_file(card.variants[0])


@pytest.mark.slow
def test_add_pins_the_commit_of_a_hub_model(
    server: FileServer, in_process: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish(*files: str) -> None:
        siblings = [{"rfilename": file} for file in files]
        listing = {"sha": COMMIT, "siblings": siblings, "pipeline_tag": "image-classification"}
        server.files["/api/models/me/net/revision/main"] = json.dumps(listing).encode()

    files = f"/me/net/resolve/{COMMIT}"
    server.files[f"{files}/onnx/model.onnx"] = colours_model()
    server.files[f"{files}/config.json"] = b'{"id2label": {"0": "r", "1": "g", "2": "b"}}'
    publish("config.json", "onnx/model.onnx", "onnx/model_fp16.onnx")
    card = added(in_process, "hf://me/net")
    assert (card.name, card.classes) == ("net", ("r", "g", "b"))
    assert card.variants[0].source == f"hf://me/net@{COMMIT}/onnx/model.onnx"
    publish("a.onnx", "b.onnx")
    assert "name one" in in_process("models", "add", "hf://me/net")[2]
    assert "has no file 'c.onnx'" in in_process("models", "add", "hf://me/net/c.onnx")[2]
    publish("config.json", "model.safetensors")
    monkeypatch.setattr(importing, "find_spec", lambda name: None)
    assert "'.[export]'" in in_process("models", "add", "hf://me/net")[2]


@pytest.mark.parametrize(
    "address", ["hf://me", "hf://me/net/../x.onnx", "ftp://127.0.0.1/m.onnx", "https://", "{url}/a"]
)
def test_add_refuses_a_malformed_address(server: FileServer, in_process: Run, address: str) -> None:
    assert in_process("models", "add", address.format(url=server.url))[0] == 2
    assert not server.requests


@pytest.mark.slow
def test_add_leaves_a_read_only_folder_unchanged(
    tmp_path: Path, in_process: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, access = tmp_path / "shared", os.access
    folder.mkdir()
    (folder / "colours.onnx").write_bytes(colours_model())
    # Permissions do not bind root, as whom the tests may run.
    monkeypatch.setattr(os, "access", lambda p, mode, **o: p != folder and access(p, mode, **o))
    for _ in range(2):
        card = added(in_process, str(folder / "colours.onnx"))
    card.check_file(card.variants[0])
    assert [file.name for file in folder.iterdir()] == ["colours.onnx"]


@pytest.mark.parametrize("status", [0, 403, 503])
def test_an_error_names_the_host_of_a_redirect_without_its_signature(server, tmp_path, status):
    with file_server() as storage:
        storage.failures = [(status, {})] * 5
        target = f"http://localhost:{storage.server_port}/blob?Signature=secret"
        server.files["/me/net/resolve/v1/m.onnx"] = target
        with pytest.raises((ModelNotFound, NetworkUnavailable), match="from localhost") as raised:
            pull(card_for(tmp_path, "hf://me/net@v1/m.onnx"))
    assert "secret" not in str(raised.value)
    assert "HF_TOKEN" not in str(raised.value)
