"""Connects a running node to Home Assistant, and follows its reloads."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from edgesdk.config import state_directory
from edgesdk.graph.operators import total_fields
from edgesdk.integrations.home_assistant.activity import ActivityTracker
from edgesdk.integrations.home_assistant.entities import NodeDetails
from edgesdk.integrations.home_assistant.outputs import (
    Quantity,
    custom_outputs,
    output_name,
    planned_measures,
    planned_numbers,
    planned_zones,
)
from edgesdk.integrations.home_assistant.publisher import HomeAssistant
from edgesdk.integrations.home_assistant.shared_cameras import SharedCameraRoles
from edgesdk.integrations.home_assistant.totals import TotalResets
from edgesdk.integrations.problems import StreamName
from edgesdk.runtime.accounting.totals import TotalName, start_of_day

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.runtime import Node
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.support.snapshot import NodeSnapshot


class HomeAssistantLink:
    """Publishes *node* to the broker that its configuration names, if any. Not thread-safe.

    Create it before the node starts, so that it sees the first results. *site_id* returns what the
    ids of shared cameras' devices are derived from.
    """

    def __init__(self, node: Node, site_id: Callable[[], str] = str) -> None:
        self._node = node
        self._site_id = site_id
        self._state = state_directory(node.config.node)
        self._activity = ActivityTracker(
            node.publishes_images,
            feed_of=self._shared_feed,
            speed_unit=lambda: node.config.node.speed_unit,
        )
        self._resets = TotalResets()  # outlives a publisher, as the counters do
        self._publisher: HomeAssistant | None = None
        self._broker: tuple[str, str | None] | None = None
        node.result_store.listeners.append(self._activity.on_result)

    def update(self) -> None:
        """Connects to the configured broker, unless it is the same. Raises EdgeError."""
        node = self._node
        config = self._node.config.effective_home_assistant
        broker = None if config is None else (config.mqtt, config.mqtt_ca)
        if broker == self._broker:
            return
        self.close(delete_images=True)
        if config is not None:
            publisher = HomeAssistant(
                config.mqtt,
                node.name,
                self._snapshot,
                authorities=config.mqtt_ca,
                state=self._state,
                is_host_name=node.config.node.name is None,
                streams=lambda: node.spec.pairs,
                details=self._details,
                activity=self._activity,
                resets=self._resets,
                roles=self._roles,
            )
            publisher.start()
            self._publisher = publisher
            self._broker = broker

    def close(self, *, delete_images: bool = False) -> None:
        """Disconnects. Idempotent."""
        if self._publisher is not None:
            self._publisher.close(delete_images=delete_images)
        self._publisher = None
        self._broker = None

    def problem(self) -> str:
        """Returns why publishing fails; empty if it does not. Thread-safe."""
        publisher = self._publisher
        return "" if publisher is None else publisher.problem()

    def _shared_feed(self, camera: str) -> CameraFeed | None:
        return (
            self._node.feeds.get(camera) if camera in self._node.pipeline_manager.shared else None
        )

    def _roles(self) -> SharedCameraRoles:
        node = self._node
        views = node.host.shared_cameras()
        return SharedCameraRoles(
            self._site_id(),
            shared=node.pipeline_manager.shared.keys(),
            reported=[camera for camera, view in views.items() if view.is_reporter],
            is_editor=node.config.effective_authority is not None,
        )

    def _snapshot(self) -> NodeSnapshot:
        # A node that has joined a pool shows that pool's status, which is another device's.
        return replace(self._node.snapshot(), pool=self._node.host.served_pool())

    def _details(self) -> NodeDetails:
        node = self._node
        plan = node.plan
        spec = node.spec
        assert plan is not None
        zones = planned_zones(plan)
        shared = node.host.shared_cameras()
        has_history = spec.config.history is not None
        totals = self._totals(plan)
        measures = planned_measures(plan, spec.config.node.speed_unit)

        of_nodes: dict[str, list[str]] = {}
        for listed in node.host.listed_nodes().values():
            for camera in listed.cameras:
                of_nodes.setdefault(camera, []).extend(listed.problems)

        places = node.host.places()
        statuses = {} if places is None else places.last_statuses()
        return NodeDetails(
            numbers={**planned_numbers(plan), **totals.numbers, **measures},
            custom=custom_outputs(plan),
            zones=zones,
            occupied={zone for zone in zones if self._activity.is_occupied(zone)},
            failures=node.result_store.failing_streams.failures(),
            recorded={name for name, camera in spec.cameras.items() if has_history and camera.keep},
            with_images={camera for camera in plan.cameras if node.publishes_images(camera)},
            load=node.executor_pool.utilisation(),
            counting_since=totals.counting_since,
            today=totals.today,
            measures={name: self._activity.measure(name) for name in measures},
            without_owner={name: view.problem for name, view in shared.items() if view.problem},
            of_nodes=of_nodes,
            places={name: statuses.get(name) for name in spec.config.places},
        )

    def _totals(self, plan: ExecutionPlan) -> NodeDetails:
        """Returns since when each total has counted, and its sensor for today."""
        day_start = start_of_day(time.time())
        numbers: dict[str, tuple[StreamName, Quantity]] = {}
        counting_since: dict[str, float] = {}
        today = {}
        for (app, camera), outputs in plan.outputs.items():
            for output, index in outputs.items():
                name = TotalName(camera, app, output, plan.operators[index].kind)
                total = self._node.pipeline_manager.totals.get(name)
                prefix = output_name((app, camera), output)
                for field in total_fields(name.kind):
                    sensor = f"{prefix} today" if field == "total" else f"{prefix} {field} today"
                    numbers[sensor] = (app, camera), "total"
                    counting_since[sensor] = day_start
                    today[sensor] = 0 if total is None else total.on_day(day_start).get(field, 0)
                    if total is not None:
                        counting_since[f"{prefix} {field}"] = total.since
        return NodeDetails(numbers=numbers, counting_since=counting_since, today=today)
