"""An operator receives its arguments as in a direct call, and different ones give different ids."""

import collections
import dataclasses
import enum
import math
import pathlib
import random

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph import FrameInfo, FrameView

INFO = FrameInfo(1, 1, 0, 0, 4, 4, 0.0)
FRAME = FrameView(np.zeros((4, 4, 3), np.uint8), "BGR")
Point = collections.namedtuple("Point", "x y")


class Side(enum.IntEnum):
    LEFT = 1


@dataclasses.dataclass(frozen=True)
class Limits:
    low: object


# Few values, many of them equal in Python or in msgpack, so that generated arguments collide.
SCALARS = (
    *(None, True, 1, 1.0, 0.0, -0.0, math.inf, "inf", 1 << 70, "a", b"a", "<set>", "\udc80"),
    *(Side.LEFT, np.int64(1), np.float64(1), np.float32(1), pathlib.Path("a"), min, max),
)


def generated_value(rng, depth=2):
    if depth == 0 or rng.random() < 0.25:
        return rng.choice(SCALARS if rng.random() < 0.5 else (1, 2))
    items = [generated_value(rng, depth - 1) for _ in range(rng.randrange(3))]
    pairs = list(zip(rng.sample("ab", 2), items, strict=False))
    containers = (
        items,
        tuple(items),
        dict(pairs),
        dict(enumerate(items)),
        collections.OrderedDict(pairs),
        collections.defaultdict(rng.choice((int, list)), pairs),
        set(range(len(items))),
        np.ones(len(items), rng.choice((int, float))),
        Point(*[*items, 1, 2][:2]),
        Limits(items),
    )
    return rng.choice(containers[:3] if rng.random() < 0.7 else containers)


@edge.operator(version=1)
def function(frame, a=(1, 2), *, b=None):
    return repr((a, b))


@edge.operator(version=1)
def with_options(frame, a=None, **options):
    return repr((a, options))


@edge.operator(version=1, state=dict)
def with_state(state, frame, **options):
    return repr(options)


@edge.operator(version=1, stateful=True)
@dataclasses.dataclass
class WithFields:
    a: object = dataclasses.field(default_factory=list)
    b: object = 1

    def step(self, frame):
        return repr((self.a, self.b))


DIRECT_CALLS = {
    function: lambda arguments: function(None, **arguments),
    with_options: lambda arguments: with_options(None, **arguments),
    with_state: lambda arguments: with_state({}, None, **arguments),
    WithFields: lambda arguments: WithFields(**arguments).step(None),
}


@pytest.fixture
def applied(compiled):
    def plan_operator(operator, /, **arguments):
        application = edge.app(name="main")(lambda camera: camera.apply(operator, **arguments))
        return compiled(application).operators[-1]

    return plan_operator


@pytest.mark.slow
@pytest.mark.parametrize("operator", DIRECT_CALLS, ids=lambda operator: operator.name)
def test_generated_arguments_give_the_result_of_a_direct_call_and_distinct_ids(applied, operator):
    rng = random.Random(operator.name)
    result_by_id = {}
    for _ in range(600):
        names = rng.sample("ab", rng.choice((0, 1, 1, 1, 2)))
        arguments = {name: generated_value(rng) for name in names}

        planned = applied(operator, **arguments)
        result = planned.start().step(FRAME, INFO)

        assert result == DIRECT_CALLS[operator](arguments)
        assert result_by_id.setdefault(planned.id, result) == result
        assert applied(operator, **arguments).id == planned.id
    assert len(result_by_id) > 150


# Each with the start of the id that c324fc69 gave it.
UNCHANGED = {
    "defaults": ({}, "4b0b886e8db3"),
    "scalars": ({"a": 0.5, "b": "door"}, "2bfdab632639"),
    "list": ({"a": ["person", "car"]}, "8ae6a1a00d29"),
    "list of tuples": ({"a": [(0, 0), (1, 0.5)]}, "0bcc208b8e69"),
    "sorted dict": ({"a": {"car": 1, "person": [(0, 1)]}}, "2b40a296d9d0"),
}


@pytest.mark.parametrize(("arguments", "stored_id"), UNCHANGED.values(), ids=UNCHANGED)
def test_usual_arguments_keep_their_ids(applied, arguments, stored_id):
    assert applied(function, **arguments).id[:12] == stored_id


def test_streams_share_neither_arguments_nor_defaults_with_each_other_or_the_caller(applied):
    @edge.operator(version=1)
    def grow(frame, given, default=[]):  # noqa: B006
        given.append(1)
        default.append(1)
        return len(given), len(default)

    given = [0]
    planned = applied(grow, given=given)
    given.clear()

    assert [planned.start().step(FRAME, INFO) for _ in range(2)] == [(2, 1), (2, 1)]


def test_a_list_stays_a_list_where_an_operator_needs_a_tuple(applied):
    @edge.operator(version=1)
    def prefixed(frame, prefixes):
        return "person".startswith(prefixes)

    assert applied(prefixed, prefixes=("per", "car")).start().step(FRAME, INFO)
    with pytest.raises(edge.GraphError, match=r"prefixed: TypeError: .*tuple.*not list"):
        applied(prefixed, prefixes=["per", "car"]).start().step(FRAME, INFO)


@pytest.mark.parametrize("empty", [[], {}, set(), np.zeros(0)], ids=repr)
def test_an_operator_reads_an_empty_parameter_of_its_application(compiled, empty):
    @edge.app
    def site(camera, *, ignore):
        @edge.operator(version=1)
        def alerts(frame):
            return [label for label in (1, 2) if label not in ignore]

        return camera.apply(alerts)

    first, again, other = (
        compiled(site.with_params(ignore=value)).operators[-1] for value in (empty, empty, [1])
    )
    assert first.start().step(FRAME, INFO) == [1, 2]
    assert first.unhashed == ()
    assert first.id == again.id != other.id
