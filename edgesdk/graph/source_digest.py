"""Hashes the code of a custom operator and everything that it reads.

A walk starts at the operator's function or class, and follows its references through the user's
code. It collects *pieces*: source texts and values, each under a key such as ``def helper``. The
digest is the hash of all pieces. A dependency that cannot be hashed, such as an open file or a
variable that a function changes, is recorded as *unhashed*; the id is then valid in one process.

Operator ids are a stored format. So a value is added to the digest only if the hashed source does
not already determine it, and neither the keys of the pieces nor the order of the walk may change.
"""

from __future__ import annotations

import ast
import collections
import dataclasses
import datetime
import enum
import hashlib
import inspect
import logging
import os
import re
import secrets
import sys
import textwrap
import threading
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from fractions import Fraction
from functools import cached_property, partial
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    GenericAlias,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
    UnionType,
)
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import msgspec
import numpy as np

from edgesdk.graph.source_analysis import (
    Writes,
    constant_value,
    initial_values,
    is_library,
    keyword_value,
    names_in,
    writes_in,
)

_Code = FunctionType | type[Any]

# Ids name a function or class by its module. These documented ones have moved, and keep the module
# that stored ids have.
_MODULES_IN_IDS = {
    "edgesdk.inference.artifacts.default_cache": "edgesdk.models.registry",
    "edgesdk.node.check.ConfigReport": "edgesdk.assembly.check",
    "edgesdk.node.check.check_node": "edgesdk.assembly.check",
    "edgesdk.node.running.RunningNode": "edgesdk.assembly.node",
    "edgesdk.node.running.start_node": "edgesdk.assembly.node",
}

_MAX_DEFINITIONS = 1000
_PLAIN_TYPES = (type(None), bool, int, float, str, bytes)
_HASHED_AS_TEXT = (int, str, complex, range, slice, PurePath, Decimal, Fraction, np.dtype)
_TIMES = (datetime.date, datetime.time, datetime.timedelta, datetime.tzinfo)
_SEQUENCES = (list, tuple, collections.deque)
_MAPPINGS = (dict, MappingProxyType, collections.OrderedDict, collections.Counter)
# Values of these types do not affect an operator's result, so they are left out.
_IGNORED_TYPES = (
    logging.Logger,
    type(threading.Lock()),
    type(threading.RLock()),
    GenericAlias,
    UnionType,
)
# The attributes that Python itself puts into a class.
_GENERATED_NAME = re.compile(r"_.*_|_abc_impl|_fields|_field_defaults|_is_(runtime_)?protocol")
# The global variable, in the operator's module, with the random part of its unhashed dependencies.
_NONCE = "__edgesdk_nonce__"
# A file may be edited after its import; the id must describe the code that runs.
_source_cache: WeakKeyDictionary[_Code, str] = WeakKeyDictionary()


class NotHashable(Exception):
    """Reports a dependency of a function that cannot be hashed, by name and type."""


class SourceIdentity(NamedTuple):
    """Identifies a custom operator's code.

    Attributes:
        digest: The hex SHA-256 of its source and of the data that it reads. It is the same in
            every process and on every machine.
        unhashed: Describes each dependency that cannot be hashed, such as ``'model', of type
            InferenceSession``.
        instance: A hash of the identities of the *unhashed* objects, which is different in every
            process. Empty if there are none.
    """

    digest: str
    unhashed: tuple[str, ...]
    instance: str


def identify_source(subject: _Code, state: object = None) -> SourceIdentity:
    """Identifies the operator *subject*, whose initial state is created by *state*.

    It follows global and closure variables, defaults, class attributes, base classes and helper
    functions, also into other modules. Installed libraries are not followed; the operator's version
    covers them.

    Raises NotHashable if one of the operator's own closure variables cannot be hashed.
    """
    walks = [_Walk(subject)]
    if isinstance(state, (FunctionType, type)) and state.__module__ == subject.__module__:
        walks.append(_Walk(state, has_parameters=False))
    elif state is not None:
        walks[0].add_state(state)

    unhashed: dict[str, str] = {}
    for walk in walks:
        unhashed.update(walk.unhashed)
    return SourceIdentity(
        "".join(_sha256(walk.finish()) for walk in walks),
        tuple(unhashed),
        _sha256(unhashed) if unhashed else "",
    )


