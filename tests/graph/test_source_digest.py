"""Everything that a custom operator reads is in its id, or makes the id local to the process."""

import itertools
import sys
import textwrap

import pytest

from edgesdk import load_application
from edgesdk.graph.plan_drawing import as_text

IMPORTS = """\
import collections, dataclasses, enum, functools, logging, math, os, pathlib, re, threading, types
import typing
import msgspec, numpy as np
import edgesdk as edge
"""
OPERATOR = """
@edge.operator(version=1)
def measure(frame):
    return read()
"""
APPLICATION = """
@edge.app
def main(camera):
    return camera.apply(measure)
"""
READ = "\ndef read():\n    return ZONE\n"
FIELD = "\n@dataclasses.dataclass\nclass ZONE:\n    a: list = dataclasses.field(default_factory=%s)"


@pytest.fixture
def planned(tmp_path, monkeypatch, compiled):
    """Compiles a program in a folder of its own, and returns its custom operator."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    numbers = itertools.count()

    def compile_program(text, **neighbours):
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        for name, module_text in neighbours.items():
            (folder / f"{name}.py").write_text(module_text)
        text = textwrap.dedent(text)
        operator = "" if "edge.operator" in text else OPERATOR
        (folder / "app.py").write_text(IMPORTS + text + operator + APPLICATION)
        return compiled(load_application(str(folder / "app.py"))).operators[-1]

    yield compile_program
    for name in ("zones", "helpers"):
        sys.modules.pop(name, None)


# In each program the source that the operator reaches is the same for every {n}.
HASHED = {
    "list": "ZONE = [{n}, 20]" + READ,
    "dict": "ZONE = dict(left=[{n}])" + READ,
    "dict order": "ZONE = dict.fromkeys([{n}, 3 - {n}])" + READ,
    "set": "ZONE = set(['a', 'b', {n}])" + READ,
    "array": "ZONE = np.full((2, 2), {n})" + READ,
    "array shape": "ZONE = np.ones(({n}, 3 - {n}))" + READ,
    "array of objects": "ZONE = np.array([None, {n}])" + READ,
    "numpy scalar": "ZONE = np.float64({n})" + READ,
    "list in a tuple": "ZONE = ([{n}],)" + READ,
    "list or tuple": "ZONE = [[list, tuple][{n} - 1]([1])]" + READ,
    "large integer": "ZONE = {n} << 80" + READ,
    "path": "ZONE = pathlib.Path('{n}')" + READ,
    "pattern": "ZONE = re.compile('{n}')" + READ,
    "namespace": "ZONE = types.SimpleNamespace(left={n})" + READ,
    "built by statements": "ZONE = []\nZONE.append({n})" + READ,
    "library function": "ZONE = [np.min, np.max][{n} - 1]" + READ,
    "library ufunc": "ZONE = [np.floor, np.ceil][{n} - 1]" + READ,
    "partial": "read = functools.partial(max, 0, {n})",
    "field order": "ZONE = collections.namedtuple('Z', ['a b', 'b a'][{n} - 1])(1, 2)" + READ,
    "dataclass": "@dataclasses.dataclass\nclass Z:\n    left: int\nZONE = Z({n})" + READ,
    "field default": "N = {n}\nclass ZONE(typing.NamedTuple):\n    left: int = N" + READ,
    "factory that copies": "N = [{n}]" + FIELD % "N.copy" + READ,
    "partial as a factory": "N = [{n}]" + FIELD % "functools.partial(list, N)" + READ,
    "lambda as a factory": "N = [{n}]" + FIELD % "lambda: list(N)" + READ,
    "library's factory": "N = [list, dict][{n} - 1]" + FIELD % "N" + READ,
    "default in slots": "N = {n}\n@dataclasses.dataclass(slots=True)\nclass ZONE:\n    a: int = N"
    + READ,
    "default of a struct": "N = {n}\nclass ZONE(msgspec.Struct):\n    a: int = N" + READ,
    "factory of a struct": "N = [{n}]\nclass ZONE(msgspec.Struct):\n"
    "    a: list = msgspec.field(default_factory=N.copy)" + READ,
    "slots": "class Z:\n    __slots__ = ('a',)\nZONE = Z()\nZONE.a = {n}" + READ,
    "enum": "class Side(enum.Enum):\n    A = 1\n    B = 2\nZONE = Side({n})" + READ,
    "helper's default": "ZONE = [{n}]\ndef read(zone=ZONE):\n    return zone",
    "helper's keyword default": "N = {n}\ndef read(*, zone=N):\n    return zone",
    "cached helper": "ZONE = {n}\n@functools.cache" + READ,
    "function attribute": "def read():\n    return read.zone\nread.zone = [{n}]",
    "class attribute": "N = [{n}]\nclass ZONE:\n    left = N" + READ,
    "assigned class attribute": "class ZONE:\n    left = 0\nZONE.left = {n}" + READ,
    "base class": "class Base:\n    left = {n}\nclass ZONE(Base):\n    pass" + READ,
    "second lambda": "a = lambda: 0\nb = lambda: {n}\ndef read():\n    return a() + b()",
    "lambdas on a line": "read = [lambda: 1, lambda: 2][{n} - 1]",
    "table of functions": "def a():\n    return {n}\nZONE = dict(a=a)" + READ,
    "second closure": """
        def factory(zone):
            return lambda: zone
        a, b = factory(0), factory([{n}])
        def read():
            return a() + b()
        """,
    "swapped helpers": """
        def one():
            return 1
        def two():
            return 2
        a, b = [(one, two), (two, one)][{n} - 1]
        def read():
            return a() - b()
        """,
    "decorated helper": """
        ZONE = {n}
        def traced(function):
            @functools.wraps(function)
            def wrapper():
                return function()
            return wrapper
        @traced
        def read():
            return ZONE
        """,
    "default of step": """
        N = {n}
        @edge.operator(version=1, stateful=True)
        class measure:
            def step(self, frame, zone=N):
                return zone
        """,
    "initial state": """
        ZONE = [{n}]
        @edge.operator(version=1, state=functools.partial(dict, zone=ZONE))
        def measure(state, frame):
            return state["zone"]
        """,
}


@pytest.mark.slow
@pytest.mark.parametrize("program", HASHED.values(), ids=HASHED)
def test_data_that_an_operator_reads_is_part_of_its_id(planned, program):
    first, again, other = (planned(program.format(n=n)) for n in (1, 1, 2))
    assert first.unhashed == ()
    assert first.id == again.id != other.id


NEIGHBOURS = {
    "imported value": "from zones import ZONE" + READ,
    "imported function": "from zones import read",
    "imported factory": "from zones import read as make" + FIELD % "make" + READ,
    "module attribute": "import zones\ndef read():\n    return zones.ZONE",
    "whole module": "import zones as ZONE" + READ,
}


@pytest.mark.slow
@pytest.mark.parametrize("program", NEIGHBOURS.values(), ids=NEIGHBOURS)
def test_the_users_other_modules_are_followed(planned, program):
    first, again, other = (planned(program, zones=f"ZONE = [{n}]" + READ) for n in (1, 1, 2))
    assert first.id == again.id != other.id


LOCAL = {
    "foreign object": "ZONE = np.random.default_rng(1)" + READ,
    "foreign object in a list": "ZONE = [threading.Event()]" + READ,
    "appended list": "ZONE = [1]\ndef grow():\n    ZONE.append(1)" + READ,
    "assigned item": "ZONE = dict(a=[1])\ndef move():\n    ZONE['a'][0] += 1" + READ,
    "assigned global": "ZONE = 1\ndef move():\n    global ZONE\n    ZONE += 1" + READ,
    "factory that copies a changed list": "N = [1]\ndef grow():\n    N.append(1)"
    + FIELD % "N.copy"
    + READ,
    "accumulator": "ZONE = np.zeros(3)" + READ,
    "empty dict": "ZONE = dict()" + READ,
    "object with state": """
        class Counter:
            def __call__(self):
                self.count = 1
        read = Counter()
        """,
    "class with state": """
        class read:
            count = 0
            @classmethod
            def grow(cls):
                cls.count += 1
        """,
    "list shared by instances": """
        class read:
            history = [1]
            def grow(self):
                self.history.append(1)
        """,
    "counter in a closure": """
        def factory(count):
            @edge.operator(version=1)
            def measure(frame):
                nonlocal count
                count += 1
            return measure
        measure = factory(0)
        """,
    "environment": "def read():\n    return os.environ['ZONE']",
    "globals()": "def read():\n    return globals()['ZONE']",
    "late import": "def read():\n    import zones\n    return zones.ZONE",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", LOCAL.values(), ids=LOCAL)
def test_an_operator_that_reads_anything_else_has_an_id_of_its_own(planned, program):
    first, second = (planned(program, zones="ZONE = 1") for _ in range(2))
    assert first.unhashed
    assert first.id != second.id


def test_a_local_id_survives_a_reload_and_is_explained(write, compiled):
    file = write(
        IMPORTS + "EVENT = threading.Event()\n@edge.app\ndef main(camera):\n"
        "    @edge.operator(version=1)\n    def measure(frame):\n        return EVENT.is_set()\n"
        "    return camera.apply(measure)\n"
    )
    before, after = (compiled(load_application(file)) for _ in range(2))
    assert before.operators[-1].id == after.operators[-1].id
    assert "LOCAL: reads 'EVENT', of type Event" in as_text(after)


# Each with the start of the id that 7956fbe8 gave it, on any Python.
UNCHANGED = {
    "constants": ("ZONE = (1, 2.5, ('a', None))" + READ, "7520b26e7319"),
    "libraries": (
        "from math import pi, sin\ndef read():\n    return np.cos(sin(pi))",
        "0b8410e90c3b",
    ),
    "logger and lock": (
        "log, lock = logging.getLogger(__name__), threading.Lock()\n"
        "def read():\n    with lock:\n        log.info('read')",
        "3fe16b93ea0a",
    ),
    "literal defaults": (
        "def read(a=1, *, b=(-1, 2 / 3), c=np.uint8):\n    return a",
        "99f8cdafc877",
    ),
    "one alias": ("def first():\n    return 1\nread = first", "0815ca19121f"),
    "a list with the name of an attribute": (
        "real = [1]\ndef read():\n    return (1).real\ndef other(real):\n    real.append(1)",
        "01fe3ab0d288",
    ),
    "an operator's default": (
        "N = [1]\n@edge.operator(version=1)\ndef measure(frame, zone=N):\n    return zone",
        "ae355eac560a",
    ),
    "class": (
        """
        @edge.operator(version=1, stateful=True)
        class measure:
            "Has literal attributes."
            LEFT, RIGHT = 1, 2
            WIDTH = RIGHT - LEFT
            CLASSES = ["person"]
            KERNEL = np.ones((3, 3), np.uint8)
            count = 0
            def __init__(self, scale=2):
                self.history = []
            @property
            def size(self):
                return len(self.history)
            @staticmethod
            def half(value, divisor=2):
                return value / divisor
            def step(self, frame):
                self.history.append(self.count)
                self.count += 1
        """,
        "8d12e8733288",
    ),
    "dataclass and enum": (
        """
        @dataclasses.dataclass(frozen=True)
        class Zone:
            left: int = 1
        class Side(enum.Enum):
            LEFT = 1
        def read():
            return Zone(), Side.LEFT
        """,
        "a54852b31c9d",
    ),
    "fields that the source determines": (
        """
        N = 1
        def make():
            return [N]
        @dataclasses.dataclass(slots=True)
        class Zone:
            a: list = dataclasses.field(default_factory=list)
            b: list = dataclasses.field(default_factory=lambda: [N])
            c: list = dataclasses.field(default_factory=make)
            d: object = dataclasses.field(default_factory=collections.deque)
            e: int = dataclasses.field(default=1)
            f: int = 2
        @dataclasses.dataclass
        class Wider(Zone):
            g: int = dataclasses.field(default=3)
        class Row(msgspec.Struct):
            a: int = 1
            b: list = []
        def read():
            return Wider(), Row()
        """,
        "99ac250302ed",
    ),
    "state with defaults": (
        """
        class Tally:
            count = 0
            history = None
        @edge.operator(version=1, state=Tally)
        def measure(state, frame):
            state.count += 1
            state.history = state.history or []
            state.history.append(state.count)
        """,
        "f52d2a202c4e",
    ),
    "state": (
        """
        @edge.operator(version=1, state=dict)
        def measure(state, frame):
            state["count"] = 1
        """,
        "f2735095642a",
    ),
}


@pytest.mark.parametrize(("program", "stored_id"), UNCHANGED.values(), ids=UNCHANGED)
def test_operators_that_read_nothing_more_keep_their_ids(planned, program, stored_id):
    assert planned(program).id[:12] == stored_id
