"""Describes the public interface of the installed edgesdk, and compares two descriptions.

To pin a release, install it with the ``test`` extra and run this with its Python, outside the
checkout, and with an empty ``XDG_CACHE_HOME``, since a chosen model changes operator ids::

    VENV/bin/python CHECKOUT/tests/compatibility/interface.py > interface.json

Of Python names and environment variables, it describes those that the checkout's manual documents.
A description maps each part to its facts, and each fact's name to a JSON value. It has no prose,
so rewording a docstring or a help text changes nothing.
"""

from __future__ import annotations

import enum
import importlib
import importlib.metadata
import importlib.util
import inspect
import ipaddress
import itertools
import json
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest import mock

Facts = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
CLIENT = ROOT / "native" / "client"


def manual_pages() -> list[str]:
    """Returns the text of each page and example of the manual."""
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
    return [file.read_text("utf-8") for file in files]


def documented_names(page: str) -> set[str]:
    """Returns ``module:name`` for each name on *page* of a module that the page mentions."""
    words = set(re.findall(r"\w+", page))
    paths = set(re.findall(r"\bedgesdk(?:\.\w+)*", page))
    for package, imported in re.findall(r"from (edgesdk[\w.]*) import (\([^)]*|.*)", page):
        paths |= {f"{package}.{name}" for name in re.findall(r"\w+", imported)}

    names = set()
    for dotted in paths:
        module = _module_of(dotted)
        names |= {f"{module.__name__}:{name}" for name in _exports(module) if name in words}
    return names


def _module_of(dotted: str) -> ModuleType:
    """Imports the longest prefix of *dotted* that is a module."""
    try:
        return importlib.import_module(dotted)
    except ModuleNotFoundError as error:
        if not f"{dotted}.".startswith(f"{error.name}."):
            raise  # a dependency is missing, and the description would be incomplete
        return _module_of(dotted.rpartition(".")[0])


def python(names: Iterable[str]) -> Facts:
    """Members, signatures, base classes, enum values and exit codes of *names*, each
    ``module:name``, and the paths by which operator ids know them."""
    from edgesdk.graph.source_digest import _library_name

    facts: Facts = {}
    for name in names:
        path, _, attribute = name.partition(":")
        module = _module_of(path)
        if module.__name__ != path or not hasattr(module, attribute):
            continue

        value = getattr(module, attribute)
        facts |= _describe(name, value)
        if (path_in_ids := _library_name(value)).startswith("edgesdk"):
            facts[f"{name} in operator ids"] = path_in_ids
    return facts


def _exports(module: Any) -> list[str]:
    if hasattr(module, "__all__"):
        return list(module.__all__)
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and (name.isupper() or getattr(value, "__module__", "") == module.__name__)
    ]


def _describe(name: str, value: Any) -> Facts:
    if not str(getattr(value, "__module__", "")).startswith("edgesdk"):
        return {name: None}  # a constant or a type alias
    if isinstance(value, enum.EnumMeta):
        members: Any = value.__members__
        return {name: None} | {f"{name}.{key}": one.value for key, one in members.items()}
    if not inspect.isclass(value):
        return {name: _signature(value) if inspect.isroutine(value) else None}
    facts = {name: None if getattr(value, "_is_protocol", False) else _signature(value)}
    for base in value.__mro__:
        if not base.__module__.startswith("edgesdk"):
            continue
        if base is not value and issubclass(base, Exception):
            facts[f"{name} extends {base.__name__}"] = None
        for member in {*vars(base), *inspect.get_annotations(base)}:
            if not member.startswith(("_", "test_")):
                found = getattr(value, member, None)
                facts[f"{name}.{member}"] = _signature(found) if inspect.isroutine(found) else None
    if issubclass(value, Exception):
        facts[f"{name}.exit_code"] = getattr(value, "exit_code", None)
    return facts


def _signature(function: Any) -> Facts | None:
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    words = []
    for one in parameters:
        default = "" if one.default is one.empty else f"={_literal(one.default)}"
        words.append(f"{_KINDS[one.kind.name]}{one.name}{default}")
    return {"parameters": words}


_KINDS = {
    "POSITIONAL_ONLY": "/",
    "POSITIONAL_OR_KEYWORD": "",
    "VAR_POSITIONAL": "*",
    "KEYWORD_ONLY": ":",
    "VAR_KEYWORD": "**",
}
_PARAMETER = re.compile(r"([/:*]*)([^=]+)(?:=(.*))?", re.DOTALL)


