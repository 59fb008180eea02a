"""Asks a cluster's nodes for their applications and deployment records."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path

from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.deployment.documents import INVENTORY, ApplicationsReport
from edgesdk.deployment.records import DeploymentRecord, SignedRecord
from edgesdk.errors import MalformedMessage
from edgesdk.support.node_requests import Body, NodeRequest, Reply

_REVOCATIONS = NodeRequest[None, bytes]("revocations", bytes, timeout_s=5.0, total_s=12.0)


def connect(bundle: str | Path | None = None, peers: Sequence[str] | None = None) -> ClusterNodes:
    """Finds the nodes of a cluster as they are now; connect again for a later command.

    Args:
        bundle: An administrator's bundle. Default: ``operator.bundle`` in ``$EDGESDK_CLUSTER`` or
            the current directory.
        peers: ``HOST:PORT`` of nodes to contact first. Default: discover them on the LAN.

    Raises:
        EdgeError: The bundle is unusable, or no node answers.
    """
    return ClusterNodes(None if bundle is None else Path(bundle), list(peers or ()))


class ClusterSurvey:
    """Holds the *inventories* of the nodes of *cluster*, and why the *missing* ones gave none."""

    def __init__(self, cluster: ClusterNodes) -> None:
        self._credentials = cluster.credentials
        # This bundle may predate the removal of an administrator whose records nodes still hold.
        for der in cluster.ask_all(_REVOCATIONS, None).answers.values():
            with suppress(MalformedMessage):
                self._credentials.revocations.offer(der)

        self.inventories, self.missing = ask_nodes(cluster, INVENTORY, None)
        self._trusted: dict[str, SignedRecord] = {}
        self.untrusted: dict[str, str] = {}
        """By application, why a record of it was ignored."""
        signed_records: set[SignedRecord] = set()
        for inventory in self.inventories.values():
            signed_records.update(inventory.records)
        for signed in signed_records:
            with suppress(MalformedMessage):
                self._add_record(signed.record().name, signed)

    def _add_record(self, app: str, signed: SignedRecord) -> None:
        try:
            signed.verify(self._credentials, datetime.now(timezone.utc))
        except MalformedMessage as error:
            self.untrusted[app] = str(error)
        else:
            previous = self._trusted.get(app, signed)
            self._trusted[app] = max(previous, signed, key=SignedRecord.order)

    def record(self, app: str) -> DeploymentRecord:
        """Returns the latest trusted record of *app*; a blank one with revision 0 if none is."""
        if app in self._trusted:
            return self._trusted[app].record()
        return DeploymentRecord(cluster=self._credentials.fingerprint, name=app)

    def deployed(self) -> set[str]:
        """Returns the names of the applications that are or were deployed."""
        names = {*self._trusted, *self.untrusted}
        for inventory in self.inventories.values():
            names.update(row.app for row in inventory.applications if row.origin == "deploy")
        return names

    def version(self, node: str, app: str) -> str:
        """Returns the deployed version of *app* that *node* runs, or an empty text."""
        rows = self.inventories[node].applications
        return next((row.version for row in rows if (row.app, row.origin) == (app, "deploy")), "")


def list_applications(cluster: ClusterNodes) -> ApplicationsReport:
    """Returns the version, state and errors of each application on each node."""
    survey = ClusterSurvey(cluster)
    rows = [row for inventory in survey.inventories.values() for row in inventory.applications]
    notes = {}
    for app in sorted({row.app for row in rows if row.origin == "deploy"}):
        if pinned := sorted(node for pin in survey.record(app).pins for node in pin.nodes):
            notes[app] = (
                f"an unfinished rollout has changed {', '.join(pinned)}; deploy again, or go back "
                f"with: edgesdk deploy --rollback {app}"
            )
        elif app in survey.untrusted:
            notes[app] = f"{survey.untrusted[app]}; nodes cannot catch up until you deploy again"

    rows.sort(key=lambda row: (row.app, row.node))
    return ApplicationsReport(applications=rows, missing=survey.missing, notes=notes)


def ask_nodes(
    cluster: ClusterNodes, request: NodeRequest[Body, Reply], body: Body
) -> tuple[dict[str, Reply], dict[str, str]]:
    """Returns the replies, and why the other nodes gave none."""
    replies = cluster.ask_all(request, body)
    return replies.answers, dict(sorted(replies.reasons().items()))
