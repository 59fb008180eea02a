"""Opens the providers for an existing cluster, for Kubernetes and for a cloud."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.cluster.addresses import parse_address
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.config import parse_config
from edgesdk.errors import EdgeError, ProviderError, UsageError
from edgesdk.fleet.providers.cloud.driver import driver_from_environment
from edgesdk.fleet.providers.cloud.ec2 import Ec2Access
from edgesdk.fleet.providers.cloud.provider import CloudMachines, Wheel
from edgesdk.fleet.providers.existing import ExistingNodes
from edgesdk.fleet.providers.interface import Provider
from edgesdk.fleet.providers.kubernetes.objects import (
    KubernetesSettings,
    MachineTemplate,
    pod_shapes,
)
from edgesdk.planner import Problem
from edgesdk.planner.plan_file import KubernetesEntry, MachineEntry
from edgesdk.support.toml import read_text
from edgesdk.support.toml.structs import read_struct

if TYPE_CHECKING:
    from edgesdk.fleet.providers.kubernetes.provider import KubernetesJobs

_SHUTDOWN_MARGIN_S = 1800.0  # an unterminated instance shuts down this long after --duration


def existing_nodes(
    operator: Credentials, problem: Problem, peers: list[str], nodes: list[str]
) -> ExistingNodes:
    """Opens the provider for the *nodes* (``NAME=TYPE``) of the cluster that is reached at the
    addresses *peers*. Raises UsageError."""
    kinds = [m.name for m in problem.machines]
    kind_of = {}
    for text in nodes:
        node, _, kind = text.partition("=")
        if kind not in kinds:
            raise UsageError(f"--node {text!r}: expected NAME=TYPE, TYPE one of {', '.join(kinds)}")
        kind_of[node] = kind
    if not kind_of or not peers:
        raise UsageError("--provider cluster: name nodes with --node NAME=TYPE and a --peer")
    addresses = [parse_address(text) for text in peers]
    return ExistingNodes(operator, addresses, lambda member: kind_of.get(member.node))


def kubernetes_settings(
    file: Path | None, image: str | None = None, namespace: str | None = None
) -> KubernetesSettings:
    """Reads the settings in *file*, which *image* and *namespace* override. Raises EdgeError."""
    settings = KubernetesSettings()
    if file is not None:
        text = read_text(file, most_mib=1, expected="Kubernetes settings")
        if file.suffix == ".json":
            settings = read_struct(text, KubernetesSettings, file=str(file), form="json")
        else:
            settings = read_struct(text, KubernetesSettings, file=str(file))

    values = msgspec.structs.asdict(settings)
    values |= {"image": image or settings.image, "namespace": namespace or settings.namespace}
    if settings.kubeconfig and file is not None:
        values["kubeconfig"] = str(file.parent / Path(settings.kubeconfig).expanduser())
    try:
        return msgspec.convert(values, KubernetesSettings)
    except msgspec.ValidationError:
        raise UsageError(
            f"--image {image!r}, --namespace {namespace!r}: expected an image name without spaces, "
            "and a namespace of lowercase letters, digits and '-'"
        ) from None


def kubernetes_jobs(
    settings: KubernetesSettings,
    problem: Problem,
    entries: Mapping[str, MachineEntry],
    folder: Path,
    duration: float | None,
    report: Callable[[str], object],
) -> KubernetesJobs:
    """Opens the provider for the machine types of *problem*, whose plan file has *entries* under
    ``[machines]``. Its ``operator`` holds the credentials for its agents. Raises EdgeError."""
    try:
        from edgesdk.fleet.providers.kubernetes.provider import KubernetesJobs
    except ModuleNotFoundError as error:
        raise ProviderError(
            f"kubernetes: {error.name} is missing: install edgesdk with its extra, as in "
            "pip install '.[kubernetes]'"
        ) from None
    if not settings.image and duration != 0:
        raise UsageError(
            "--provider kubernetes: --image is missing; build an image from "
            "examples/container/Containerfile and give its name"
        )

    shapes = pod_shapes(problem, entries)
    if shapes:
        kind, shape = next(iter(shapes.items()))  # the configuration is the same for all types
        config = MachineTemplate(settings, "", kind, shape).config("agent")
        parse_config(config, file="the agents' configuration")
    for name, entry in entries.items():
        if entry.capacity.get("accelerator") and entry.kubernetes == KubernetesEntry():
            report(
                f"machine type {name} has an accelerator that its pods do not request: set "
                f'resources, such as {{ "nvidia.com/gpu" = 1 }}, in [machines.{name}.kubernetes]'
            )
    return KubernetesJobs(settings, shapes, folder, duration=duration, report=report)


def cloud_machines(
    operator: Credentials,
    problem: Problem,
    driver: str,
    region: str | None,
    cloud_options: dict[str, Any],
    folder: Path,
    seeds: list[str],
    duration: float | None,
    covered_s: Callable[[float], float],
    access: Ec2Access | None = None,
) -> Provider:
    """Opens the provider for the priced machine types of *problem*. Raises EdgeError.

    *cloud_options* holds the required options ``image``, ``cluster_dir`` and ``wheel``. *covered_s*
    returns for how long the budget pays for a further instance at so many dollars per hour.
    """
    for option, value in cloud_options.items():
        if value is None:
            raise UsageError(f"--provider cloud: --{option.replace('_', '-')} is missing")

    def answers(address: tuple[str, int]) -> bool:
        try:
            return bool(request(operator, address, "who", {}, timeout=3.0))
        except EdgeError:
            return False

    prices = {kind.name: kind.microusd / 1e6 for kind in problem.machines if kind.microusd}
    return CloudMachines(
        driver_from_environment(driver, region),
        kinds={kind: kind for kind in prices},
        image=cloud_options["image"],
        authority=Authority(cloud_options["cluster_dir"]),
        wheel=Wheel.parse_all(cloud_options["wheel"]),
        folder=folder,
        seeds=tuple(seeds),
        off_after_s=None if duration is None else duration + _SHUTDOWN_MARGIN_S,
        paid_for_s=lambda kind: covered_s(prices[kind]),
        answers=answers,
        access=access,
    )
