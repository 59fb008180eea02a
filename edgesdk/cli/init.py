"""``edgesdk init``: tests cameras, and writes a configuration file that watches them."""

from __future__ import annotations

import os
import shlex
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from typer import Argument, Option

from edgesdk.cli.init_cameras import CameraCollector
from edgesdk.cli.options import Json, WebAddress
from edgesdk.config import parse_config
from edgesdk.errors import CaptureError, ConfigError, EdgeError, UsageError
from edgesdk.inference.attached import attached_accelerators
from edgesdk.node.diagnostics.camera import CameraDoctorDocument
from edgesdk.node.diagnostics.gpu import working_gpu
from edgesdk.node.diagnostics.stream_search import LoginRejected
from edgesdk.node.host.first_config import NewCamera, first_config
from edgesdk.node.host.own_cameras import own_cameras
from edgesdk.support.files import write_atomically
from edgesdk.support.model_references import DEFAULT_REQUIREMENT, GPU_MODELS
from edgesdk.support.records import print_line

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
        Argument(metavar="[URL]...", help="Cameras, as for --camera. Default: ask for them."),
    ] = None,
    camera: Annotated[
        list[str] | None,
        Option(
            "--camera",
            metavar="NAME=URL",
            help="A camera's name or title, and its address or the URL of its stream. Repeatable.",
        ),
    ] = None,
    discover: Annotated[
        bool,
        Option("--discover", help="List the local network's ONVIF cameras, and ask which to add."),
    ] = False,
    user: Annotated[
        str | None, Option("--user", metavar="NAME", help="The cameras' user name. Default: ask.")
    ] = None,
    password: Annotated[
        str | None,
        Option(
            "--password",
            metavar="TEXT",
            envvar="EDGESDK_CAMERA_PASSWORD",
            help="The cameras' password. Other local users can see it here. Default: ask.",
        ),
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

    Given only a camera's address, it finds the main stream and the sub-stream. For a recorder,
    append the channels: #2, #1,3-5 or #all. It never overwrites a file. If a camera on the command
    line delivers no frames, it writes nothing and exits with code 5. Without a camera, it lists
    those of this machine (USB, CSI and rings) and asks which to add.

    \b
    Example:
      edgesdk init --camera "Front door=192.168.1.20"
      edgesdk init --camera door=rtsp://user:password@192.168.1.20/stream1
      edgesdk init --camera "Door=192.168.1.30#1" --camera "Yard=192.168.1.30#3"
      edgesdk init --discover
    """
    if os.path.lexists(config):
        raise _exists(config)
    if images and mqtt is None:
        raise UsageError("--images needs --mqtt with the address of Home Assistant's broker")
    if discover and no_test:
        raise UsageError("--discover connects to the cameras; leave --no-test out")
    listen = web or free_web_address()

    def compose(
        cameras: Sequence[NewCamera],
        model: Sequence[str] = (),
        onvif_ids: Mapping[str, str] | None = None,
    ) -> str:
        text = first_config(
            cameras,
            file=shlex.quote(config.name),
            web=listen,
            keep=keep,
            mqtt=mqtt,
            images=images,
            model=model,
            onvif_ids=onvif_ids,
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
    cameras = CameraCollector(
        config,
        lambda camera: compose([camera]),
        user=user,
        password=password,
        connects=not no_test,
        is_quiet=as_json,
    )
    arguments = [*(urls or ()), *(camera or ())]
    _add_arguments(cameras, arguments, config)
    if discover:
        cameras.discover()
    own = own_cameras() if discover or not arguments else []
    if own or not cameras.cameras:
        cameras.ask_for_cameras(own)
    if not cameras.cameras:
        raise UsageError("no camera was added; give its address, such as Door=192.168.1.20")

    gpu = working_gpu()
    models = _gpu_models() if gpu else ()
    _write(config, compose(cameras.cameras, models, cameras.find_onvif_ids()))
    _warn_of_idle_accelerators()
    if as_json:
        web_url = f"http://{listen}"
        print_line(FirstConfigDocument(file=str(config), web=web_url, cameras=cameras.tests))
        return
    if models:
        print(
            f"This machine has a GPU ({gpu}), so the cameras use {GPU_MODELS[0]} when it has time."
        )
    if addresses := cameras.lan_addresses():
        print(
            "A camera needs a fixed address. Unless it has one, reserve it in your router's DHCP "
            f"settings: {', '.join(addresses)}"
        )
    print(f"Wrote {config} for {', '.join(cameras.tests)}. Start the node:")
    print(f"  edgesdk agent --config {shlex.quote(str(config))}")
    print(f"Then open http://{listen} for the live view and events.")


def _add_arguments(cameras: CameraCollector, arguments: Sequence[str], config: Path) -> None:
    """Tries every camera, so that one run reports all that fail. Raises EdgeError."""
    cameras.check_arguments(arguments)
    failures = []
    for text in arguments:
        try:
            cameras.add(text)
        except CaptureError as error:  # noqa: PERF203
            failures.append(error)
    if not failures:
        return

    message = f"{'; '.join(map(str, failures))}. {config} was not written"
    if not all(isinstance(failure, LoginRejected) for failure in failures):
        message += "; for a camera that is offline, give its URL and add --no-test"
    raise CaptureError(message)


def _gpu_models() -> Sequence[str]:
    """Returns the list for a machine with a GPU. It ends with the model used without one."""
    from edgesdk.models import ModelRegistry

    best_model, _ = GPU_MODELS
    with suppress(EdgeError):  # the node reports a damaged cache when it starts
        card = ModelRegistry(announces=False).resolve(DEFAULT_REQUIREMENT)
        if card.keypoints:
            return ()  # no plain detector can replace a pose model
        if card.name == best_model:
            return GPU_MODELS  # the requirement would leave no cheaper model
    return best_model, DEFAULT_REQUIREMENT


def _warn_of_idle_accelerators() -> None:
    if not (accelerators := attached_accelerators()):
        return
    from edgesdk.models import ModelRegistry
    from edgesdk.node.diagnostics.idle_accelerators import accelerator_warnings

    registry = ModelRegistry(announces=False)
    with suppress(EdgeError):  # the node reports a damaged cache when it starts
        cards = [registry.resolve(DEFAULT_REQUIREMENT)]
        for warning in accelerator_warnings(accelerators, cards, registry):
            print(f"warning: {warning}", file=sys.stderr)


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