def source_digest(subject: _Code) -> str:
    """Returns the digest of :func:`identify_source`."""
    return identify_source(subject).digest


def argument_digest(subject: _Code, value: object) -> str:
    """Returns the hex SHA-256 of *value*, an argument of the operator *subject*, with its types and
    the order of its items. Raises NotHashable and RecursionError."""
    return _ArgumentWalk(subject).digest(value)


class _Walk:
    """Collects the pieces of a digest, by key.

    With *has_parameters*, the subject's own defaults are left out: they are operator parameters.

    Attributes:
        unhashed: For the description of each dependency that cannot be hashed, a nonce and the
            addresses of the objects that hold it.
    """

    def __init__(self, subject: _Code, *, has_parameters: bool = True) -> None:
        self.unhashed: dict[str, str] = {}
        self._unhashed_holder_ids: set[int] = set()
        self._pieces: dict[str, Any] = {}
        self._key_by_code: dict[_Code, str] = {}
        # The variable names under which each function or class was reached.
        self._names_by_key: dict[str, set[str]] = collections.defaultdict(set)
        # Maps the key of a variable to the key of its function or class, if their names differ.
        self._aliases: dict[str, str] = {}
        self._visited_modules: set[tuple[str, frozenset[str]]] = set()  # with the attributes read
        self._writes = Writes(set(), set(), set(), set())  # of all files visited so far

        self._subject_module = subject.__module__
        self._subject_functions = list(_functions_of(subject).values())
        self._subject_globals = next(
            (function.__globals__ for function in self._subject_functions), {}
        )
        entry = subject if isinstance(subject, FunctionType) else vars(subject).get("__init__")
        self._function_with_parameters = entry if has_parameters else None
        self._add_code(subject)

    def add_state(self, state: object) -> None:
        """Adds the callable that creates the operator's initial state."""
        self._add_value("state", getattr(state, "__name__", ""), state)

    def finish(self) -> dict[str, Any]:
        """Returns the pieces."""
        # A single alias needs no piece: it can only mean the function whose own name is not used.
        has_several_names = any(len(self._names_by_key[key]) > 1 for key in self._aliases.values())
        if has_several_names or len(self._aliases) > 1:
            return {**self._pieces, "(aliases)": self._aliases}
        return self._pieces

    def _add_code(self, code: _Code) -> str:
        """Adds a function or class with everything that it reads, and returns its key."""
        if code in self._key_by_code:
            return self._key_by_code[code]

        key = f"def {self._key_prefix(code.__module__)}{code.__qualname__}"
        if key in self._pieces:  # lambdas, wrappers and the closures of a factory share a name
            key += f" {len(self._key_by_code)}"
        self._key_by_code[code] = key
        if len(self._key_by_code) > _MAX_DEFINITIONS:
            self._leave_unhashed(f"more than {_MAX_DEFINITIONS} functions", self._subject_globals)
            return key

        self._pieces[key] = _text_of(code)
        expressions = initial_values(self._pieces[key])
        functions = _functions_of(code)
        for function in functions.values():
            self._note_writes(function.__code__.co_filename)

        for name, function in functions.items():
            is_generated = isinstance(code, type) and _is_generated(name, function)
            self._add_globals(function, is_generated)
            self._add_closure(key, function, is_generated)
            if function is not self._function_with_parameters and not is_generated:
                prefix = f"{name}." if isinstance(code, type) else ""
                defaults = {
                    prefix + parameter: value for parameter, value in _defaults(function).items()
                }
                self._add_initial_values(key, defaults, expressions, function.__globals__)

        if isinstance(code, type):
            self._add_class(key, code, expressions, functions.values())
        else:
            self._add_function_attributes(key, code)
        return key

    def _add_globals(self, function: FunctionType, is_generated: bool) -> None:
        """Adds the global variables that *function* reads."""
        namespace = function.__globals__
        code = function.__code__
        module = namespace.get("__name__", "")
        used_names = names_in(code)  # also those of attributes

        # Methods and wrappers that a library wrote, and edgesdk's own operators, read no user data.
        is_library_code = module != self._subject_module and is_library(module)
        if is_generated or is_library_code or module.startswith("edgesdk."):
            for name in sorted(used_names & namespace.keys()):
                self._add_possibly_unused(name, namespace[name])
            return

        loaded_names = names_in(code, "LOAD_GLOBAL", "LOAD_NAME")
        for name in sorted(used_names & namespace.keys()):
            key = self._key_prefix(module) + name
            value = namespace[name]
            if name in loaded_names and name in self._writes.variables and not _is_module(value):
                self._leave_unhashed(f"{name!r}, which a function changes", namespace)
            elif name in loaded_names:
                self._add_value(key, name, value, used_names)
            elif module == self._subject_module:
                self._add_possibly_unused(key, value)

        dynamic_builtins = {"globals", "eval", "exec"} - namespace.keys()
        for name in sorted(loaded_names & dynamic_builtins):
            self._leave_unhashed(f"variables through {name}()", namespace)
        for name in sorted(names_in(code, "IMPORT_NAME")):
            if not is_library(name):
                self._leave_unhashed(f"{name!r}, which it imports when it runs", namespace)

    def _add_possibly_unused(self, key: str, value: object) -> None:
        """Adds *value* if it is plain, or is code from the operator's module.

        The operator may never read it: a global may merely have the name of an attribute that the
        operator uses. Stored ids include such values, so they stay in the digest.
        """
        value = _unwrap_function(value)
        if is_plain(value):
            self._pieces[key] = value
        elif isinstance(value, (FunctionType, type)) and value.__module__ == self._subject_module:
            self._add_code(value)

    def _add_closure(self, key: str, function: FunctionType, is_generated: bool) -> None:
        """Adds the closure variables of *function*. Raises as :func:`identify_source`."""
        is_subject = function in self._subject_functions
        cells = function.__closure__ or ()
        for name, cell in zip(function.__code__.co_freevars, cells, strict=True):
            try:
                value = cell.cell_contents
            except ValueError:  # not yet assigned
                continue
            if name == "__class__":
                continue
            if is_generated:
                self._add_possibly_unused(f"{key} {name}", value)
                continue

            if name in self._writes.variables and not _is_module(value):
                self._leave_unhashed(f"{name!r}, which a function changes", cell)
            elif _is_empty_or_zeros(value) and is_subject:
                # Unlike a module's variable, it is typically a parameter of the application.
                self._pieces[f"{key} {name}"] = {"content": _sha256(self._content(value))}
            else:
                self._add_value(f"{key} {name}", name, value, names_in(function.__code__))

            # Each build of the application would create the value anew, and get another id.
            is_unhashed = not self._unhashed_holder_ids.isdisjoint((id(cell), id(value)))
            is_data = not is_plain(value) and not isinstance(value, (FunctionType, type))
            if is_unhashed and is_data and is_subject:
                raise NotHashable(f"{name!r}, a {type(value).__name__}")

    def _add_class(
        self,
        key: str,
        cls: type[Any],
        expressions: Mapping[str, ast.expr],
        methods: Iterable[FunctionType],
    ) -> None:
        """Adds the bases, attributes and field defaults of *cls*."""
        for base in cls.__bases__:
            if self._is_followed(base):
                self._pieces[f"{key} base {cls.__bases__.index(base)}"] = self._add_code(base)

        attributes = {}
        for name, value in {**vars(cls), **vars(cls).get("_field_defaults", {})}.items():
            if _GENERATED_NAME.fullmatch(name) and name not in expressions:
                continue
            is_data = not callable(value) and not hasattr(type(value), "__get__")
            if is_data and self._writes.changes_attribute(name, value):
                self._leave_unhashed(f"{name!r}, which a function changes", cls)
            elif isinstance(value, enum.Enum) and isinstance(value, cls):
                attributes[name] = value.value
            elif (method := _method_function(value)) is not None:
                if _has_source_outside(cls, name, method):
                    self._add_value(f"{key} {name}", name, method)
            elif is_data or callable(value) or not is_library(type(value).__module__):
                attributes[name] = value

        module_globals = getattr(sys.modules.get(cls.__module__), "__dict__", {})
        namespace = next((function.__globals__ for function in methods), module_globals)
        self._add_initial_values(key, attributes, expressions, namespace)
        self._add_fields(key, cls, expressions, namespace)

    def _add_fields(
        self,
        key: str,
        cls: type[Any],
        expressions: Mapping[str, ast.expr],
        namespace: Mapping[str, Any],
    ) -> None:
        """Adds those defaults of a dataclass or a struct that are not class attributes."""
        for name, default, factory in _field_defaults(cls):
            if factory is not None:
                expression = keyword_value(expressions.get(name), "default_factory")
                self._add_factory(f"{key} {name} factory", factory, expression)
            elif vars(cls).get(name) is not default:  # a class with slots
                expression = keyword_value(expressions.get(name), "default")
                self._add_initial_values(key, {name: default}, {name: expression}, namespace)

    def _add_factory(self, key: str, factory: Any, expression: ast.expr) -> None:
        """Adds a field's *factory*, which is written as *expression*, unless the source has it."""
        names = ast.unparse(expression).split(".")
        is_added = isinstance(factory, (FunctionType, type)) and factory in self._key_by_code
        is_empty_literal = names in (["[]"], ["{}"], ["set()"])  # msgspec makes it a factory
        if is_added or is_empty_literal:
            return

        # The factory ``DEFAULTS.copy`` is identified by the content of ``DEFAULTS``.
        is_copy_method = isinstance(factory, BuiltinMethodType) and factory.__name__ == "copy"
        if not is_copy_method:
            self._add_value(key, names[-1], factory)
        elif names[0] in self._writes.variables:
            self._leave_unhashed(f"{names[0]!r}, which a function changes", factory.__self__)
        else:
            self._add_value(key, names[0], factory.__self__)

    def _add_function_attributes(self, key: str, function: FunctionType) -> None:
        """Adds what the source of *function* omits: a decorator's wrapper, and data attributes."""
        wrapper = function.__code__
        if hasattr(function, "__wrapped__"):  # inspect gave the source of the wrapped function
            if not is_library(function.__globals__.get("__name__")):
                self._pieces[f"{key} wrapper"] = _source(wrapper) or _bytecode([function])
            self._add_value(f"{key} wrapped", function.__name__, function.__wrapped__)
        elif function.__name__ == "<lambda>" and self._pieces[key].count("lambda") > 1:
            self._pieces[f"{key} bytecode"] = _bytecode([function])  # the source is a whole line

        for name, value in vars(function).items():
            if not _GENERATED_NAME.fullmatch(name) and not callable(value):
                self._add_value(f"{key} {name}", name, value)

    def _add_initial_values(
        self,
        key: str,
        values: Mapping[str, object],
        expressions: Mapping[str, ast.expr],
        namespace: Mapping[str, Any],
    ) -> None:
        """Adds the defaults or class attributes among *values* that their source does not fix."""
        # An expression may use library modules, and the values that precede it.
        known_values = {
            name: value
            for name, value in namespace.items()
            if _is_module(value) and is_library(value)
        }
        for name, value in values.items():
            try:
                evaluated = constant_value(expressions[name], known_values)
                is_fixed = evaluated is value or self._content(evaluated) == self._content(value)
            except (KeyError, ValueError, NotHashable, RecursionError):
                is_fixed = False

            if isinstance(value, type) and self._is_followed(value):
                self._add_code(value)  # a nested class
            elif not is_fixed or _is_empty_container(value):
                self._add_value(f"{key} {name}", name, value)
            known_values[name] = value

    def _add_value(
        self, key: str, name: str, value: object, used_names: Iterable[str] = ()
    ) -> None:
        """Adds the *value* of the variable *name*. If it is a module, *used_names* are the
        attributes that may be read from it."""
        value = _unwrap_function(value)
        if is_plain(value):
            self._pieces[key] = value
        elif isinstance(value, ModuleType):
            self._add_module(key, value, frozenset(used_names))
        elif isinstance(value, (FunctionType, type)) and self._is_followed(value):
            code_key = self._add_code(value)
            self._names_by_key[code_key].add(name)
            if name != value.__name__ or not code_key.endswith(value.__qualname__):
                self._aliases[key] = code_key
        elif value is os.getenv or value is os.environ:
            self._leave_unhashed("environment variables", os.environ)
        elif library_name := _library_name(value):
            if name != library_name.rpartition(".")[2]:
                self._pieces[key] = {"library": library_name}
        elif _is_empty_or_zeros(value):  # only of use if something fills it
            self._leave_unhashed(f"{name!r}, an empty {type(value).__name__}", value)
        elif not isinstance(value, _IGNORED_TYPES) and type(value).__module__ != "typing":
            try:
                self._pieces[key] = {"content": _sha256(self._content(value))}
            except (NotHashable, RecursionError):
                self._leave_unhashed(f"{name!r}, of type {type(value).__name__}", value)

    def _add_module(self, key: str, module: ModuleType, used_names: frozenset[str]) -> None:
        """Adds those attributes of a user's *module* that are among *used_names*, or all of them
        if the code may read any."""
        if module is os and used_names & {"environ", "environb", "getenv"}:
            self._leave_unhashed("environment variables", os.environ)
        if is_library(module):
            return

        self._pieces[key] = {"module": module.__name__}
        if (module.__name__, used_names) in self._visited_modules:
            return
        self._visited_modules.add((module.__name__, used_names))
        self._note_writes(getattr(module, "__file__", None) or "")

        attributes = {name for name in vars(module) if not name.startswith("__")}
        read_attributes = used_names & attributes
        may_read_any = not read_attributes or bool(used_names & {"getattr", "vars", "__dict__"})
        writes = self._writes
        for name in sorted(attributes if may_read_any else read_attributes):
            value = getattr(module, name)
            is_changed = name in writes.variables or writes.changes_attribute(name, value)
            if is_changed and not _is_module(value):
                self._leave_unhashed(f"{name!r}, which a function changes", module)
            else:
                self._add_value(self._key_prefix(module.__name__) + name, name, value, used_names)

    def _content(self, value: Any) -> Any:
        """Returns *value* as plain data that names its types. Raises NotHashable."""
        if type(value) in _PLAIN_TYPES and is_plain(value):
            return [type(value).__name__, value]
        if type(value) in _SEQUENCES:
            return [type(value).__name__, [self._content(item) for item in value]]

        value = _unwrap_function(value)
        cls = type(value)
        if isinstance(value, enum.Enum):
            return [self._content(cls), value.name, self._content(value.value)]
        if isinstance(value, (FunctionType, type)) and self._is_followed(value):
            return ["code", self._add_code(value)]
        if library_name := _library_name(value):
            return ["library", library_name]

        if cls is np.ndarray or isinstance(value, np.generic):
            has_objects = value.dtype.hasobject
            data = self._content(value.tolist()) if has_objects else _sha256(value.tobytes())
            return [cls.__name__, str(value.dtype), value.shape, data]
        if isinstance(value, _HASHED_AS_TEXT + _TIMES) and is_library(cls.__module__):
            return [cls.__name__, repr(value)]
        if cls in (set, frozenset):
            return ["set", sorted(_sha256(self._content(item)) for item in value)]
        return [self._content(cls), [self._content(part) for part in self._parts(value)]]

    def _parts(self, value: Any) -> Iterable[object]:
        """Returns the values that make up a container or an object. Raises NotHashable."""
        cls = type(value)
        if isinstance(value, tuple) and hasattr(value, "_fields"):
            return list(value)
        if cls in _MAPPINGS:
            return list(value.items())  # in order, which an operator can observe
        if cls is object:  # a sentinel
            return []
        if cls is bytearray:
            return [bytes(value)]
        if cls is re.Pattern:
            return [value.pattern, value.flags]
        if cls is partial:
            return [value.func, value.args, value.keywords]
        if cls is MethodType:
            return [value.__func__, value.__self__]
        if cls is SimpleNamespace:
            return [vars(value)]
        return self._instance_parts(value)

    def _instance_parts(self, value: Any) -> Iterable[object]:
        """Returns the fields of an instance of a user's class, or of a frozen dataclass.

        Raises NotHashable for any other object, and for one that its own methods change.
        """
        cls = type(value)
        user_classes = [base for base in cls.__mro__ if self._is_followed(base)]
        for base in user_classes:
            self._add_code(base)
        if any(base.__name__ in self._writes.classes for base in user_classes):
            raise NotHashable(cls.__name__)

        classes_except_object = list(cls.__mro__[:-1])
        if user_classes and user_classes == classes_except_object:
            slots: list[str] = []
            for base in user_classes:
                slots.extend(vars(base).get("__slots__", ()))
            fields = {name: getattr(value, name, None) for name in slots if name[:2] != "__"}
            return [fields, getattr(value, "__dict__", None)]
        if dataclasses.is_dataclass(value) and cls.__dataclass_params__.frozen:
            return [getattr(value, field.name) for field in dataclasses.fields(value)]
        raise NotHashable(cls.__name__)

    def _leave_unhashed(self, description: str, holder: object) -> None:
        """Records a dependency that cannot be hashed, by the address of its *holder*."""
        self._unhashed_holder_ids.add(id(holder))
        nonce = self._subject_globals.setdefault(_NONCE, secrets.token_hex(16))
        self.unhashed[description] = self.unhashed.get(description, nonce) + f" {id(holder)}"

    def _note_writes(self, file: str) -> None:
        for names, new_names in zip(self._writes, writes_in(file), strict=True):
            names.update(new_names)

    def _is_followed(self, code: _Code) -> bool:
        """Returns whether the walk hashes the source of *code*, and not just its name."""
        if code.__module__ == self._subject_module or not is_library(code.__module__):
            return True
        # A function from a library's factory has the caller's values in its closure.
        return isinstance(code, FunctionType) and "<locals>" in code.__qualname__

    def _key_prefix(self, module: str | None) -> str:
        # The operator's own module is named after its path, which must not enter the id.
        return "" if module == self._subject_module else f"{module}:"


