"""Copies the shared cameras into a node's own file, and makes that node their editor.

Without the cluster's authority it creates a new cluster, since no other node has that key.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import ApplicationConfig, Config, load_config
from edgesdk.config.editing import set_values
from edgesdk.config.reading import without_defaults
from edgesdk.config.time_zones import machine_time_zone, rule_of
from edgesdk.errors import EdgeError, UsageError
from edgesdk.runtime.programs import unpack_program, version_of_address
from edgesdk.site.edits.editor import portable_application
from edgesdk.site.edits.entries import CameraEntry, CameraIndex, SharedRevision, decode_entry
from edgesdk.site.edits.entry_store import EntryStore, open_entry_store
from edgesdk.site.edits.node_lists import ChosenLists, chosen_file, save_chosen
from edgesdk.site.edits.overlay import merge_entries
from edgesdk.site.edits.setup import check_owner, is_connected, site_folder
from edgesdk.support.durations import format_period
from edgesdk.support.files import write_atomically


class Takeover(NamedTuple):
    """Describes what :func:`take_over` has done.

    Attributes:
        tables: The tables that it has written, such as ``cameras.door``.
        backup: The copy of the previous file.
        left_behind: The other nodes of the old cluster, if it has created a new one.
    """

    tables: list[str]
    backup: Path
    warnings: list[str]
    left_behind: list[str] | None


def take_over(file: Path, *, is_partial: bool = False) -> Takeover:
    """Writes the latest entries that the node of *file* has into it. The caller reloads the node.

    Unless it *is_partial*, it refuses to leave a camera out. Raises EdgeError, and *file* is then
    unchanged.
    """
    own = load_config(file, warns=False)
    check_owner(file)
    store, revision = _entries_to_take(file, own)
    index = revision.signed.index()
    entries = _readable_entries(revision, store.node)

    merged, warnings = _merged(file, own, store.node, revision, entries)
    missing = [name for name in index.cameras if not _is_shared(merged, name)]
    if missing and not is_partial:
        reasons = "; ".join([f"this node has no usable entry of {', '.join(missing)}", *warnings])
        raise UsageError(
            f"{reasons}. Run this on a node that every camera lists, or add --partial to leave "
            "these out"
        )

    try:
        backup = back_up(file)
        cluster_keys, fingerprint = _authority(own, store)
        is_new_cluster = fingerprint != index.cluster
        if is_new_cluster:
            merged = _only_on(merged, store.node)
        tables = _changed_tables(own, merged)
        file.chmod(0o600)  # it is about to hold passwords
        set_values(file, _site_keys(own, merged, cluster_keys) | tables)
        _adopt_lists(load_config(file, warns=False), store.node, None if is_new_cluster else index)
        store.note_takeover(fingerprint)
    except OSError as error:
        raise UsageError(f"{error.filename} cannot be written: {error.strerror}") from None

    nodes = {node for camera in index.cameras.values() for node in camera.holders}
    left_behind = sorted(nodes - {store.node, index.editor}) if is_new_cluster else None
    return Takeover([".".join(path) for path in tables], backup, warnings, left_behind)


def _adopt_lists(config: Config, node: str, index: CameraIndex | None) -> None:
    """Lets invitations go on choosing the lists that have spares in *index*."""
    cameras = {} if index is None else index.cameras
    machines = [node]
    lists = {}
    for name, camera in cameras.items():
        if camera.spares:
            machines += [holder for holder in camera.holders if holder not in machines]
            lists[name] = list(camera.nodes)

    # Only a namesake keeps an invited machine from being a node or a spare of a chosen list.
    namesakes = {}
    for machine in machines:
        namesakes[machine] = [name for name in lists if machine not in cameras[name].holders]

    if lists:
        save_chosen(config, ChosenLists(machines=machines, lists=lists, namesakes=namesakes))
    else:  # full lists are recognised without a record
        chosen_file(config).unlink(missing_ok=True)


def _entries_to_take(file: Path, own: Config) -> tuple[EntryStore, SharedRevision]:
    store = open_entry_store(own)
    if store is None or store.latest is None:
        raise UsageError(
            f"the node of {file} has received no shared cameras; run this on one that has"
        )
    editor = store.latest.signed.index().editor
    if own.effective_authority is not None and not store.has_unseen_revision:
        raise UsageError(f"{file} has the latest settings of the shared cameras already")
    if own.effective_authority is None and is_connected(own, editor):
        raise UsageError(
            f"{editor}, which edits the shared cameras, is still running; stop it for good first"
        )
    return store, replace(store.latest, held_back={})


def _readable_entries(revision: SharedRevision, node: str) -> dict[str, CameraEntry]:
    entries = {}
    for name, indexed in revision.signed.index().cameras.items():
        if node in indexed.holders:
            with suppress(EdgeError):  # the merge reports it
                entries[name] = decode_entry(revision.blobs, indexed.entry)
    return entries


def _is_shared(config: Config, camera: str) -> bool:
    return camera in config.cameras and bool(config.cameras[camera].nodes)


def _merged(
    file: Path, own: Config, node: str, revision: SharedRevision, entries: Mapping[str, CameraEntry]
) -> tuple[Config, list[str]]:
    """Returns *own* with the *entries*, as the editor's file had them, and the warnings."""
    base = replace(own, node=replace(own.node, programs=True))
    if revision.signed.index().editor == node:
        base = _without_outdated_settings(base, entries)

    shared_apps = {name: app for entry in entries.values() for name, app in entry.apps.items()}
    unchanged = {name for name, app in shared_apps.items() if _has_application(own, name, app)}
    kept_addresses = {shared_apps[name].app for name in unchanged}
    kept_addresses -= {app.app for name, app in shared_apps.items() if name not in unchanged}

    def install(address: str) -> str:
        return address if address in kept_addresses else _unpack(file.parent, revision, address)

    merged, warnings, _ = merge_entries(base, node, revision, install, warns_of_edits=False)
    apps = dict(merged.apps)
    for name in unchanged & apps.keys():
        has_list = own.apps[name].cameras is not None
        apps[name] = replace(own.apps[name], cameras=apps[name].cameras if has_list else None)

    rules = dict(merged.notifications)
    for name in {rule for entry in entries.values() for rule in entry.general_rules}:
        if name in rules and name not in base.notifications:
            rules[name] = replace(rules[name], cameras=None)
    merged = replace(merged, apps=apps, notifications=rules)
    return _with_site_retention(merged, entries, warnings), warnings


