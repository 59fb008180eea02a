"""Monitors the detector pool: node status, throughput and empty responses."""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from edgesdk.integrations.pool.devices import too_slow, with_device_status
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.snapshot import BoxView, ClientView, PoolView

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.integrations.detection import DetectionService
    from edgesdk.runtime import Node


log = logging.getLogger(__name__)

_PERIOD_S = 1.0
_RATE_PERIODS = 10  # periods over which rates are averaged
_MINUTE_PERIODS = 60
_OVERLOAD_FRACTION = 0.8  # losing requests above this fraction of capacity means too few nodes


class _CounterSample(NamedTuple):
    """Cumulative counters at one point in time: responses by client, and *detections* by node."""

    at_s: float
    answered: Mapping[str, int]
    empty: Mapping[str, int]
    detections: Mapping[str, int]


class PoolMonitor:
    """Polls *node* and its peers every second from a dedicated thread.

    *service* provides the client counters. *member* reaches the peers, and is None without a
    cluster.
    """

    def __init__(self, node: Node, service: DetectionService, member: Member | None) -> None:
        self._node = node
        self._service = service
        self._member = member
        self._samples: deque[_CounterSample] = deque(maxlen=_MINUTE_PERIODS + 1)
        self._peer_views: dict[str, BoxView] = {}
        self._view = PoolView()
        self._loop = BackgroundLoop("pool monitor", self.poll, _PERIOD_S, delay_s=_PERIOD_S)

    def start(self) -> None:
        """Starts polling. :meth:`view` is complete when this returns."""
        self.poll()
        self._loop.start()

    def close(self) -> None:
        """Stops polling without waiting. Idempotent."""
        self._loop.stop()

    def view(self) -> PoolView:
        """Returns the latest status. Thread-safe; never blocks."""
        return self._view

    def poll(self) -> None:
        """Samples the counters of the clients and nodes, and updates :meth:`view`."""
        if self._member is not None:
            peer_views = self._member.detection_pool.boxes(self._service.models())
            self._remember(peer_views, self._member.is_removed)
        self._service.peers = [box for box in self._peer_views.values() if not box.away]
        self._service.retry()

        clients = sorted(self._service.clients(), key=lambda client: client.name)
        boxes = [self._node.inference.box(), *self._peer_views.values()]
        now = _CounterSample(
            time.monotonic(),
            {client.name: client.answered for client in clients},
            {client.name: sum(client.nothing.values()) for client in clients},
            {box.name: box.detections for box in boxes},
        )
        self._samples.append(now)

        previous_view = self._view
        self._view = self._summarise(clients, boxes)
        _log_changes(previous_view, self._view)

    def _summarise(self, clients: Sequence[ClientView], boxes: Sequence[BoxView]) -> PoolView:
        """Returns the status as of the latest sample."""
        now = self._samples[-1]
        minute_ago = self._samples[0]
        recent = self._samples[max(-len(self._samples), -_RATE_PERIODS - 1)]
        seconds = max(0.1, now.at_s - recent.at_s)

        answered_by_client = _counter_increases(now.answered, recent.answered)
        empty_by_client = _counter_increases(now.empty, recent.empty)
        detections_by_node = _counter_increases(now.detections, recent.detections)
        answered = answered_by_client.total()
        lost = empty_by_client.total()
        minute_answered = _counter_increases(now.answered, minute_ago.answered).total()
        minute_lost = _counter_increases(now.empty, minute_ago.empty).total()
        minute_requests = minute_answered + minute_lost

        model = _most_requested_model(clients, answered_by_client + empty_by_client)
        limit_ms = self._service.answer_limit_ns / 1e6
        limits = {card.name: limit_ms for card in self._service.required}
        model_limits = {name: limits.get(name, 0.0) for name in (model, *limits) if name}
        boxes = [with_device_status(box, model_limits) for box in boxes]
        capacity_fps = sum(_capacity_fps(box, model) for box in boxes)
        # Losses from a loading model or a node that just left do not indicate low capacity.
        is_overloaded = lost > 0 and (answered + lost) / seconds > _OVERLOAD_FRACTION * capacity_fps
        unanswered_clients = () if answered else +empty_by_client  # + drops the zero counts

        def rate(count: int) -> float:
            return round(count / seconds, 1)

        return PoolView(
            boxes=tuple(replace(b, per_second=rate(detections_by_node[b.name])) for b in boxes),
            clients=tuple(replace(c, per_second=rate(answered_by_client[c.name])) for c in clients),
            model=model,
            per_second=rate(answered),
            possible=round(capacity_fps, 1),
            in_time=minute_answered / minute_requests if minute_requests else None,
            lost_per_second=rate(lost),
            nothing=sum(
                (Counter(client.nothing) for client in clients), self._service.departed_counts
            ),
            one_more=_one_more(boxes, model) if is_overloaded else {},
            blind=self._unavailable_reason(boxes, model_limits, silent=unanswered_clients),
            unheard=self._node.host.publish_error(),
            missing=self._service.missing,
        )

    def _remember(self, peer_views: Sequence[BoxView], is_removed: Callable[[str], bool]) -> None:
        """Updates the peers. Nodes that have left stay listed with their last figures, until they
        are removed from the cluster."""
        present = {box.name: box for box in peer_views}
        for name, before in self._peer_views.items():
            box = present.get(name)
            if box is None or box.away:
                reason = "it has left" if box is None else box.away
                present[name] = replace(before, away=reason, load=0.0, loading=())
        self._peer_views = {n: b for n, b in present.items() if not (b.away and is_removed(n))}

    def _unavailable_reason(
        self,
        boxes: Sequence[BoxView],
        model_limits: Mapping[str, float],
        *,
        silent: Collection[str],
    ) -> str:
        """Returns why detection with one of the *model_limits* models is unavailable, or an empty
        string.

        *model_limits* has the answer limit in milliseconds, or 0, by model. *silent* has the
        clients of the recent requests, if none of them was answered.
        """
        if self._service.given_up:
            return self._service.given_up
        for model, limit_ms in model_limits.items():
            if any(_capacity_fps(box, model) for box in boxes):
                reason = self._service.run_error(model) or too_slow(boxes, model, limit_ms)
                if reason:
                    return reason
            elif problems := self._service.problems(model):
                return problems[0]
            elif any(model in box.loading for box in boxes):
                return f"the model {model} is being loaded"
            else:
                return f"no node runs the model {model}; edgesdk top shows each device's status"

        if not silent:
            return ""
        needs_default = not model_limits and not all(name.startswith("frigate/") for name in silent)
        reason = self._service.no_default if needs_default else ""
        return reason or "none of the last requests was answered"