class _ArgumentWalk(_Walk):
    """Hashes an operator's argument.

    The operator gets a copy of it, so subclasses of containers are accepted too, even those that
    change when they are read, such as a ``defaultdict``.
    """

    def digest(self, value: object) -> str:
        """Returns the hash of *value* and of the code that only it refers to."""
        subject_keys = set(self._pieces)
        subject_unhashed = dict(self.unhashed)
        content = self._content(value)
        if self.unhashed != subject_unhashed:
            raise NotHashable(type(value).__name__)

        new_pieces = {key: piece for key, piece in self.finish().items() if key not in subject_keys}
        return _sha256([content, new_pieces])

    def _parts(self, value: Any) -> Iterable[object]:
        if isinstance(value, dict):
            return [list(value.items()), getattr(value, "default_factory", None)]
        if isinstance(value, (list, tuple)):
            return [list(value), getattr(value, "_fields", None)]
        if isinstance(value, (int, float, str, bytes)):  # of a subclass
            return [repr(value)]
        return super()._parts(value)


def _sha256(data: object) -> str:
    if not isinstance(data, bytes):
        data = msgspec.msgpack.encode(data, order="deterministic")
    return hashlib.sha256(data).hexdigest()


def is_plain(value: object) -> bool:
    """Returns whether *value* is a scalar that msgpack can hold, or a tuple of such."""
    if type(value) is int:
        return -(1 << 63) <= value < 1 << 64
    if type(value) is str:  # file names that are not UTF-8 cannot be encoded
        return re.search("[\ud800-\udfff]", value) is None
    return type(value) in _PLAIN_TYPES or (type(value) is tuple and all(map(is_plain, value)))