def _without_outdated_settings(own: Config, entries: Mapping[str, CameraEntry]) -> Config:
    """Removes the rules and the broker that *entries* have otherwise. A node's own usually win over
    those, but an editor's are older."""
    rules = dict(own.notifications)
    broker = own.home_assistant
    for entry in entries.values():
        broker = entry.home_assistant or broker
        for name, rule in entry.notifications.items():
            if name in rules:
                rules[name] = replace(rule, cameras=rules[name].cameras)
    for name, rule in rules.items():
        cameras = [camera for camera, entry in entries.items() if name in entry.notifications]
        if rule.cameras is not None:
            rules[name] = replace(rule, cameras=tuple(dict.fromkeys([*rule.cameras, *cameras])))
    return replace(own, notifications=rules, home_assistant=broker)


def _has_application(own: Config, name: str, shared: ApplicationConfig) -> bool:
    with suppress(EdgeError):  # its files are gone
        return name in own.apps and portable_application(name, own.apps[name])[0] == shared
    return False


def _unpack(folder: Path, revision: SharedRevision, address: str) -> str:
    """Unpacks the program of *address* below *folder*, and returns its address relative to that."""
    digest = version_of_address(address)
    if digest not in revision.blobs:
        return address
    name = f"program-{digest[:8]}"
    if not (folder / name).exists():
        unpack_program(revision.blobs[digest], folder / name)
    return name + address.partition(digest)[2]


