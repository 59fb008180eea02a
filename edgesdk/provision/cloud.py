"""Launches instances on EC2 and other clouds through apache-libcloud.

The cloud-init user data installs edgesdk and starts an agent with a node bundle. Anyone who can
read the user data can impersonate that node, but no other. edgesdk is installed from a wheel pinned
by SHA-256, never by name: this project does not own the name on the public package registry, and
its owner could otherwise run code with access to the node's key.
"""

from __future__ import annotations

import inspect
import json
import math
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import tomlkit

from edgesdk.cluster.pki_authority import Authority
from edgesdk.errors import ProviderError
from edgesdk.provision.provider import Host, LaunchBackoff

_PORT = 7440
_LISTED_WITHIN_S = 120.0  # a cloud may list a new instance with a delay
_EXTRAS = "cluster,openvino,onnx"
_WHEEL = re.compile(
    r"(?P<url>https?://[A-Za-z0-9.:@_~%/?&=+\[\]-]+/(?P<file>edgesdk-[A-Za-z0-9._+-]+\.whl))"
    r"#sha256=(?P<sha256>[0-9a-f]{64})"
)


@dataclass(frozen=True, slots=True)
class Wheel:
    """Describes the built package that machines install: its URL, its name, its SHA-256."""

    url: str
    file: str
    sha256: str

    @classmethod
    def parse(cls, text: str) -> Wheel:
        """Reads ``https://HOST/edgesdk-VERSION-TAGS.whl#sha256=HEX``. Raises ProviderError."""
        found = _WHEEL.fullmatch(text)
        if found is None:
            raise ProviderError(
                f"cloud: wheel {text!r}: expected "
                "https://HOST/edgesdk-VERSION-TAGS.whl#sha256=HEX; build it from source with "
                "`pip wheel --no-deps .` and get HEX from `sha256sum`"
            )
        return cls(**found.groupdict())