def _is_module(value: object) -> bool:
    return isinstance(value, ModuleType)


def _is_empty_container(value: object) -> bool:
    return isinstance(value, (list, dict, set, collections.deque)) and not value


def _is_empty_or_zeros(value: object) -> bool:
    """Returns whether *value* is an empty container, or an array of zeros."""
    if type(value) is np.ndarray:
        return value.dtype.kind in "biuf" and not value.any()
    return _is_empty_container(value)


def _field_defaults(cls: type[Any]) -> Iterator[tuple[str, object, object]]:
    """Yields the name, default and default factory (or None) of the fields that the dataclass or
    struct *cls* declares itself. Required fields are skipped."""
    inherited = [getattr(base, "__dataclass_fields__", {}) for base in cls.__bases__]
    for name, field in vars(cls).get("__dataclass_fields__", {}).items():
        if any(fields.get(name) is field for fields in inherited):
            continue
        if field.default_factory is not dataclasses.MISSING:
            yield name, None, field.default_factory
        elif field.default is not dataclasses.MISSING:
            yield name, field.default, None

    if issubclass(cls, msgspec.Struct):
        # The defaults belong to the last fields.
        names = reversed(cls.__struct_fields__)
        for name, default in zip(names, reversed(cls.__struct_defaults__), strict=False):
            if name in vars(cls) and default is not msgspec.NODEFAULT:
                yield name, default, getattr(default, "factory", None)


