"""Makes a former editor an ordinary node of the site that another machine has taken over."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from edgesdk.cluster.discovery import browse
from edgesdk.cluster.enrolment.join import JoinToken, enrol
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.roster import Roster
from edgesdk.cluster.transport.requests import request
from edgesdk.cluster.transport.tls import SELF_REVOKED
from edgesdk.cluster.verbs import CONNECTED_PEERS
from edgesdk.config import Config, load_config, state_directory
from edgesdk.config.editing import set_values
from edgesdk.errors import EdgeError, UsageError
from edgesdk.site.edits.node_lists import spares_of
from edgesdk.site.edits.overlay import BUILT_IN
from edgesdk.site.edits.setup import check_owner, is_connected, membership_values, site_folder
from edgesdk.site.edits.takeover import back_up
from edgesdk.support.listen import is_loopback_url

_BROWSE_S = 2.0
_ASK_S = 5.0


class Rejoined(NamedTuple):
    """Names the new *editor*, the settings that were *removed* from the file, and its *backup*."""

    editor: str
    removed: list[str]
    backup: Path


def rejoin(file: Path, token: JoinToken) -> Rejoined:
    """Moves the editor of *file* to the cluster of *token*, with its name, state and history.

    Raises EdgeError, and *file* is then unchanged.
    """
    config = load_config(file, warns=False)
    assert config.cluster is not None
    credentials = Credentials.read(config.cluster.bundle)
    editor = _successor(config, credentials, token)
    if editor is None:
        raise UsageError(
            f"{file} is in a cluster already, and the token is not from a node that has taken over "
            f"its cameras. To leave the cluster anyway, delete the folder {site_folder(config)}, "
            "and [cluster] and the nodes keys in the file"
        )

    check_owner(file)
    changes = _without_shared_settings(config, editor)
    suffix = secrets.token_hex(4)
    bundle = site_folder(config) / f"node-{suffix}.bundle"
    try:
        trial = back_up(file)  # an edit that fails must not use up the token
        try:
            set_values(trial, changes)
        finally:
            trial.unlink()
        enrolment = enrol(token, credentials.node_id, bundle)
        backup = back_up(file)
        set_values(file, changes | membership_values(bundle, enrolment))
    except OSError as error:
        raise UsageError(f"{error.filename} cannot be written: {error.strerror}") from None

    with suppress(OSError):  # or a later takeover by this node would revive the old cluster
        bundle.with_name("authority").rename(bundle.with_name(f"authority-{suffix}.bak"))
    removed = [".".join(path) for path, value in changes.items() if value is None]
    return Rejoined(editor, removed, backup)


def _successor(config: Config, credentials: Credentials, token: JoinToken) -> str | None:
    """Returns the listed node that has issued *token*, if it no longer accepts this node."""
    listed = {node for camera in config.cameras.values() for node in camera.nodes}
    listed.update(*spares_of(config).values())
    roster = Roster(state_directory(config.node), credentials)
    cluster = token.fingerprint.hex()
    is_same_cluster = credentials.fingerprint.startswith(cluster)
    for node in sorted(listed):
        address = roster.address_of(node)
        if address is None or address[0] != token.host or is_connected(config, node):
            continue
        if not is_same_cluster or _is_removed(credentials, address):
            return node

    assert config.cluster is not None
    if listed and config.cluster.discovery:  # its address may have changed meanwhile
        _, foreign_nodes = browse(credentials, _BROWSE_S)
        for announcement in foreign_nodes:
            is_inviter = announcement.has_authority and cluster.startswith(announcement.cluster)
            if is_inviter and announcement.node_id in listed - {credentials.node_id}:
                return announcement.node_id
    return None


def _is_removed(credentials: Credentials, peer: tuple[str, int]) -> bool:
    try:
        request(credentials, peer, CONNECTED_PEERS.verb, None, timeout=_ASK_S)
    except EdgeError as error:
        return credentials.is_revoked or SELF_REVOKED in str(error)
    return False


def _without_shared_settings(config: Config, editor: str) -> dict[tuple[str, ...], Any]:
    """Returns the edits that remove what *editor* has taken over. A rule that stayed would override
    the editor's, and a camera would outlive its deletion there."""
    spares = spares_of(config)
    taken = [name for name in spares if editor in (*config.cameras[name].nodes, *spares[name])]
    changes: dict[tuple[str, ...], Any] = {("cameras", name): None for name in taken}

    def narrow(
        section: str, name: str, cameras: tuple[str, ...] | None, *, must_stay: bool
    ) -> None:
        covered = list(config.cameras if cameras is None else cameras)
        remaining = [camera for camera in covered if camera not in taken]
        if remaining == covered or (cameras is None and must_stay):
            return
        if remaining or must_stay:
            changes[section, name, "cameras"] = remaining
        else:
            changes[section, name] = None

    has_own_cameras = len(taken) < len(config.cameras)
    for name, app in config.apps.items():
        needs_own_code = not config.node.programs and not app.app.startswith(BUILT_IN)
        selects_cameras = app.cameras is None and has_own_cameras
        narrow("apps", name, app.cameras, must_stay=needs_own_code or selects_cameras)
    for name, rule in config.notifications.items():
        if rule.place is not None:
            continue
        is_local = is_loopback_url(rule.url) or (rule.problems and config.serve is not None)
        narrow("notifications", name, rule.cameras, must_stay=is_local and rule.cameras is None)

    changes["cluster", "authority"] = None
    if config.serve is not None and config.serve.authority is not None:
        changes["serve", "authority"] = None
    return changes