def _literal(value: Any) -> str:
    """Spells a default in a way that no Python version changes; ``...`` for an object."""
    if type(value) is float and value.is_integer():
        return str(int(value))
    if value is None or type(value) in (bool, int, float, str, bytes):
        return repr(value)
    if type(value) in (tuple, list):
        return f"({', '.join(map(_literal, value))})"
    return "..."


def commands() -> Facts:
    """Commands with their arguments, flags and defaults; hidden ones included."""
    from edgesdk.cli.main import command_line

    names = command_line(()).commands
    return dict(_walk("edgesdk", command_line(set(names))))


def _walk(path: str, command: Any) -> Iterator[tuple[str, Any]]:
    arguments, required = [], []
    for one in command.params:
        if one.param_type_name == "argument":
            arguments.append(
                "*rest" if one.nargs == -1 else "/argument" + "=..." * (not one.required)
            )
            continue
        required += [one.opts[0]] * one.required
        for flag in (*one.opts, *one.secondary_opts):
            yield f"{path} {flag}", "switch" if one.is_flag else "takes a value"
            if one.multiple:
                yield f"{path} {flag} is repeatable", None
            if one.default not in (None, False, (), []) and _literal(one.default) != "...":
                yield f"{path} {flag} default", _literal(one.default).strip("'")
    yield path, {"parameters": arguments, "required": required}
    for name, below in getattr(command, "commands", {}).items():
        yield from _walk(f"{path} {name}", below)


def _mocked(function: Callable[..., Any], **given: Any) -> Any:
    """Calls *function* with a mock for each required argument that is not *given*."""
    parameters = inspect.signature(function).parameters.values()
    required = {one.name: mock.MagicMock() for one in parameters if one.default is one.empty}
    return function(**(required | given))


def routes() -> Facts:
    """Methods and paths of the node, the portal and the CodeProject.AI server."""
    from edgesdk.fleet.portal.app import make_portal_app
    from edgesdk.integrations.codeproject import make_codeproject_app
    from edgesdk.node.web.app import make_app

    servers = {
        "node": _mocked(make_app, host="localhost", history=mock.MagicMock()),
        "portal": _mocked(make_portal_app),
        "codeproject": _mocked(make_codeproject_app),
    }
    return {
        f"{server} {method} {re.sub(r'{[^}]*}', '{}', route.path)}": None
        for server, app in servers.items()
        for route in app.routes
        for method in route.methods - {"HEAD"}
        if not route.path.endswith((".css", ".js"))  # only the web UI itself loads these
    }


def metrics() -> Facts:
    """Names, types and labels of the Prometheus metrics."""
    from edgesdk.node.web.metrics import make_registry

    facts: Facts = {}
    for family in _mocked(make_registry).collect():
        if family.name.startswith("edgesdk"):
            facts[family.name] = family.type
            labels = {*family._labelnames, *(k for one in family.samples for k in one.labels)}
            facts |= {f"{family.name} label {label}": None for label in labels}
    return facts


def mqtt() -> Facts:
    """Topics and Home Assistant entities of a node called ``cam1``, as a mock client sees them."""
    from edgesdk.integrations.home_assistant.publisher import HomeAssistant
    from edgesdk.sinks.mqtt import MqttSink

    pool = mock.MagicMock(blind="", per_second=0, in_time=None)
    snapshot = mock.MagicMock(pool=pool)
    with mock.patch("paho.mqtt.client.Client") as make:
        client, online = make.return_value, threading.Event()
        client.publish.side_effect = lambda _, payload, **more: (
            online.set() if payload == "online" else mock.DEFAULT
        )
        publisher = HomeAssistant("mqtt://localhost", "cam1", lambda: snapshot)
        publisher.start()
        client.on_connect(client, None, None, SimpleNamespace(is_failure=False), None)
        online.wait(120)
        publisher.close()
    facts: Facts = {"sink": inspect.signature(MqttSink).parameters["topic"].default}
    for verb in ("publish", "subscribe", "will_set"):
        for call in getattr(client, verb).call_args_list:
            topic = call.args[0]
            facts[f"{verb} {topic}"] = None
            if topic.endswith("/config"):
                entities = json.loads(call.args[1])["cmps"].values()
                facts |= {f"entity {one['uniq_id']}": one["p"] for one in entities}
            if topic.endswith("/state"):
                facts |= {f"{topic} field {key}": None for key in json.loads(call.args[1])}
    return facts


