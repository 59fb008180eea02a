"""``edgesdk init``: tests cameras, and writes a configuration file that watches them."""

from __future__ import annotations

import os
import shlex
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from typer import Argument, Option

from edgesdk.capture import parse_source
from edgesdk.cli.doctor import show_camera
from edgesdk.cli.options import Json, WebAddress
from edgesdk.config import parse_config
from edgesdk.errors import CaptureError, ConfigError, UsageError
from edgesdk.node.diagnostics.camera import CameraDoctorDocument, diagnose_camera
from edgesdk.node.host.first_config import NewCamera, first_config, new_camera
from edgesdk.support.files import write_atomically
from edgesdk.support.records import print_line
from edgesdk.support.redaction import redact_url

_WEB_PORTS = range(8080, 8100)


class FirstConfigDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk init --json``. *cameras* has each camera's test, or None."""

    schema: Literal[1] = 1
    command: Literal["init"] = "init"
    file: str
    web: str
    cameras: dict[str, CameraDoctorDocument | None]


def init(
    urls: Annotated[
        list[str] | None,
        Argument(metavar="[URL]...", help="Camera URLs, or NAME=URL. Default: ask for them."),
    ] = None,
    camera: Annotated[
        list[str] | None,
        Option("--camera", metavar="NAME=URL", help="A camera's name or title, and its URL."),
    ] = None,
    config: Annotated[
        Path, Option("--config", metavar="FILE", help="The file to write. It must not exist.")
    ] = Path("node.toml"),
    keep: Annotated[
        str, Option("--keep", metavar="DURATION", help="Retention period of the video.")
    ] = "7d",
    web: WebAddress = None,
    mqtt: Annotated[
        str | None,
        Option("--mqtt", metavar="URL", help="Home Assistant's broker: mqtt://USER:PASSWORD@HOST."),
    ] = None,
    images: Annotated[
        bool, Option("--images", help="With --mqtt: also publish each camera's latest event image.")
    ] = False,
    no_test: Annotated[
        bool, Option("--no-test", help="Do not connect to the cameras, as when they are offline.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Test cameras, and write a configuration that detects people, records and serves the web UI.

    It never overwrites a file. If a camera on the command line delivers no frames, it writes
    nothing and exits with code 5.

    \b
    Example:
      edgesdk init --camera door=rtsp://user:password@192.168.1.20/stream1
      edgesdk init
    """
    if os.path.lexists(config):
        raise _exists(config)
    if images and mqtt is None:
        raise UsageError("--images needs --mqtt with the address of Home Assistant's broker")
    listen = web or free_web_address()

    def compose(cameras: Sequence[NewCamera]) -> str:
        text = first_config(
            cameras, file=shlex.quote(config.name), web=listen, keep=keep, mqtt=mqtt, images=images
        )
        try:
            text.encode()
            parse_config(text, file="init")
        except UnicodeEncodeError:
            raise UsageError("an argument is not UTF-8; check the terminal's encoding") from None
        except ConfigError as error:  # without the line of a file that does not exist
            raise UsageError(str(error).splitlines()[0].partition(": ")[2]) from None
        return text

    compose([NewCamera("NAME", "", "synthetic:")])  # check the options before any question or test
    cameras: list[NewCamera] = []
    for text in (*(urls or ()), *(camera or ())):
        cameras.append(_read_camera(text, cameras, config))
        compose(cameras[-1:])
    tests = {new.name: None if no_test else _test(new, quiet=as_json) for new in cameras}
    if failed := [f"{name} ({_cause(t)})" for name, t in tests.items() if t and not t.ready]:
        raise CaptureError(
            f"no frames from {', '.join(failed)}, so {config} was not written; correct the URL, or "
            "add --no-test if the camera is offline"
        )

    is_asking = not cameras
    while is_asking and (answer := _ask(is_first=not cameras)):
        try:
            new = _read_camera(answer, cameras, config)
            compose([new])
            test = None if no_test else _test(new, quiet=as_json)
            if test is not None and not test.ready:
                raise CaptureError(f"no frames ({_cause(test)})")
        except (UsageError, CaptureError) as error:  # noqa: PERF203
            print(f"Not added: {error}", file=sys.stderr)
        else:
            cameras.append(new)
            tests[new.name] = test
    if not cameras:
        raise UsageError("no camera was added; give a URL, such as rtsp://user:password@host/path")

    _write(config, compose(cameras))
    if as_json:
        print_line(FirstConfigDocument(file=str(config), web=f"http://{listen}", cameras=tests))
        return
    print(f"Wrote {config} for {', '.join(tests)}. Start the node:")
    print(f"  edgesdk agent --config {shlex.quote(str(config))}")
    print(f"Then open http://{listen} for the live view and events.")


def _ask(*, is_first: bool) -> str:
    question = "Camera URL, or NAME=URL" if is_first else "Another camera, or Enter to finish"
    print(f"{question}: ", end="", file=sys.stderr, flush=True)
    line = b"" if sys.stdin is None else sys.stdin.buffer.readline(16 << 10)
    if not line or not sys.stdin.isatty():
        print(file=sys.stderr)
    return os.fsdecode(line).strip()


def _read_camera(text: str, others: Sequence[NewCamera], config: Path) -> NewCamera:
    """Raises UsageError for a name that is taken, or an invalid source."""
    camera = new_camera(text, [other.name for other in others])
    source = parse_source(camera.uri)
    is_relative = camera.uri.startswith(source.location) and os.path.exists(source.location)
    if is_relative and config.absolute().parent != Path.cwd():  # the file's folder is its base
        return camera._replace(uri=os.path.join(os.getcwd(), camera.uri))
    return camera


def _test(camera: NewCamera, *, quiet: bool) -> CameraDoctorDocument:
    print(f"Testing {camera.name}: {redact_url(camera.uri)}", file=sys.stderr, flush=True)
    test = diagnose_camera(camera.uri)
    if not quiet:
        show_camera(test)
    return test


def _cause(test: CameraDoctorDocument) -> str:
    return next((step.detail for step in test.steps if step.state == "broken"), "no frame arrived")


def free_web_address() -> str:
    """Returns the first loopback address of the usual ones that no other program uses."""
    for port in _WEB_PORTS:
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:  # noqa: PERF203
            continue
        else:
            return f"127.0.0.1:{port}"
    return f"127.0.0.1:{_WEB_PORTS[0]}"


def _write(file: Path, text: str) -> None:
    try:
        # Only its owner can read it, because it holds the cameras' passwords.
        write_atomically(file, text.encode(), mode=0o600, durable=True, replace=False)
    except OSError as error:
        if os.path.lexists(file):
            raise _exists(file) from None
        raise UsageError(f"{file}: {error.strerror}; choose another with --config") from None


def _exists(file: Path) -> UsageError:
    return UsageError(f"{file} already exists; edit it, or name a new file with --config")
