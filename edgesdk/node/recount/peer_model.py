"""Fetches a model that only a peer has, for a command on a node's machine."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from edgesdk.cluster.models.optional import WANTED
from edgesdk.cluster.models.stream import unpacked
from edgesdk.cluster.models.sync import ModelSync
from edgesdk.cluster.transport.client import Addressee
from edgesdk.cluster.transport.requests import BulkClient, request
from edgesdk.config import Config
from edgesdk.errors import EdgeError
from edgesdk.models import ModelRegistry
from edgesdk.node.recount.peer_recordings import connected_peers
from edgesdk.runtime.models.optional_host import WantedModel
from edgesdk.support.model_references import split_size


class _Holder(NamedTuple):
    node_id: str
    address: tuple[str, int]


def fetch_from_peers(config: Config, registry: ModelRegistry, reference: str) -> bool:
    """Registers the model that a peer knows by the name *reference*. Returns False if none does,
    or if the node of *config* is not running. Raises EdgeError if the transfer fails."""
    connection = None
    with suppress(EdgeError):
        connection = connected_peers(config)
    if connection is None:
        return False
    credentials, names = connection

    def ask(peer: Addressee, verb: str, body: Any, timeout_s: float) -> Any:
        return request(credentials, peer.address, verb, body, timeout=timeout_s)

    holders = [_Holder(name, address) for address, name in names.items()]
    wanted = WantedModel(reference, split_size(reference)[0])
    for holder, answer in WANTED.ask_all(ask, holders, wanted).answers.items():
        if not answer.card:
            continue
        with tempfile.TemporaryDirectory() as folder:
            stream = Path(folder, "stream")
            stream.write_bytes(answer.card)
            digest = unpacked(stream, stream.with_name("model"), reference="").digest
        ModelSync(registry, ask, partial(BulkClient, credentials)).fetch(digest, [holder])
        return True
    return False