def home_assistant() -> Facts:
    """Topics and entity ids of a camera ``door`` with a zone ``porch`` and its total."""
    from edgesdk.integrations.home_assistant.entities import NodeDetails, components

    stream = ("watch", "door")
    details = NodeDetails(zones={"door watch porch": stream}, with_images=["door"])
    state = {"problem": "", "cameras": {"door": ""}}
    outputs = {"door watch porch total": stream}
    entities = components("cam1", SimpleNamespace(cameras={}), details, state, outputs, [stream])
    facts: Facts = {}
    for entity in entities.values():
        facts[f"entity {entity['uniq_id']}"] = entity["p"]
        for topic in re.findall(r'"(edgesdk/[^"]+)"', json.dumps(entity)):
            facts[f"entity {entity['uniq_id']} topic {topic}"] = None
    return facts


def c() -> Facts:
    """Prototypes, constants and struct fields of the public headers, as they were compiled."""
    from edgesdk.core._native import ffi, lib

    facts: Facts = {}
    for name in dir(lib):
        value = getattr(lib, name)
        facts[name] = value if isinstance(value, int) else ffi.typeof(value).cname
    typedefs, structs, _ = ffi.list_types()
    for name in (*typedefs, *(f"struct {name}" for name in structs)):
        kind = ffi.typeof(name)
        try:
            ffi.new(f"{name} *")  # cffi aborts when asked for the fields of a type it has not used
        except TypeError:  # opaque
            continue
        # Positions, not offsets: those differ between architectures.
        for position, (field, about) in enumerate(getattr(kind, "fields", None) or ()):
            if not field.lstrip("_").startswith(("reserved", "pad")):
                facts[f"{kind.cname}.{field}"] = f"{position}: {about.type.cname}"
    return facts


def c_client() -> Facts:
    """Prototypes, symbol versions, constants and structs of the client in this checkout.

    The Python package does not contain it, so pin it while ``native/client`` is the release's.
    """
    import cffi

    header = (CLIENT / "include/edgesdk/client.h").read_text("utf-8")
    declarations = header.partition('extern "C" {\n#endif')[2].partition("#ifdef __cplusplus")[0]
    # As typedefs, the prototypes have a type without the library being built.
    declarations = re.sub(r"EDGE_API (.*?)(\w+)\(", r"typedef \1(*\2)(", declarations)
    ffi = cffi.FFI()
    ffi.cdef("typedef uint64_t edge_ns; typedef struct edge_detection edge_detection;")
    ffi.cdef(declarations)

    constants = ffi.dlopen(None)
    facts: Facts = {name: getattr(constants, name) for name in dir(constants)}
    for name in ffi.list_types()[0]:
        kind = ffi.typeof(name)
        # Callers allocate the structs, so even an appended field breaks their programs.
        fields = getattr(kind, "fields", None) or ()
        facts[name] = [f"{about.type.cname} {field}" for field, about in fields] or kind.cname

    symbol_map = (CLIENT / "libedgesdk_client.map").read_text("utf-8")
    for version, symbols in re.findall(r"(\S+) \{([^}]*)", symbol_map):
        facts |= {f"{symbol}@{version}": None for symbol in re.findall(r"edge_\w+", symbols)}
    facts["SOVERSION"] = re.search(r"SOVERSION (\d+)", (CLIENT / "CMakeLists.txt").read_text())[1]
    return facts


def client_protocol() -> Facts:
    """Message kinds, statuses and sample messages of the protocol between nodes and clients."""
    from edgesdk.integrations.clients import protocol

    facts: Facts = {"version": protocol.VERSION}
    for numbers in (protocol.MessageKind, protocol.Status):
        facts |= {f"{numbers.__name__}.{member.name}": member.value for member in numbers}

    fields = bytes(range(1, protocol.REQUEST.size + 1))  # each byte differs
    request = protocol.RequestFields.unpack(fields, 1000)
    facts |= {f"request {name}": getattr(request, name) for name in request.__slots__}

    item = protocol.AnswerItem(0.5, (1, 2, 3, 4), 7, "cat")
    facts["answer"] = protocol.pack_answer(request, protocol.Status.OK, 9000, "note", [item]).hex()
    facts["nodes"] = protocol.pack_nodes([(ipaddress.IPv4Address("192.0.2.1"), 7440)]).hex()
    with mock.patch.multiple(protocol, MAX_IN_FLIGHT=3, MAX_IMAGE_BYTES=5):  # a node's own choice
        facts["welcome"] = protocol.pack_welcome("cam1").hex()
    return facts