def _unwrap_function(value: object) -> Any:
    """Returns the function inside an operator or a library's wrapper object, such as a cache."""
    while not isinstance(value, (FunctionType, type)) and is_library(type(value).__module__):
        wrapped = inspect.getattr_static(value, "__wrapped__", None)
        if not isinstance(wrapped, (FunctionType, type)):
            break
        value = wrapped
    return value


def _library_name(value: object) -> str:
    """Returns the full name of a library's function or class; otherwise an empty text."""
    if isinstance(value, np.ufunc):
        return f"numpy.{value.__name__}"
    if isinstance(value, partial):  # from Python 3.14 on, inspect takes it for a routine
        return ""
    if not isinstance(value, type) and not inspect.isroutine(value):
        return ""
    owner = getattr(value, "__self__", None)
    if owner is not None and not isinstance(owner, (ModuleType, type)):
        return ""  # a bound method
    module = getattr(value, "__module__", None)
    if not is_library(module):
        return ""

    name = getattr(value, "__qualname__", "")
    definition = f"{module}.{name.partition('.')[0]}"
    return f"{_MODULES_IN_IDS.get(definition, module)}.{name}"


def _method_function(member: object) -> FunctionType | None:
    """Returns the function of a method or a property; None for any other class member."""
    if isinstance(member, (staticmethod, classmethod)):
        member = member.__func__
    elif isinstance(member, property):
        member = member.fget
    elif isinstance(member, cached_property):
        member = member.func
    member = _unwrap_function(member)
    return member if isinstance(member, FunctionType) else None


