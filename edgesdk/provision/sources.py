"""Opens the providers for an existing cluster and for a cloud."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from edgesdk.cluster.discovery import parse_address
from edgesdk.cluster.pki import Credentials
from edgesdk.cluster.pki_authority import Authority
from edgesdk.cluster.transport import request
from edgesdk.errors import EdgeError, UsageError
from edgesdk.planner import Problem
from edgesdk.provision.cloud import CloudMachines, Wheel, open_driver
from edgesdk.provision.existing import ExistingNodes
from edgesdk.provision.provider import Provider

_BEYOND_S = 1800.0  # an unterminated instance shuts down this long after --duration


def existing_nodes(
    operator: Credentials, problem: Problem, peers: list[str], nodes: list[str]
) -> ExistingNodes:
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


def cloud_machines(
    operator: Credentials,
    problem: Problem,
    driver: str,
    region: str | None,
    rented: dict[str, Any],
    folder: Path,
    seeds: list[str],
    duration: float | None,
) -> Provider:
    for option, value in rented.items():
        if value is None:
            raise UsageError(f"--provider cloud: --{option.replace('_', '-')} is missing")

    def answers(address: tuple[str, int]) -> bool:
        try:
            return bool(request(operator, address, "who", {}, timeout=3.0))
        except EdgeError:
            return False

    key, secret = (os.environ.get(f"EDGESDK_CLOUD_{name}", "") for name in ("KEY", "SECRET"))
    return CloudMachines(
        open_driver(driver, key, secret, region),
        kinds={m.name: m.name for m in problem.machines if m.microusd},
        image=rented["image"],
        authority=Authority(rented["cluster_dir"]),
        wheel=Wheel.parse(rented["wheel"]),
        folder=folder,
        seeds=tuple(seeds),
        off_after_s=None if duration is None else duration + _BEYOND_S,
        answers=answers,
    )