def _with_site_retention(
    config: Config, entries: Mapping[str, CameraEntry], warnings: list[str]
) -> Config:
    """Moves the retention of results from the cameras to ``[history]``, if all are shared."""
    entry = next(iter(entries.values()), None)
    if entry is None or not entry.stores_results:
        return config
    if config.history is None:
        warnings.append("nothing is recorded or counted until the file has a [history] table")
        return config
    if config.cameras.keys() != entries.keys():
        return config

    cameras = {name: entry.camera for name, entry in entries.items()}
    return replace(config, cameras=cameras, history=replace(config.history, results=entry.results))


def back_up(file: Path) -> Path:
    backups = (file.with_name(f"{file.name}.{number}.bak") for number in range(1, 10_000))
    backup = next(path for path in backups if not path.exists())
    write_atomically(backup, file.read_bytes(), mode=0o600, durable=True)
    return backup


def _authority(own: Config, store: EntryStore) -> tuple[dict[str, Any], str]:
    """Returns the keys to set under ``[cluster]``, and the cluster's fingerprint afterwards."""
    if own.effective_authority is not None:
        fingerprint = Authority(own.effective_authority).registry.fingerprint
        if fingerprint != store.cluster:
            raise UsageError(
                f"{own.effective_authority} is the authority of another cluster; remove that key"
            )
        return {}, fingerprint

    # One that is there already is from a backup, or from an attempt that was interrupted.
    folder = site_folder(own) / "authority"
    authority = Authority(folder) if folder.exists() else Authority.create(folder, store.node)
    fingerprint = authority.registry.fingerprint
    if fingerprint == store.cluster:
        return {"authority": str(folder)}, fingerprint

    bundle = folder.with_name(f"node-{fingerprint[:8]}.bundle")
    if not bundle.exists():
        authority.add(store.node, out=bundle)
    return {"authority": str(folder), "bundle": str(bundle), "seeds": None}, fingerprint


def _only_on(config: Config, node: str) -> Config:
    cameras = dict(config.cameras)
    for name, camera in cameras.items():
        if camera.nodes:
            cameras[name] = replace(camera, nodes=(node,))
    return replace(config, cameras=cameras)


def _changed_tables(own: Config, merged: Config) -> dict[tuple[str, ...], Any]:
    tables: dict[tuple[str, ...], Any] = {}
    for section in ("cameras", "apps", "notifications"):
        for name, table in getattr(merged, section).items():
            if table != getattr(own, section).get(name):
                tables[section, name] = without_defaults(table) | _periods_in_days(table)
    if merged.home_assistant not in (None, own.home_assistant):
        tables["home_assistant",] = without_defaults(merged.home_assistant)
    return tables


def _periods_in_days(table: object) -> dict[str, str]:
    periods = {key: getattr(table, key, None) for key in ("keep", "results")}
    return {key: format_period(period) for key, period in periods.items() if period}


def _site_keys(
    own: Config, merged: Config, cluster_keys: Mapping[str, Any]
) -> dict[tuple[str, ...], Any]:
    """Returns the single keys to write, by table and name. None removes one."""
    keys: dict[tuple[str, ...], Any] = {
        ("cluster", name): value for name, value in cluster_keys.items()
    }
    if own.cluster is not None and own.cluster.edits_from is not None:
        keys["cluster", "edits_from"] = None  # a new machine may get the former editor's name

    zone = merged.node.time_zone
    if zone and rule_of(zone) != rule_of(own.node.time_zone or machine_time_zone()):
        keys["node", "time_zone"] = zone
    if merged.node.speed_unit != own.node.speed_unit:
        keys["node", "speed_unit"] = merged.node.speed_unit
    if merged.history is not None and merged.history != own.history:
        keys["history", "results"] = _periods_in_days(merged.history).get("results")
    return keys
