"""Launches instances on EC2, and on clouds with a compatible driver, through apache-libcloud."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from edgesdk.cluster.pki.authority import Authority
from edgesdk.errors import ProviderError
from edgesdk.fleet.providers.cloud.cloud_init import PORT, Wheel, cloud_init, install_script
from edgesdk.fleet.providers.cloud.driver import call, open_driver, user_data_argument
from edgesdk.fleet.providers.cloud.ec2 import (
    Ec2Access,
    find_images,
    has_nvidia_gpu,
    is_arm,
    launch_options,
)
from edgesdk.fleet.providers.interface import Host, LaunchBackoff

__all__ = ["CloudMachines", "Wheel", "cloud_init", "install_script", "open_driver"]

log = logging.getLogger(__name__)

_LISTED_WITHIN_S = 120.0  # a cloud may list a new instance with a delay


class _LaunchSetup(NamedTuple):
    """The libcloud *images* to choose from, and further *options* for ``create_node``."""

    images: list[Any]
    options: dict[str, Any]


class CloudMachines:
    """Launches instances through a libcloud *driver*.

    Instance names start with ``edgesdk-`` and an identifier of *authority*'s cluster. Other
    instances are never touched.

    kinds: the cloud's instance size (id or name) for each machine type.
    image: the image id, or one per architecture, separated by commas.
    wheel: the package to install, or one per architecture.
    access: the subnet, security groups and key pair of the instances.
    authority: issues each machine's bundle.
    off_after_s: each instance terminates itself this long after its start, even without a manager.
    paid_for_s: returns for how long the budget pays for a further instance of a machine type.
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
        wheel: Wheel | Sequence[Wheel],
        folder: Path,
        seeds: tuple[str, ...] = (),
        off_after_s: float | None = None,
        paid_for_s: Callable[[str], float | None] = lambda kind: None,
        answers: Callable[[tuple[str, int]], bool] = lambda address: True,
        access: Ec2Access | None = None,
    ) -> None:
        self._driver = driver
        self._kinds = dict(kinds)
        self._authority = authority
        self._prefix = f"edgesdk-{authority.registry.fingerprint[:8]}-"
        self._wheels = [wheel] if isinstance(wheel, Wheel) else list(wheel)
        self._folder = folder
        self._seeds = seeds
        self._off_after_s = off_after_s
        self._paid_for_s = paid_for_s
        self._answers = answers

        self._sizes: dict[str, Any] = {}  # by name and by id
        for size in call("list_sizes", driver.list_sizes):
            self._sizes[str(size.name)] = size
            self._sizes[str(size.id)] = size
        if unknown := sorted(set(kinds.values()) - self._sizes.keys()):
            names = ", ".join(sorted(self._sizes)[:12])
            raise ProviderError(f"cloud: no size {unknown[0]!r}; available: {names}")

        self._image = image
        self._access = access or Ec2Access()
        self._setup: _LaunchSetup | None = None
        # By the cloud's id, for clouds that name machines themselves.
        self._names: dict[str, str] = {}
        # Instances, by name.
        self._started: dict[str, tuple[str, float]] = {}  # the kind, and when it was requested
        self._listed_before: set[str] = set()
        self._ready: set[str] = set()
        self._failed: set[str] = set()  # before they were ready
        self._next_number = 1
        self._backoff = LaunchBackoff()
        self._last_failure = ""  # why the last launch failed

        try:
            self._prepare()
        except ProviderError as error:
            # A withdrawn image must not keep a manager from terminating its instances.
            if all(host.state == "gone" for host in self.hosts().values()):
                raise
            log.warning("no further instance can be launched: %s", error)

    def hosts(self) -> Mapping[str, Host]:
        hosts = {}
        for node in call("list_nodes", self._driver.list_nodes):
            name = self._name(node)
            if not name.startswith(self._prefix):
                continue
            kind, _, _ = name.removeprefix(self._prefix).rpartition("-")
            if kind not in self._kinds:
                continue
            hosts[name] = self._host(node, name, kind)
        self._listed_before |= hosts.keys()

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
            is_starting = name in self._started.keys() - self._ready - self._failed
            if host.state == "gone" and is_starting:
                self._failed.add(name)
                self._backoff.failed(host.kind)  # it ended during start-up, and so may the next
                self._last_failure = f"cloud: {name}: {host.reason}"
        return hosts

    def _may_be_listed_yet(self, name: str) -> bool:
        _, launched_s = self._started.get(name, ("", float("-inf")))
        return name not in self._listed_before and time.monotonic() - launched_s < _LISTED_WITHIN_S

    def _name(self, node: Any) -> str:
        return self._names.get(str(node.id), str(node.name))

    def start(self, kind: str) -> str:
        if kind not in self._kinds:
            raise ProviderError(f"cloud: no instance size is configured for machine type {kind}")
        if self._backoff.waits(kind):
            raise ProviderError(f"{self._last_failure}: retrying later")

        name = self._unused_name(kind)
        bundle = self._bundle_for(name)
        try:
            node = self._create_node(name, kind, bundle)
        except ProviderError as error:
            self._backoff.failed(kind)
            self._last_failure = str(error)
            raise

        self._next_number += 1  # after a failure, the retry uses the same name and bundle
        self._started[name] = kind, time.monotonic()
        self._names[str(node.id)] = name
        return name

    def _unused_name(self, kind: str) -> str:
        used_names = {self._name(node) for node in call("list_nodes", self._driver.list_nodes)}
        while True:
            name = f"{self._prefix}{kind}-{self._next_number}"
            if name not in used_names and not self._belongs_to_other_manager(name):
                return name
            self._next_number += 1

    def _bundle_for(self, name: str) -> Path:
        """Returns the file with the credentials of the instance *name*, and issues them if it does
        not exist."""
        node_id = _node_id(name)
        bundle = self._folder / f"{node_id}.bundle"
        if not bundle.exists():
            try:
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                raise ProviderError(f"cloud: {self._folder}: {error.strerror}") from None
            self._authority.add(node_id, out=bundle)
        return bundle

    def _create_node(self, name: str, kind: str, bundle: Path) -> Any:
        size = self._sizes[self._kinds[kind]]
        image, wheel = self._software(size)
        options = dict(self._prepare().options)
        if (argument := user_data_argument(self._driver)) is not None:
            options[argument] = cloud_init(
                bundle.read_text(),
                wheel,
                self._seeds,
                self._off_after_s,
                paid_for_s=self._paid_for_s(kind),
                cuda=has_nvidia_gpu(size),
            )
        return call(
            "create_node",
            lambda: self._driver.create_node(name=name, size=size, image=image, **options),
        )

    def _belongs_to_other_manager(self, name: str) -> bool:
        """Returns whether the cluster has a member of this name whose bundle is not here, because
        another manager made it."""
        node_id = _node_id(name)
        entries = self._authority.registry.members.get(node_id, [])
        is_member = any(entry.removed is None for entry in entries)
        return is_member and not (self._folder / f"{node_id}.bundle").exists()

    def stop(self, machine: str) -> None:
        matching = [
            node
            for node in call("list_nodes", self._driver.list_nodes)
            if self._name(node) == machine
        ]
        for node in matching:
            self._destroy(node)
        if not matching and self._may_be_listed_yet(machine):
            raise ProviderError(f"cloud: {machine} is not listed yet and cannot be terminated")
        self._started.pop(machine, None)

    def close(self, within_s: float = 0.0) -> None:
        """Does nothing: the instances keep running."""

    def _host(self, node: Any, name: str, kind: str) -> Host:
        state = str(node.state).lower()
        if state in ("stopped", "error"):
            try:
                self._destroy(node)  # its disk is still billed, and holds the node's key
            except ProviderError as error:
                log.warning("%s is %s, and cannot be terminated yet: %s", name, state, error)
        if state in ("terminated", "stopped", "error"):
            return Host(name, kind, "gone", None, f"the instance state is {state}")

        addresses = [*node.public_ips, *node.private_ips]
        address = (str(addresses[0]), PORT) if addresses else None
        is_awaited = name not in self._ready and state == "running"
        if is_awaited and address is not None and self._answers(address):
            self._ready.add(name)
            self._backoff.succeeded(kind)
        return Host(name, kind, "ready" if name in self._ready else "booting", address)

    def _prepare(self) -> _LaunchSetup:
        """Returns the images and the driver's launch options, which it looks up once."""
        if self._setup is None:
            images = find_images(self._driver, self._image)
            self._setup = _LaunchSetup(images, launch_options(self._driver, self._access))
        return self._setup

    def _software(self, size: Any) -> tuple[Any, Wheel]:
        """Returns the image and the wheel for the architecture of *size*."""
        needs_arm = is_arm(size)
        architecture = "arm64" if needs_arm else "x86_64"
        image = None
        for candidate in self._prepare().images:
            # An image that states no architecture is taken to fit.
            if (candidate.extra.get("architecture") or architecture) == architecture:
                image = candidate
                break
        wheel = next((wheel for wheel in self._wheels if wheel.is_arm in (None, needs_arm)), None)
        if image is None or wheel is None:
            option = "--image" if image is None else "--wheel"
            raise ProviderError(
                f"cloud: {size.id} needs {option} for {architecture}: add one after a "
                "comma, or remove the type from the plan"
            )
        return image, wheel

    def _destroy(self, node: Any) -> None:
        if call("destroy_node", lambda: self._driver.destroy_node(node)) is False:
            raise ProviderError(f"cloud: {self._name(node)} was not terminated")


def _node_id(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9_-]", "-", name)