class CloudMachines:
    """Launches instances through a libcloud *driver*.

    Instance names start with ``edgesdk-`` and an identifier of *authority*'s cluster. Other
    instances are never touched.

    kinds: the cloud's instance size (id or name) for each machine type.
    image: the image id.
    authority: issues each machine's bundle.
    off_after_s: each instance powers off this long after its start, even if the manager has died.
    seeds: the nodes that it dials.
    answers: returns whether an agent is running at an address.
    """

    name = "cloud"
    spends = True
    owns = True

    def __init__(
        self,
        driver: Any,
        *,
        kinds: Mapping[str, str],
        image: str,
        authority: Authority,
        wheel: Wheel,
        folder: Path,
        seeds: tuple[str, ...] = (),
        off_after_s: float | None = None,
        answers: Callable[[tuple[str, int]], bool] = lambda address: True,
    ) -> None:
        self._driver = driver
        self._kinds = dict(kinds)
        self._authority = authority
        self._prefix = f"edgesdk-{authority.registry.fingerprint[:8]}-"
        self._wheel = wheel
        self._folder = folder
        self._seeds = seeds
        self._off_after_s = off_after_s
        self._answers = answers
        self._sizes = self._by_name("sizes", driver.list_sizes)
        self._image = self._pick("image", image, self._by_name("images", driver.list_images))
        for size in kinds.values():
            self._pick("size", size, self._sizes)
        self._started: dict[str, tuple[str, float]] = {}  # kind, and when it was asked for
        # By the cloud's id, for clouds that name machines themselves.
        self._names: dict[str, str] = {}
        self._seen: set[str] = set()
        self._ready: set[str] = set()
        self._failed: set[str] = set()  # before they were ready
        self._next = 1
        self._backoff = LaunchBackoff()
        self._why = ""  # the last that was asked for was not to be had

    def hosts(self) -> Mapping[str, Host]:
        hosts = {}
        for node in self._call("list_nodes", self._driver.list_nodes):
            name = self._name(node)
            if not name.startswith(self._prefix):
                continue
            kind, _, _ = name.removeprefix(self._prefix).rpartition("-")
            if kind not in self._kinds:
                continue
            hosts[name] = self._host(node, name, kind)
        self._seen |= hosts.keys()
        for name, (kind, _) in self._started.items():
            if name in hosts:
                continue
            if self._may_be_listed_yet(name):
                hosts[name] = Host(name, kind, "booting", None)
            else:
                hosts[name] = Host(
                    name, kind, "gone", None, "the cloud no longer lists the instance"
                )
        for name, host in hosts.items():
            if host.state == "gone" and name in self._started.keys() - self._ready - self._failed:
                self._failed.add(name)
                self._backoff.failed(host.kind)  # it ended as it began, and so may the next
                self._why = f"cloud: {name}: {host.reason}"
        return hosts

    def _may_be_listed_yet(self, name: str) -> bool:
        _, asked = self._started.get(name, ("", float("-inf")))
        return name not in self._seen and time.monotonic() - asked < _LISTED_WITHIN_S

    def _name(self, node: Any) -> str:
        return self._names.get(str(node.id), str(node.name))

    def start(self, kind: str) -> str:
        if kind not in self._kinds:
            raise ProviderError(f"cloud: no instance size is configured for machine type {kind}")
        if self._backoff.waits(kind):
            raise ProviderError(f"{self._why}: retrying later")
        taken = {self._name(node) for node in self._call("list_nodes", self._driver.list_nodes)}
        while (name := f"{self._prefix}{kind}-{self._next}") in taken or self._elsewhere(name):
            self._next += 1
        node_id = _node_id(name)
        bundle = self._folder / f"{node_id}.bundle"
        if not bundle.exists():
            try:
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                raise ProviderError(f"cloud: {self._folder}: {error.strerror}") from None
            self._authority.add(node_id, out=bundle)
        options = {}
        if (word := _word_for_user_data(self._driver)) is not None:
            options[word] = cloud_init(
                bundle.read_text(), self._wheel, self._seeds, self._off_after_s
            )
        try:
            node = self._call(
                "create_node",
                lambda: self._driver.create_node(
                    name=name, size=self._sizes[self._kinds[kind]], image=self._image, **options
                ),
            )
        except ProviderError as error:
            self._backoff.failed(kind)
            self._why = str(error)
            raise
        self._next += 1  # after a failure, the retry uses the same name and bundle
        self._started[name] = kind, time.monotonic()
        self._names[str(node.id)] = name
        return name

    def _elsewhere(self, name: str) -> bool:
        """Returns whether a member has this name whose bundle is not here, because another manager
        made it."""
        node_id = _node_id(name)
        entries = self._authority.registry.members.get(node_id, [])
        present = any(entry.removed is None for entry in entries)
        return present and not (self._folder / f"{node_id}.bundle").exists()

    def stop(self, machine: str) -> None:
        found = [
            node
            for node in self._call("list_nodes", self._driver.list_nodes)
            if self._name(node) == machine
        ]
        for node in found:
            self._call("destroy_node", partial(self._driver.destroy_node, node))
        if not found and self._may_be_listed_yet(machine):
            raise ProviderError(f"cloud: {machine} is not listed yet and cannot be terminated")
        self._started.pop(machine, None)

    def close(self, within_s: float = 0.0) -> None:
        """Does nothing: the instances keep running."""

    def _host(self, node: Any, name: str, kind: str) -> Host:
        state = str(node.state).lower()
        if state in ("terminated", "stopped", "error"):
            return Host(name, kind, "gone", None, f"the instance state is {state}")
        addresses = [*node.public_ips, *node.private_ips]
        address = (str(addresses[0]), _PORT) if addresses else None
        runs = name not in self._ready and address is not None and state == "running"
        if runs and address is not None and self._answers(address):
            self._ready.add(name)
            self._backoff.succeeded(kind)
        ready = name in self._ready
        return Host(name, kind, "ready" if ready else "booting", address)

    def _by_name(self, what: str, listed: Callable[[], Any]) -> dict[str, Any]:
        found = {}
        for one in self._call(what, listed):
            found[str(one.name)] = one
            found[str(one.id)] = one
        return found

    def _pick(self, what: str, wanted: str, known: Mapping[str, Any]) -> Any:
        if wanted not in known:
            names = ", ".join(sorted(known)[:12])
            raise ProviderError(f"cloud: no {what} {wanted!r}; available: {names}")
        return known[wanted]

    def _call(self, what: str, function: Callable[[], Any]) -> Any:
        # Drivers raise whatever their cloud's API and the network give them.
        try:
            return function()
        except Exception as error:
            raise ProviderError(f"cloud: {what}: {error}") from error