def sharing_protocol() -> Facts:
    """Verbs, claim states and message fields of the nodes that share cameras."""
    import msgspec

    from edgesdk.history.counts import exchange
    from edgesdk.history.counts.node_counts import CountRequest, NodeCounts
    from edgesdk.history.operations import NodeEvents
    from edgesdk.integrations.clients import relay
    from edgesdk.node import integration_services, peer_cameras, watch_editor
    from edgesdk.site.edits import edits, entries
    from edgesdk.site.sharing import claims, handover, head_exchange

    facts: Facts = {f"ClaimState.{state.name}": state.value for state in claims.ClaimState}
    (message,) = claims.pack_announcement(claims.Announcement(), itertools.count())
    facts["announcement prefix"] = message[:2].hex()

    requests = (
        *(handover.HANDOVER, edits._INDEX, edits._BLOB, relay.FRAMES),
        *(peer_cameras._CAMERAS, peer_cameras._IMAGES, watch_editor._READ, exchange._FETCH),
        *(head_exchange._EXCHANGE, integration_services._RELAY, watch_editor._READ_OWN),
    )
    facts |= {f"verb {request.verb}": None for request in requests}

    messages = {
        "announcement": claims.Announcement,
        "handover": handover.CameraHandover,
        "signed index": entries.SignedIndex,
        "index": entries.CameraIndex,
        "entry": entries.CameraEntry,
        "frame poll": relay.FramePoll,
        "relayed frames": relay.RelayedFrames,
        "live camera": peer_cameras.PeerCamera,
        "images request": peer_cameras._ImagesRequest,
        "images": peer_cameras._Images,
        "watch request": watch_editor._PeerRequest,
        "watch settings": watch_editor.WatchSettings,
        "count request": CountRequest,
        "counts": NodeCounts,
        "copies request": exchange._Request,
        "copies": exchange._Reply,
        "heads request": head_exchange._Request,
        "events": NodeEvents,
    }
    for name, kind in messages.items():
        facts |= _message_fields(name, msgspec.inspect.type_info(kind))
    return facts


def _message_fields(path: str, kind: Any) -> Facts:
    """Describes each struct within the msgspec type *kind* as the call that its sender makes: by
    position if it travels as an array, and by name otherwise. So a new field needs a default."""
    import msgspec

    facts: Facts = {}
    if hasattr(kind, "fields"):
        is_array = getattr(kind, "array_like", isinstance(kind, msgspec.inspect.NamedTupleType))
        words = []
        for field in kind.fields:
            default = "" if field.required else "=..."
            words.append(f"{'' if is_array else ':'}{field.encode_name}{default}")
            facts |= _message_fields(f"{path}.{field.encode_name}", field.type)
        facts[path] = {"parameters": words}

    parts = [getattr(kind, name, None) for name in ("type", "item_type", "value_type")]
    for part in (*parts, *getattr(kind, "types", ()), *getattr(kind, "item_types", ())):
        if part is not None:
            facts |= _message_fields(path, part)
    return facts


def parameters() -> Facts:
    """Parameters of the built-in applications, which configurations set by name."""
    from edgesdk import programs

    return {name: _signature(getattr(programs, name).function) for name in programs.__all__}


def operators() -> Facts:
    """Ids of all operators of the built-in programs and of ``applications.py``."""
    import edgesdk
    from edgesdk import programs
    from edgesdk.models import ModelRegistry

    file = Path(__file__).with_name("applications.py")
    spec = importlib.util.spec_from_file_location("pinned_applications", file)
    # In sys.modules, or the source of its classes is not found and their ids hash bytecode.
    own = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(own)
    registry = ModelRegistry()
    mock_tasks = {"embedder": "embed", "backbone": "raw"}  # the catalogue has no such models

    def resolve(name: str) -> Any:
        if name not in mock_tasks:
            return registry.resolve(name)
        task = mock_tasks[name]
        return SimpleNamespace(name=name, task=task, digest=name, labels={}, backbone=None)

    facts: Facts = {}
    for app in (*vars(own).values(), *vars(programs).values()):
        if isinstance(app, edgesdk.Application):
            plan = edgesdk.compile_applications([(app, "door")], resolve)
            facts |= {f"{app.name} {one.name} {one.id}": None for one in plan.operators}
    return facts