def _most_requested_model(clients: Sequence[ClientView], requests: Counter[str]) -> str:
    """Returns the model with the most *requests*, given by client. Each client adds one."""
    by_model = Counter[str]()
    for client in clients:
        by_model[client.model] += requests[client.name] + 1
    return max(filter(None, by_model), key=by_model.__getitem__, default="")


def _log_changes(before: PoolView, now: PoolView) -> None:
    if before.boxes:
        online_before = {box.name for box in before.boxes if not box.away}
        online_now = {box.name for box in now.boxes if not box.away}
        online_text = "1 node online" if len(online_now) == 1 else f"{len(online_now)} nodes online"
        for name in sorted(online_now - online_before):
            log.info("%s has joined: %s", name, online_text)
        for name in sorted(online_before - online_now):
            log.warning("%s is offline: %s", name, online_text)

    previous_clients = {client.name for client in before.clients}
    for client in now.clients:
        if client.name not in previous_clients:
            log.info("new client: %s", client.name)

    problems = {(b.name, d.name, d.problem) for b in before.boxes for d in b.device_status}
    for box in now.boxes:
        for device in box.device_status:
            if device.problem and (box.name, device.name, device.problem) not in problems:
                log.warning("%s, %s: %s", box.name, device.name, device.problem)

    if now.blind != before.blind:
        if now.blind:
            log.warning("detection is unavailable: %s", now.blind)
        else:
            log.info("detection is available")


def _capacity_fps(box: BoxView, model: str) -> float:
    return 0.0 if box.away else box.possible.get(model, 0.0)


def _one_more(boxes: Sequence[BoxView], model: str) -> dict[str, float]:
    """Returns the best detections per second among the known nodes, by device combination."""
    rates: dict[str, float] = {}
    for box in boxes:
        kind = " + ".join(box.devices)
        if rate := box.possible.get(model, 0.0):
            rates[kind] = max(rates.get(kind, 0.0), round(rate, 1))
    return rates


def _counter_increases(now: Mapping[str, int], before: Mapping[str, int]) -> Counter[str]:
    """Returns the increase of each counter. A counter that was reset counts from zero."""
    return Counter(
        {k: n - before.get(k, 0) if n >= before.get(k, 0) else n for k, n in now.items()}
    )
