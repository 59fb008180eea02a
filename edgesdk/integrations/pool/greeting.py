"""Formats the settings for NVRs that ``edgesdk serve`` prints."""

from __future__ import annotations

from collections.abc import Sequence

from edgesdk.integrations.frigate.settings import FrigateSettings, default_settings
from edgesdk.integrations.pool.frigate_switch import CONTAINER_SOCKET, FRIGATE_ENDPOINT

_ALL_INTERFACES = ("0.0.0.0", "*")  # noqa: S104


def frigate_instructions(
    endpoints: Sequence[str], settings: FrigateSettings | None, answer_limit_ms: int | None
) -> str:
    """Returns the text for Frigate's administrator. *settings* is None without Frigate's file."""
    if not endpoints:
        return ""
    heading = "Frigate, in its config.yml:"
    if endpoints[0] == FRIGATE_ENDPOINT and endpoints[-1].endswith(CONTAINER_SOCKET):
        # A container runtime is present, so Frigate probably runs in a container.
        folder = endpoints[-1].removeprefix("ipc://").removesuffix("/zmq_detector")
        heading = (
            f"Frigate: add the volume {folder}:/socket to its container, and in its config.yml:"
        )
        endpoints = [f"ipc://{CONTAINER_SOCKET}"]

    effective = (settings or default_settings()).with_answer_limit(answer_limit_ms)
    sections = effective.to_yaml([_reachable_address(endpoint) for endpoint in endpoints])
    if settings is None:
        sections += "\n# To keep your own model or a Coral: edgesdk serve --frigate-config FILE"
    else:
        replaced = "models:" if effective.lists_models else "detectors: and model:"
        sections = f"# Replaces {replaced}\n{sections}"
    return "\n\n".join([heading, sections, *(f"Note: {note}" for note in effective.notes)])


def http_instructions(listen: str) -> str:
    """Returns the line for clients of the HTTP API at *listen*."""
    host, _, port = _reachable_address(listen).rpartition(":")
    exposure_note = "" if listen == f"{host}:{port}" else " (open to everybody on the network)"
    return f"Blue Iris, Agent DVR and others: CodeProject.AI at {host}, port {port}{exposure_note}"


def _reachable_address(address: str) -> str:
    """Replaces a wildcard host, to which no client can connect, by this machine's address."""
    scheme, slashes, rest = address.rpartition("//")
    host, _, port = rest.rpartition(":")
    if host not in _ALL_INTERFACES:
        return address
    from edgesdk.cluster.addresses import address_for_others

    return f"{scheme}{slashes}{address_for_others()}:{port}"