def documents() -> Facts:
    """Keys of the configuration and of model cards, and fields of the JSON documents."""
    from edgesdk.cli.schemas import DOCUMENTS, schema

    def fields(path: str, part: Facts, definitions: Facts) -> Iterator[str]:
        if "$ref" in part:
            name = part["$ref"].rpartition("/")[2]
            rest = {key: value for key, value in definitions.items() if key != name}
            yield from fields(path, definitions.get(name, {}), rest)
        for key, value in part.get("properties", {}).items():
            yield f"{path}.{key}"
            yield from fields(f"{path}.{key}", value, definitions)
        inner = [part.get(key) for key in ("items", "additionalProperties", "then")]
        for value in (*inner, *part.get("anyOf", ()), *part.get("allOf", ())):
            if isinstance(value, dict):
                yield from fields(path, value, definitions)

    schemas = {name: schema(name) for name in DOCUMENTS}
    return {
        f: None for name, one in schemas.items() for f in fields(name, one, one.get("$defs", {}))
    }


def environment() -> Facts:
    """``EDGESDK_*`` variables that the source names, and entry points."""
    import edgesdk

    facts: Facts = {}
    for file in Path(edgesdk.__file__).parent.rglob("*.py"):
        facts |= dict.fromkeys(re.findall(r"\bEDGESDK_[A-Z_]*[A-Z]\b", file.read_text("utf-8")))
    points = importlib.metadata.distribution("edgesdk").entry_points
    return facts | {f"{point.group} {point.name}": None for point in points}


PARTS: dict[str, Callable[[], Facts]] = {
    part.__name__: part
    for part in (
        *(commands, routes, metrics, mqtt, home_assistant, c, c_client, client_protocol),
        *(sharing_protocol, parameters, operators, documents, environment),
    )
}


def describe(part: str, pinned: Iterable[str]) -> Facts:
    """Returns the present facts of *part*. Python names are those among the *pinned* facts."""
    if part == "python":
        return python({re.match(r"[\w.]+:\w+", fact)[0] for fact in pinned})
    return PARTS[part]()


def describe_documented() -> dict[str, Facts]:
    """Returns the facts of all parts, without Python names and variables that the manual omits."""
    pages = manual_pages()
    words = set(re.findall(r"\w+", "\n".join(pages)))
    parts = {"python": python(set().union(*map(documented_names, pages)))}
    parts |= {name: part() for name, part in PARTS.items()}

    for name in ("python", "environment"):
        facts = parts[name].items()
        parts[name] = {fact: value for fact, value in facts if re.split(r"\W", fact)[-1] in words}
    return parts


def breaks(released: Facts, now: Facts) -> list[str]:
    """Returns one line for each fact of *released* that is removed or changed *now*."""
    found = []
    for name, was in released.items():
        if name not in now:
            found.append(f"{name}: removed")
        elif isinstance(was, dict) and isinstance(now[name], dict):
            found += [f"{name}: {problem}" for problem in _refused_calls(was, now[name])]
        elif was is not None and was != now[name]:
            found.append(f"{name}: was {was!r}, is {now[name]!r}")
    return found


def _refused_calls(was: Facts, now: Facts) -> Iterator[str]:
    """Yields each way in which a call that *was* accepted fails or means something else *now*."""
    before, after = (
        [_PARAMETER.fullmatch(word).groups() for word in one["parameters"]] for one in (was, now)
    )
    matched = set()
    for position, (kind, name, default) in enumerate(before):
        if kind.startswith("*"):
            fitting = [n for n, one in enumerate(after) if one[0] == kind]
        elif kind == ":":
            fitting = [n for n, one in enumerate(after) if one[:2] in ((":", name), ("", name))]
        elif kind == "/":
            fitting = [
                n for n, one in enumerate(after) if n == position and one[0] in ("/", "", "*")
            ]
        else:
            fitting = [n for n, one in enumerate(after) if n == position and one[:2] == ("", name)]
        matched.update(fitting)
        if not fitting:
            yield f"parameter {name} is removed or moved"
        elif default is not None and after[fitting[0]][0] != "*":
            current = after[fitting[0]][2]
            if current is None or default not in ("...", current):
                yield f"the default of {name} was {default}, is {current or 'removed'}"
    for position, (kind, name, default) in enumerate(after):
        if position not in matched and default is None and not kind.startswith("*"):
            yield f"new parameter {name} is required"
    for flag in sorted(set(now.get("required", ())) - set(was.get("required", ()))):
        yield f"{flag} is required"


def main() -> None:
    """Prints the description with one fact a line, which keeps diffs readable."""
    sections = []
    for part, described in describe_documented().items():
        facts = sorted(described.items())
        lines = ",\n".join(f"  {json.dumps(name)}: {json.dumps(value)}" for name, value in facts)
        sections.append(f'"{part}": {{\n{lines}\n}}')
    print("{\n" + ",\n".join(sections) + "\n}")


if __name__ == "__main__":
    main()
