"""Chooses the ``nodes`` of the cameras that invitations share, and remembers those choices.

A list that differs from the remembered one is the owner's. The invited machines that a chosen list
leaves out are the camera's *spares*, which keep its entry. A machine whose own file has a
*namesake*, another camera of the same name, is neither listed nor a spare.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.config import Config
from edgesdk.errors import ConfigError
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import read_dispensable_document

NODES_PER_CAMERA = 3

_FORMAT = 1
_FILE = "lists.json"  # in the authority's folder, since the names belong to its cluster


class ChosenLists(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the *machines* that share cameras by invitation, and the *lists* by camera.

    *written* names the cameras whose lists are known to be the owner's. *namesakes* has, by
    machine, the names that its own cameras had in common with other cameras when it joined.
    """

    schema: Literal[1] = 1
    machines: list[str] = []
    lists: dict[str, list[str]] = {}
    written: list[str] = []
    namesakes: dict[str, list[str]] = {}

    def machines_for(self, camera: str) -> list[str]:
        """Returns the machines that can share *camera*."""
        return [node for node in self.machines if camera not in self.namesakes.get(node, ())]


def even_lists(
    lists: Mapping[str, Sequence[str]],
    machines: Sequence[str],
    owners: Mapping[str, str] = {},
    namesakes: Mapping[str, list[str]] = {},
) -> ChosenLists:
    """Changes *lists* as little as it can, so that each has three of the *machines*, and all
    machines have about as many cameras. Earlier machines get the odd ones. Pure.

    The node that *owners* has for a camera runs it, and stays on its list.
    """
    site = ChosenLists(machines=list(machines), namesakes=dict(namesakes))
    able = {name: site.machines_for(name) for name in lists}
    chosen = {name: [n for n in nodes if n in able[name]] for name, nodes in lists.items()}
    listings = Counter(node for nodes in chosen.values() for node in nodes)

    def burden(node: str) -> tuple[int, int]:
        return listings[node], machines.index(node)

    def next_move() -> tuple[list[str], str, str] | None:
        """Returns a list, a busy node that may leave it, and an idle one that may enter it."""
        idlest_first = sorted(machines, key=burden)
        for busy, idle in product(reversed(idlest_first), idlest_first):
            if listings[busy] - listings[idle] <= 1:
                continue
            for name, nodes in chosen.items():
                may_leave = busy in nodes and busy != owners.get(name)
                if may_leave and idle in able[name] and idle not in nodes:
                    return nodes, busy, idle
        return None

    for name, nodes in chosen.items():
        while len(nodes) > NODES_PER_CAMERA:
            busiest = max(set(nodes) - {owners.get(name, "")}, key=burden)
            nodes.remove(busiest)
            listings[busiest] -= 1
        while len(nodes) < min(NODES_PER_CAMERA, len(able[name])):
            idlest = min(set(able[name]).difference(nodes), key=burden)
            nodes.append(idlest)
            listings[idlest] += 1

    while move := next_move():
        nodes, busiest, idlest = move
        nodes.remove(busiest)
        nodes.append(idlest)
        listings[busiest] -= 1
        listings[idlest] += 1
    return msgspec.structs.replace(site, lists=chosen)


def read_chosen(config: Config) -> ChosenLists | None:
    """Returns the chosen lists that *config* still has; None if none were ever saved.

    Raises ConfigError for a newer format.
    """
    if config.effective_authority is None:
        return None
    saved = read_dispensable_document(chosen_file(config), ChosenLists, _FORMAT, ConfigError)
    if saved is None:
        return None
    lists = {}
    for name, camera in config.cameras.items():
        # A camera that is added to a small site gets the same line as the others.
        is_added = name not in saved.written and len(saved.machines) <= NODES_PER_CAMERA
        expected = saved.lists.get(name, saved.machines if is_added else [])
        if camera.frames == "cluster" and camera.nodes and set(camera.nodes) == set(expected):
            lists[name] = list(camera.nodes)
    if not lists:
        return ChosenLists()
    return ChosenLists(machines=saved.machines, lists=lists, namesakes=saved.namesakes)


def save_chosen(config: Config, chosen: ChosenLists) -> None:
    """Remembers *chosen*, if *config* is an editor's. Raises ConfigError."""
    if config.effective_authority is None:
        return
    file = chosen_file(config)
    shared = {name for name, camera in config.cameras.items() if camera.nodes}
    chosen = msgspec.structs.replace(chosen, written=sorted(shared - chosen.lists.keys()))
    try:
        write_atomically(file, msgspec.json.encode(chosen), durable=True)
    except OSError as error:
        raise ConfigError(f"{file} cannot be written: {error.strerror}") from None


def spares_of(config: Config) -> dict[str, tuple[str, ...]]:
    """Returns the spares of each camera in the editor's *config*. Raises ConfigError."""
    chosen = read_chosen(config) or ChosenLists()
    spares: dict[str, tuple[str, ...]] = dict.fromkeys(config.cameras, ())
    for camera, nodes in chosen.lists.items():
        spares[camera] = tuple(node for node in chosen.machines_for(camera) if node not in nodes)
    return spares


def chosen_file(config: Config) -> Path:
    assert config.effective_authority is not None
    return Path(config.effective_authority, _FILE)
