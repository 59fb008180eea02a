"""A node does not try again and again to load a model for its peers."""

from types import SimpleNamespace

from edgesdk.balance import LoadModel
from edgesdk.cluster.models.placer import ModelPlacer
from edgesdk.cluster.offload.codec import model_key
from edgesdk.cluster.offload.node_scheduler import NodeScheduler
from edgesdk.errors import OutOfMemory
from edgesdk.models import load_card
from tests.waiting import wait_for


def test_a_model_whose_load_has_failed_is_not_offered_to_the_balancer(cards):
    card = load_card(cards.cells)

    def mock_load(card, done):
        done(OutOfMemory("no room"))
        return 0

    manager = SimpleNamespace(models={}, remote={}, load_soon=mock_load, has_runtime=bool)
    manager.costs_ns, manager.expected_ns = lambda card: (), lambda card: 0
    registry = SimpleNamespace(cards=lambda: [card])
    node = SimpleNamespace(model_manager=manager, registry=registry, model_cards=list)
    scheduler = NodeScheduler(list)
    placer = ModelPlacer(node, scheduler, changed=lambda: None)
    placer.start()
    assert scheduler.loadable() == [model_key(card.digest)]

    placer.apply(LoadModel(model_key(card.digest)))()
    wait_for(lambda: not scheduler.loading, "the end of the load")
    placer.close()
    assert scheduler.loadable() == []
