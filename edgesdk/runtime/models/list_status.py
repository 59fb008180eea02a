"""Reports which models of its lists each camera uses, and why it does not use a better one."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from edgesdk.graph.model_lists import ListedModel, listed_models
from edgesdk.support.records import ModelShare
from edgesdk.support.time_units import HOUR

if TYPE_CHECKING:
    from edgesdk.runtime.models.model_lists import ModelLists
    from edgesdk.runtime.node_spec import NodeSpec
    from edgesdk.runtime.pipeline_manager import PipelineManager

log = logging.getLogger(__name__)

_WARN_AFTER_NS = HOUR
_NO_SPARE_TIME = (
    "no node has spare time for it within the deadline; raise the deadline, lower its input size, "
    "or add an accelerator"
)
_DROP_TEXTS = {
    "link": "the network has no spare capacity for its frames; improve the link",
    "silent": "the peer's results did not arrive in time; check that node and its link",
}


class ListStatus:
    """Describes the lists of the running cameras. Any thread.

    *refusals* has the latest failed outcome of each optional inference; see
    :class:`~edgesdk.runtime.inference_service.InferenceService`.
    """

    def __init__(
        self,
        lists: ModelLists,
        pipelines: PipelineManager,
        refusals: Mapping[tuple[str, str], tuple[str, str]],
    ) -> None:
        self._lists = lists
        self._pipelines = pipelines
        self._refusals = refusals
        self._logged: set[tuple[str, str]] = set()

    def shares(self, app: str, camera: str) -> list[ModelShare]:
        """Returns the models in the lists of *app* on *camera*, the best first."""
        if self._lists.running is None:
            return []
        spec, plan = self._lists.running
        reasons = {}
        for index, ladder in plan.ladders.items():
            detector = plan.operators[index]
            if (
                detector.better_models
                and detector.camera == camera
                and app in detector.applications
            ):
                for listed in listed_models(plan, detector):
                    reasons[listed.name] = self._reason(spec, listed)
                reasons[ladder.rungs[-1].model] = ""

        use = self._pipelines.result_streams[app, camera].model_use
        return [use.share_of(model, reason) for model, reason in reasons.items()]

    def warnings(self) -> list[str]:
        """Returns a warning for each camera that has used only its last model for an hour.

        Each is logged when it begins.
        """
        warnings = {}
        for (app, camera), stream in self._pipelines.result_streams.items():
            if stream.model_use.fallback_ns < _WARN_AFTER_NS or camera not in self._pipelines.feeds:
                continue
            if shares := self.shares(app, camera):
                reasons = [f"{share.model}: {share.reason}" for share in shares if share.reason]
                warnings[app, camera] = (
                    f"{app} on camera {camera} has used only {shares[-1].model} for over an hour. "
                    + ". ".join(reasons)
                )

        logged, self._logged = self._logged, set(warnings)
        for key in warnings.keys() - logged:
            log.warning("%s", warnings[key])
        return list(warnings.values())

    def _reason(self, spec: NodeSpec, listed: ListedModel) -> str:
        if listed.card is None or not self._lists.is_served(spec, listed):
            return self._lists.problems.get(listed.reference, "no connected node has loaded it")
        dropped, error = self._refusals.get((listed.detector.camera, listed.card.digest), ("", ""))
        if error:
            return f"it failed: {error}"
        return _DROP_TEXTS.get(dropped, _NO_SPARE_TIME) if dropped else ""