def _functions_of(code: _Code) -> dict[str, FunctionType]:
    """Returns a function, or the methods of a class without their decorators, by name."""
    if isinstance(code, FunctionType):
        return {code.__name__: code}

    functions = {}
    for name, member in vars(code).items():
        method = _method_function(member)
        if method is not None and _is_new_in_python(name, method):
            continue
        if method is not None and isinstance(inner := inspect.unwrap(method), FunctionType):
            functions[name] = inner
        if isinstance(member, property) and isinstance(member.fset, FunctionType):
            functions[f"{name} setter"] = member.fset
    return functions


def _is_generated(name: str, method: FunctionType) -> bool:
    """Returns whether a method was written by ``dataclass``, ``NamedTuple`` or ``Enum``."""
    inner = inspect.unwrap(method)
    module = inner.__globals__.get("__name__", "")
    is_compiled = inner.__code__.co_filename == "<string>" and name.startswith("__")
    return is_compiled or module in ("collections", "dataclasses", "enum", "typing")


def _has_source_outside(cls: type[Any], name: str, method: FunctionType) -> bool:
    """Returns whether the source of *cls* does not determine its *method*, because that is defined
    elsewhere or is wrapped by a decorator."""
    is_defined_in_class = inspect.unwrap(method).__qualname__.startswith(cls.__qualname__)
    if _is_generated(name, method):
        return False
    return not is_defined_in_class or hasattr(method, "__wrapped__")


