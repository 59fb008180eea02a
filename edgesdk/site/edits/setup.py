"""Turns a node's configuration file into that of a cluster: ``invite`` and ``join --config``."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import tomlkit
from msgspec.structs import replace

from edgesdk.capture import Kind, parse_source
from edgesdk.cluster.administration import ask_own_node
from edgesdk.cluster.enrolment.join import Enrolment, JoinToken, enrol
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.roster import Roster
from edgesdk.cluster.transport.requests import request
from edgesdk.cluster.verbs import CAMERA_OWNERS, CONNECTED_PEERS
from edgesdk.config import CameraConfig, ClusterConfig, Config, load_config, state_directory
from edgesdk.config.editing import check_editable, edit_config, set_values
from edgesdk.config.paths import SITE_FOLDER
from edgesdk.config.reload_signal import request_reload
from edgesdk.config.schema import MAX_TITLE_LENGTH
from edgesdk.errors import EdgeError, UsageError
from edgesdk.runtime.node_spec import node_name
from edgesdk.site.edits.entry_store import open_entry_store
from edgesdk.site.edits.namesakes import address_digests
from edgesdk.site.edits.node_lists import (
    NODES_PER_CAMERA,
    ChosenLists,
    even_lists,
    read_chosen,
    save_chosen,
)
from edgesdk.support.files import write_atomically
from edgesdk.support.listen import is_loopback_url
from edgesdk.support.node_requests import NodeRequest, fan_out

T = TypeVar("T")

_DEFAULT_LISTEN = ClusterConfig(bundle="").listen
_PORT_STEP = 10  # the port after a node's own is for joining
_PORT_CHOICES = 10
_ASK_S = 5.0


def create_cluster(file: Path) -> Config:
    """Gives the node of *file* a cluster and its authority, unless it has them, and makes its
    agent reload. Returns its configuration. Raises EdgeError."""
    config = load_config(file)
    if config.cluster is not None:
        authority_of(config, file)
        return config

    check_owner(file)
    folder = site_folder(config)
    bundle = folder / "node.bundle"
    authority = folder / "authority"
    if bundle.exists() and not authority.exists():
        raise UsageError(_has_joined_before(folder))
    if not bundle.exists():
        created = Authority.create(authority, socket.gethostname())
        created.add(_member_name(config), out=bundle)

    keys = {"bundle": str(bundle), "authority": str(authority)}
    edit_config(file, partial(_add_cluster_table, keys))
    reload_agent(file)
    return load_config(file, warns=False)


def authority_of(config: Config, file: Path) -> Path:
    """Returns the folder of the authority that *config*, of *file*, names. Raises UsageError."""
    if config.effective_authority is not None:
        return Path(config.effective_authority)
    if config.cluster is None:
        raise UsageError(
            f"{file} is in no cluster; create one with: edgesdk invite --config {file}"
        )
    raise UsageError(
        f"the node of {file} does not hold its cluster's authority; run this on the first node. If "
        f"that is gone for good, first run: edgesdk cluster take-over --config {file}"
    )


def is_connected(config: Config, node: str) -> bool:
    """Returns whether the node of *config* is running, and has the peer *node*."""
    return any(name == node for name, _, _ in _ask_agent(config, CONNECTED_PEERS) or ())


def _ask_agent(config: Config, question: NodeRequest[None, T]) -> T | None:
    """Returns the answer of the node of *config*; None if it is not running."""
    if (cluster := config.cluster) is not None:
        with suppress(EdgeError):
            reply = ask_own_node(cluster.bundle, cluster.listen, question.verb, None, _ASK_S)
            return question.read_reply(reply)
    return None


def _present_owners(config: Config) -> dict[str, str]:
    """Returns the node that runs each shared camera. If the node of *config* is not running, the
    peers that it has met are asked."""
    owners = _ask_agent(config, CAMERA_OWNERS)
    if owners is not None or config.cluster is None:
        return owners or {}

    def ask(address: tuple[str, int]) -> dict[str, str]:
        reply = request(credentials, address, CAMERA_OWNERS.verb, None, timeout=_ASK_S)
        return CAMERA_OWNERS.read_reply(reply)

    owners = {}
    with suppress(EdgeError):
        credentials = Credentials.load(config.cluster.bundle)
        addresses = Roster(state_directory(config.node), credentials).addresses()
        for answer in fan_out(ask, addresses.values()).answers.values():
            owners |= answer
    return owners


def join_site(file: Path, token: JoinToken, new_text: str) -> Enrolment:
    """Joins the cluster of *token*, and adds it to *file*. If that does not exist, it is first
    written with *new_text*. Raises EdgeError, and has then written nothing."""
    is_new = not os.path.lexists(file)
    config = Config() if is_new else load_config(file)
    if config.cluster is not None:
        return _join_again(file, config, token)
    folder = site_folder(config)
    bundle = folder / "node.bundle"
    if bundle.exists():
        raise UsageError(_has_joined_before(folder))

    # All that can fail comes before the token is used up.
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if is_new:
            write_atomically(file, new_text.encode(), mode=0o600, durable=True, replace=False)
    except OSError as error:
        raise UsageError(f"{error.filename} cannot be written: {error.strerror}") from None
    try:
        check_owner(file)
        enrolment = enrol(token, _member_name(config), bundle, address_digests(config))
    except (EdgeError, KeyboardInterrupt):
        if is_new:
            file.unlink(missing_ok=True)
        raise

    def add_tables(document: tomlkit.TOMLDocument) -> None:
        if is_new:  # the host name may have been taken
            document["node"] = {"name": enrolment.node}
        keys = {key: value for (_, key), value in membership_values(bundle, enrolment).items()}
        _add_cluster_table(keys, document)

    edit_config(file, add_tables)
    if not is_new and (names := _distinct_names(config, enrolment)):
        set_values(file, names)
    return enrolment


def membership_values(bundle: Path, enrolment: Enrolment) -> dict[tuple[str, ...], Any]:
    """Returns the settings of a node that has joined, by their paths."""
    return {
        ("cluster", "bundle"): str(bundle),
        ("cluster", "seeds"): enrolment.seeds,
        ("cluster", "edits_from"): enrolment.inviter,
    }


def _distinct_names(config: Config, enrolment: Enrolment) -> dict[tuple[str, ...], Any]:
    """Returns the settings that tell the new node from boards of the same image.

    Home Assistant shows the name in the file, and a notification only the camera's title.
    """
    node = enrolment.node
    is_renamed = re.fullmatch(rf"{_member_name(config)}-\d+", node) is not None
    values: dict[tuple[str, ...], Any] = {("node", "name"): node} if is_renamed else {}
    for name, camera in config.cameras.items():
        is_common = name in enrolment.cameras.same and not why_local(camera)
        if camera.nodes or is_common:
            continue
        has_inviters_title = enrolment.cameras.namesakes.get(name) == (camera.title or name)
        title = f"{camera.title or name} ({node})"
        if (is_renamed or has_inviters_title) and len(title) <= MAX_TITLE_LENGTH:
            values["cameras", name, "title"] = title
    return values


def _join_again(file: Path, config: Config, token: JoinToken) -> Enrolment:
    """Moves a node whose editor is gone to the cluster of *token*, which a takeover has created."""
    store = open_entry_store(config) if config.effective_authority is None else None
    if (
        store is None
        or store.latest is None
        or store.cluster.startswith(token.fingerprint.hex())
        or is_connected(config, store.latest.signed.index().editor)
    ):
        raise UsageError(f"{file} is in a cluster already; start it with: edgesdk agent --config")

    check_owner(file)
    bundle = site_folder(config) / f"node-{token.fingerprint.hex()[:8]}.bundle"
    enrolment = enrol(token, store.node, bundle, address_digests(config))
    set_values(file, membership_values(bundle, enrolment))
    return enrolment


def reload_agent(file: Path) -> bool:
    """Makes the agent of *file* reload it. Returns whether one is running. Raises ConfigError."""
    return request_reload(file, state_directory(load_config(file, warns=False).node))


def cameras_to_share(config: Config) -> list[str]:
    """Returns the cameras that an invitation shares: those with ``nodes``, or else all that can."""
    shared = [name for name, camera in config.cameras.items() if camera.nodes]
    return shared or [name for name, camera in config.cameras.items() if not why_local(camera)]


def why_local(camera: CameraConfig) -> str:
    """Returns why another machine should not run *camera*; empty if it can."""
    if not parse_source(camera.uri).is_shareable:
        return "it is not an RTSP or HTTP camera, nor a client"
    if camera.substream and parse_source(camera.substream).kind is Kind.RING:
        return "its sub-stream is a ring of this machine"
    if is_loopback_url(camera.uri) or is_loopback_url(camera.substream or ""):
        return "its address means this machine"
    if camera.frames != "cluster":
        return f'it has frames = "{camera.frames}"'
    return ""


def lists_to_choose(config: Config, cameras: Collection[str], newcomer: str = "") -> ChosenLists:
    """Returns the present lists of those *cameras* whose nodes the owner has not chosen.

    *newcomer* is the node that has just joined. Raises EdgeError.
    """
    chosen = read_chosen(config) or _full_lists(config, newcomer)
    lists = {}
    for name, camera in config.cameras.items():
        if name in cameras and (name in chosen.lists or not camera.nodes):
            lists[name] = list(camera.nodes)
    return replace(chosen, lists=lists)


def _full_lists(config: Config, newcomer: str) -> ChosenLists:
    """Returns the lists that name all nodes with shared cameras in the order of their joining.
    Invitations up to release 0.8 wrote those, and kept no record."""
    listed = [node for camera in config.cameras.values() for node in camera.nodes]
    if config.effective_authority is None:  # nothing tells who has joined
        ignored = {newcomer}
        joined = listed
    else:
        authority = Authority(config.effective_authority)
        ignored = {newcomer, *authority.removed_names()}
        latest = {name: entries[-1] for name, entries in authority.registry.members.items()}
        joined = [name for name, entry in latest.items() if entry.role == "node"]
        ignored.update(name for name in joined if latest[name].is_restricted)
        joined.sort(key=lambda name: latest[name].number)
        if len(set(listed)) > 1:  # no invitation lists one machine alone
            ignored.update(set(joined[1:]).difference(listed))  # invited with --no-cameras
    machines = [node for node in dict.fromkeys(joined) if node not in ignored]

    lists = {}
    for name, camera in config.cameras.items():
        nodes = [node for node in camera.nodes if node not in ignored]
        if nodes == machines and camera.frames == "cluster":
            lists[name] = nodes
    return ChosenLists(machines=machines if lists else [], lists=lists)


def share_cameras(
    file: Path, cameras: Sequence[str], inviter: str, node: str, namesakes: Sequence[str] = ()
) -> None:
    """Gives *node* its share of those *cameras* that *file* still has, except where the owner has
    chosen the nodes or *node* has *namesakes*, and makes its agent reload. Raises EdgeError."""
    config = load_config(file, warns=False)
    present = lists_to_choose(config, cameras, node)
    present = replace(present, namesakes=present.namesakes | {node: list(namesakes)})
    chosen = _choose(config, present, list(dict.fromkeys([inviter, *present.machines, node])))

    # A camera that no other machine can run stays an ordinary one.
    lists = {n: nodes for n, nodes in chosen.lists.items() if len(nodes) > 1 or present.lists[n]}
    chosen = replace(chosen, lists=lists)
    if chosen.lists:
        edit_config(file, partial(_set_lists, chosen.lists))
        save_chosen(config, chosen)
    reload_agent(file)


def unlist_nodes(file: Path, nodes: Collection[str]) -> list[str]:
    """Takes *nodes* out of the cameras of *file*, except a camera's last one. Spares take their
    places. Returns the cameras that they have left. Raises EdgeError."""
    config = load_config(file, warns=False)
    remaining = {}
    for name, camera in config.cameras.items():
        others = [node for node in camera.nodes if node not in nodes]
        if 0 < len(others) < len(camera.nodes):
            remaining[name] = others

    present = read_chosen(config) or ChosenLists()
    machines = [node for node in present.machines if node not in nodes]
    if 0 < len(machines) < len(present.machines):
        chosen = _choose(config, present, machines)
        edit_config(file, partial(_set_lists, remaining | chosen.lists))
        save_chosen(config, chosen)
    elif remaining:
        edit_config(file, partial(_set_lists, remaining))
    return list(remaining)


def _choose(config: Config, present: ChosenLists, machines: Sequence[str]) -> ChosenLists:
    """Evens the lists, but takes no node off one if it runs that camera."""
    if len(machines) <= NODES_PER_CAMERA:
        return even_lists(present.lists, machines, namesakes=present.namesakes)

    return even_lists(present.lists, machines, _present_owners(config), present.namesakes)


def _set_lists(lists: Mapping[str, list[str]], document: tomlkit.TOMLDocument) -> None:
    tables = document.get("cameras", {})
    for name, nodes in lists.items():
        if name not in tables:
            continue
        if not tables[name].get("nodes"):
            tables[name]["nodes"] = nodes
            continue

        listed = tables[name]["nodes"]  # it may have comments
        for node in set(listed).difference(nodes):
            listed.remove(node)
        listed.extend([node for node in nodes if node not in listed])


def _add_cluster_table(keys: dict[str, Any], document: tomlkit.TOMLDocument) -> None:
    listen = _free_address()
    document["cluster"] = keys if listen == _DEFAULT_LISTEN else keys | {"listen": listen}


def _free_address() -> str:
    """Returns the default of ``[cluster] listen``, or another port if that one is in use."""
    host, _, first_port = _DEFAULT_LISTEN.rpartition(":")
    for choice in range(_PORT_CHOICES):
        port = int(first_port) + choice * _PORT_STEP
        try:
            socket.create_server((host, port)).close()
        except OSError:
            continue
        else:
            return f"{host}:{port}"
    return _DEFAULT_LISTEN


def check_owner(file: Path) -> None:
    check_editable(file)
    if file.stat().st_uid != os.geteuid():
        raise UsageError(
            f"{file} belongs to another user, whose node could not read the keys that this command "
            "writes; run it as that user, without sudo"
        )


def site_folder(config: Config) -> Path:
    return state_directory(config.node).absolute() / SITE_FOLDER


def _member_name(config: Config) -> str:
    return node_name(config.node).replace(".", "-")[:50]


def _has_joined_before(folder: Path) -> str:
    return (
        f"this machine has the keys of a cluster in {folder}. To leave that cluster, delete the "
        "folder; for a second node on this machine, set another state under [node]"
    )
