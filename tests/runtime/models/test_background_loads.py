"""Every caller of ``load_soon`` learns the outcome, whatever else is loading the model."""

from __future__ import annotations

import queue
import threading
from contextlib import closing

import pytest

from edgesdk.errors import ModelError
from edgesdk.models import load_card
from edgesdk.runtime.executor_pool import ExecutorPool
from edgesdk.runtime.models.manager import ModelManager
from edgesdk.runtime.models.session import ModelLoader
from tests.waiting import PATIENCE, wait_for


class HeldLoader(ModelLoader):
    """Loads once it is told to, or raises *error*."""

    def __init__(self):
        super().__init__(threads=1)
        self.proceed = threading.Event()
        self.error = None

    def load(self, card, **options):
        assert self.proceed.wait(PATIENCE)
        if self.error is not None:
            raise self.error
        return super().load(card, **options)


@pytest.fixture
def loader():
    return HeldLoader()


@pytest.fixture
def manager(loader):
    manager = ModelManager(loader, ExecutorPool(lambda outcomes: None), limit=1)
    yield manager
    manager.close()


@pytest.mark.parametrize("first", ["load", "load_soon"])
def test_callers_during_and_after_a_load_get_the_model(first, manager, loader, cards):
    card = load_card(cards.cells)
    outcomes = queue.SimpleQueue()
    threading.Thread(target=getattr(manager, first), args=(card,)).start()
    wait_for(manager.loading, "the start of the load")

    manager.load_soon(card, outcomes.put)
    manager.load_soon(card, outcomes.put)
    loader.proceed.set()
    during = [outcomes.get(timeout=PATIENCE) for _ in range(2)]
    manager.load_soon(card, outcomes.put)

    assert [*during, outcomes.get_nowait()] == [manager.models[card.digest]] * 3
    assert manager.loading() == []


@pytest.mark.parametrize("error", [ModelError("the file is damaged"), MemoryError("no memory")])
def test_all_callers_get_the_error_and_can_try_again(error, manager, loader, cards):
    card = load_card(cards.cells)
    outcomes = queue.SimpleQueue()
    loader.error = error

    manager.load_soon(card, outcomes.put)
    manager.load_soon(card, outcomes.put)
    loader.proceed.set()
    for _ in range(2):
        outcome = outcomes.get(timeout=PATIENCE)
        assert isinstance(outcome, ModelError)
        assert str(error) in str(outcome)
    assert manager.loading() == []

    loader.error = None
    manager.load_soon(card, outcomes.put)
    assert outcomes.get(timeout=PATIENCE) is manager.models[card.digest]


def test_a_standby_offers_a_model_that_it_has_only_loaded(loader, cards):
    pool = ExecutorPool(lambda outcomes: None)
    loader.proceed.set()
    with closing(ModelManager(loader, pool)) as manager:
        model = manager.own(load_card(cards.cells))
        manager.load_soon(model.card)
        assert pool.executor.models() == [model]
