"""Words what a classifier has answered for one object of an evaluated frame. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from edgesdk.graph.events import ATTRIBUTES
from edgesdk.graph.operators.state import track_ids
from edgesdk.graph.plan import PlannedOperator

if TYPE_CHECKING:
    from edgesdk.history.replay.evaluation import EvaluatedFrame

_SAME_BOX_PIXELS = 0.1  # results have rounded boxes


def answers_text(planned: PlannedOperator, frame: EvaluatedFrame, row: int) -> str:
    """Returns clauses such as ``; colour is red`` for a *row* in the value of *planned*; nothing
    unless that adds a classifier's answers."""
    if planned.kind == "settle":
        return _settled_text(planned, frame, row)
    if planned.kind != "attach":
        return ""

    earlier = frame.values[planned.inputs[0]].attributes
    text = ""
    for name, column in frame.values[planned.index].attributes.items():
        answers: Any = column[row] if isinstance(column[row], list) else [column[row]]
        if column is not earlier.get(name) and answers and isinstance(answers[0], dict):
            text += f"; {name}: {_listed([(one['label'], one['score']) for one in answers])}"
    return text


def _settled_text(planned: PlannedOperator, frame: EvaluatedFrame, row: int) -> str:
    tracks = frame.values[planned.index]
    attributes = dict(tracks.attributes[ATTRIBUTES][row])
    for box, live in frame.live_attributes:
        if np.allclose(box, tracks.boxes[row], rtol=0, atol=_SAME_BOX_PIXELS):
            attributes |= live

    crops = frame.crop_answers.get(planned.index, {}).get(track_ids(tracks)[row], {})
    text = ""
    for name in crops or [planned.params["name"]]:
        text += f"; {name} is {attributes[name]}" if name in attributes else f"; {name} is unsure"
        if name in crops:
            text += f", from the crops {_listed(crops[name])}"
        elif name not in attributes:
            text += ", and no crop was classified in the seconds before"
    return text


def _listed(answers: list[tuple[str, float]]) -> str:
    return ", ".join(f"{label} {score:.2f}" for label, score in answers) or "without an answer"