def _is_new_in_python(name: str, method: FunctionType) -> bool:
    """Returns whether a method exists only from Python 3.13 or 3.14 on, so no id may include it."""
    if name == "__replace__":
        return method.__module__ == "dataclasses"
    return name in ("__annotate__", "__annotate_func__")


def _defaults(function: FunctionType) -> dict[str, object]:
    code = function.__code__
    names = reversed(code.co_varnames[: code.co_argcount])
    positional = zip(names, reversed(function.__defaults__ or ()), strict=False)
    return {**dict(positional), **(function.__kwdefaults__ or {})}


def _text_of(code: _Code) -> str:
    """Returns the source of *code*, or a hash of its bytecode if the source is not available."""
    if code not in _source_cache:
        _source_cache[code] = _source(code) or _bytecode(_functions_of(code).values())
    return _source_cache[code]


def _source(code: _Code | CodeType) -> str:
    try:
        text = textwrap.dedent(inspect.getsource(code))
    except (OSError, TypeError, IndentationError):
        return ""
    return "\n".join(line.rstrip() for line in text.splitlines())


def _bytecode(functions: Iterable[FunctionType]) -> str:
    codes = [function.__code__ for function in functions]
    parts = [repr((code.co_code, code.co_names, _constants(code))) for code in codes]
    return "bytecode " + _sha256("\n".join(parts).encode())


def _constants(code: CodeType) -> list[object]:
    """Returns the constants of *code*. Nested code is expanded, as its repr has an address."""
    constants: list[object] = []
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            constants.append((constant.co_code, constant.co_names, _constants(constant)))
        else:
            constants.append(constant)
    return constants