def _node_id(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9_-]", "-", name)


def _word_for_user_data(driver: Any) -> str | None:
    """Returns the name of *driver*'s argument for a new machine's user data; None for libcloud's
    dummy driver, whose machines run nothing. Raises ProviderError if it accepts none: the machine
    could not become a node."""
    words = inspect.signature(driver.create_node).parameters
    for word in ("ex_userdata", "ex_user_data"):
        if word in words:
            return word
    if any(p.kind is inspect.Parameter.VAR_KEYWORD for p in words.values()):
        return "ex_userdata"
    if driver.type == "dummy":
        return None
    raise ProviderError(
        f"cloud: driver {driver.name} accepts no user data, which edgesdk needs "
        f"to set up a node; use another provider"
    )


def cloud_init(
    bundle: str, wheel: Wheel, seeds: tuple[str, ...], off_after_s: float | None = None
) -> str:
    """Returns the user data that make a machine a node: edgesdk in a venv, the bundle, a unit.

    JSON is YAML, so the document needs no YAML library and no escaping of the bundle.
    """
    node = {"state": "/var/lib/edgesdk", "cache": "/var/cache/edgesdk", "programs": True}
    cluster = {
        "bundle": "/etc/edgesdk/node.bundle",
        "listen": f"0.0.0.0:{_PORT}",
        "seeds": list(seeds),
        "discovery": False,
    }
    config = tomlkit.dumps({"schema": 1, "node": node, "cluster": cluster})
    unit = (
        "[Unit]\nAfter=network-online.target\nWants=network-online.target\n"
        "[Service]\nType=notify\nExecStart=/opt/edgesdk/bin/edgesdk agent "
        "--config /etc/edgesdk/node.toml\nExecReload=kill -HUP $MAINPID\nRestart=always\n"
        "StateDirectory=edgesdk\nCacheDirectory=edgesdk\n[Install]\nWantedBy=multi-user.target\n"
    )
    document = {
        "package_update": True,
        "packages": ["bubblewrap"],  # without it scripts do not run
        "write_files": [
            {"path": "/etc/edgesdk/node.bundle", "permissions": "0600", "content": bundle},
            {"path": "/etc/edgesdk/node.toml", "permissions": "0600", "content": config},
            {"path": "/etc/systemd/system/edgesdk-agent.service", "content": unit},
        ],
        "runcmd": [
            *([["shutdown", "-P", f"+{math.ceil(off_after_s / 60)}"]] if off_after_s else []),
            ["sh", "-c", install_script(wheel, "/opt/edgesdk")],
            ["systemctl", "enable", "--now", "edgesdk-agent"],
        ],
    }
    return "#cloud-config\n" + json.dumps(document, indent=1) + "\n"


def install_script(wheel: Wheel, folder: str) -> str:
    """Returns shell commands that install *wheel* in a new virtual environment at *folder*.

    The commands fail before running any of the wheel's code if its SHA-256 differs. Dependencies
    are pinned by the wheel's own constraints. Debian and Ubuntu images lack ``venv``, so it is
    installed from their packages.
    """
    return f"""set -e
python3 -m venv {folder} || {{
  apt-get update
  apt-get install -y python3-venv
  python3 -m venv {folder}
}}
cd {folder}
bin/pip download --no-deps --dest . '{wheel.url}#sha256={wheel.sha256}'
bin/python -m zipfile -e {wheel.file} wheel
bin/pip install --constraint wheel/edgesdk/constraints.txt './{wheel.file}[{_EXTRAS}]'
"""


def open_driver(name: str, key: str, secret: str, region: str | None) -> Any:
    """Opens libcloud's compute driver of this name. Raises ProviderError."""
    try:
        from libcloud.compute.providers import get_driver
    except ModuleNotFoundError:
        raise ProviderError(
            "cloud: apache-libcloud is missing: pip install apache-libcloud"
        ) from None
    if not key:
        raise ProviderError("cloud: set EDGESDK_CLOUD_KEY (and _SECRET) to the cloud credentials")
    try:
        kind = get_driver(name.lower())
        words = {} if region is None else {"region": region}
        return kind(key, secret, **words) if secret else kind(key, **words)
    except Exception as error:
        raise ProviderError(f"cloud: driver {name}: {error}") from error
