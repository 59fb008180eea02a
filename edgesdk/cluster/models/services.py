"""Combines the services by which a member places, fetches and shares models."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from edgesdk.cluster.models.loaded import LOADED, LoadedModels
from edgesdk.cluster.models.optional import WANTED, OptionalModelExchange
from edgesdk.cluster.models.placer import ModelPlacer
from edgesdk.cluster.models.remote import NOT_READY, RemoteModels
from edgesdk.cluster.models.sync import Ask, ModelSync

if TYPE_CHECKING:
    from edgesdk.balance.interface import Reach
    from edgesdk.balance.membership_peers import PeerRecord
    from edgesdk.cluster.offload.node_scheduler import NodeScheduler
    from edgesdk.cluster.transport.client import Addressee
    from edgesdk.cluster.transport.requests import BulkClient
    from edgesdk.runtime import Node


class MemberModels:
    """Holds the model services of *node*. *ask*, *connect* and *peers* reach the other nodes, and
    the remaining callbacks reach the balancer."""

    def __init__(
        self,
        node: Node,
        scheduler: NodeScheduler,
        ask: Ask,
        connect: Callable[..., BulkClient],
        peers: Callable[[], Sequence[Addressee]],
        *,
        changed: Callable[[], object],
        is_held: Callable[[int, Reach], bool],
        seek_holder: Callable[[int, Reach], bool],
        demand: Callable[[int, int], object],
    ) -> None:
        self._node = node
        self._scheduler = scheduler
        self._peers = peers
        self.placer = ModelPlacer(node, scheduler, changed)
        self.sync = ModelSync(
            node.registry,
            ask,
            connect,
            peers=peers,
            # On a real accelerator, only loading the model shows whether it runs.
            runs=lambda name: node.config.emulated is None or name in node.config.emulated.models,
            has_runtime=node.model_manager.has_runtime,
            own_cards=node.model_cards,
            arrived=self.placer.rescan,
        )
        self.loaded = LoadedModels(node, self.sync, ask, peers)
        self.remote = RemoteModels(node, is_held=is_held, demand=demand)
        self.optional = OptionalModelExchange(node, self.sync, ask, peers, seek_holder)

    def calls(self) -> dict[str, Callable[[Any], Any]]:
        """Returns the handlers by verb. Each takes the request's body."""
        return {
            LOADED.verb: self.loaded.answer,
            WANTED.verb: self.optional.answer,
            NOT_READY.verb: lambda body: list(self.remote.unserved()),
            **self.sync.server.calls(),
        }

    def poll(self, records: Mapping[int, PeerRecord], now_ns: int) -> None:
        local_keys = (*self._scheduler.catalogue, *self._scheduler.residents())
        self.sync.poll(records, local_keys, now_ns)
        self.placer.poll(now_ns)
        self.remote.poll(now_ns)

        # A node that shares cameras must be able to run them when its peers are gone.
        if self._node.pipeline_manager.shared and self._peers():
            for card in self._node.model_manager.awaited_cards():
                self.sync.fetch_soon(card.digest)

    def close(self) -> None:
        self.placer.close()
        self.sync.close()
