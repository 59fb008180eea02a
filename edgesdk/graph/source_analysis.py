"""Answers questions about Python source and bytecode, for operator ids."""

from __future__ import annotations

import ast
import dis
import importlib.util
import linecache
import os
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import CodeType, ModuleType
from typing import NamedTuple

_MUTATING_METHODS = frozenset(
    {"add", "append", "appendleft", "clear", "discard", "extend", "fill", "insert", "pop"}
    | {"popitem", "popleft", "put", "remove", "reverse", "rotate", "setdefault", "sort", "update"}
)
_CONSTRUCTORS = ("__init__", "__post_init__")
# Library functions whose result depends on their arguments only.
_PURE_CALLS = frozenset(
    {"arange", "array", "asarray", "compile", "dict", "eye", "float", "float32", "float64"}
    | {"frozenset", "full", "getStructuringElement", "int", "int32", "linspace", "list", "ones"}
    | {"range", "set", "tuple", "uint8", "zeros"}
)
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class Writes(NamedTuple):
    """Holds the names that a file's functions change.

    Attributes:
        variables: Global and closure variables that are assigned, or whose content is changed.
        attributes: Attributes of such variables, or of ``cls``, that are assigned.
        containers: Attributes of any object whose content is changed.
        classes: Classes with a method, other than a constructor, that changes ``self``.
    """

    variables: set[str]
    attributes: set[str]
    containers: set[str]
    classes: set[str]

    def changes_attribute(self, name: str, value: object) -> bool:
        """Returns whether the attribute *name* of a class or module, now *value*, may change."""
        is_mutable = not isinstance(value, (type(None), int, float, str, bytes))
        return name in self.attributes or (is_mutable and name in self.containers)


def writes_in(file: str) -> Writes:
    """Returns what the functions in *file* change by name. Changes through an alias are missed."""
    return _writes("".join(linecache.getlines(file)))


@lru_cache(maxsize=32)
def _writes(text: str) -> Writes:
    writes = Writes(set(), set(), set(), set())
    for node in ast.walk(_parse(text)):
        if isinstance(node, _Function):
            _add_writes(node, writes)
        elif isinstance(node, ast.ClassDef):
            methods = [item for item in node.body if isinstance(item, ast.FunctionDef)]
            for method in (method for method in methods if method.name not in _CONSTRUCTORS):
                if any(path[0] == "self" for path, _ in _changes(method)):
                    writes.classes.add(node.name)
    return writes


def _add_writes(function: ast.AST, writes: Writes) -> None:
    local_names = _local_names(function)
    writes.variables.update(_assigned_names(function) - local_names)
    for (root, *attributes), assigned in _changes(function):
        writes.containers.update(attributes)
        if root not in local_names:
            writes.variables.add(root)
        if assigned and (root == "cls" or root not in local_names):
            writes.attributes.add(assigned)


def _changes(function: ast.AST) -> Iterator[tuple[list[str], str]]:
    """Yields the path of each object that a function changes, such as ``["self", "zones"]``, and
    the attribute that it assigns, if any. A path that begins with a call has an empty root."""
    for node in _own_nodes(function):
        if not isinstance(node, (ast.Attribute, ast.Subscript)):
            continue
        attribute, is_stored = getattr(node, "attr", ""), not isinstance(node.ctx, ast.Load)
        if not is_stored and attribute not in _MUTATING_METHODS:
            continue
        path, target = [], node.value
        while isinstance(target, (ast.Attribute, ast.Subscript)):
            path += [target.attr] if isinstance(target, ast.Attribute) else []
            target = target.value
        root = target.id if isinstance(target, ast.Name) else ""
        yield [root, *reversed(path)], attribute if is_stored else ""


def _own_nodes(function: ast.AST) -> Iterator[ast.AST]:
    """Yields the nodes of a function, without those of the functions inside it."""
    waiting = list(ast.iter_child_nodes(function))
    while waiting:
        node = waiting.pop()
        yield node
        if not isinstance(node, _Function):
            waiting.extend(ast.iter_child_nodes(node))


def _assigned_names(function: ast.AST) -> set[str]:
    names = [node for node in _own_nodes(function) if isinstance(node, ast.Name)]
    return {name.id for name in names if not isinstance(name.ctx, ast.Load)}


def _local_names(function: ast.AST) -> set[str]:
    names = _assigned_names(function)
    for node in _own_nodes(function):
        if isinstance(node, ast.arg):
            names.add(node.arg)
        elif isinstance(node, (ast.Global, ast.Nonlocal)):
            names.difference_update(node.names)
    return names


def _parse(text: str) -> ast.Module:
    try:
        return ast.parse(text)
    except (SyntaxError, ValueError):  # a notebook cell with magics, or a lambda's partial line
        return ast.Module([], [])


def initial_values(text: str) -> dict[str, ast.expr]:
    """Returns the expressions of the class attributes, or of the defaults, in the source of a class
    or function. Those of methods are named ``method.parameter``."""
    expressions: dict[str, ast.expr] = {}
    for definition in _parse(text).body[:1]:
        expressions.update(_defaults(definition))
        for statement in definition.body if isinstance(definition, ast.ClassDef) else ():
            if isinstance(statement, ast.FunctionDef):
                for name, default in _defaults(statement).items():
                    expressions[f"{statement.name}.{name}"] = default
            elif isinstance(statement, (ast.Assign, ast.AnnAssign)) and statement.value:
                for target in _targets(statement):
                    expressions.update(_unpack_assignment(target, statement.value))
    return expressions


def _targets(statement: ast.Assign | ast.AnnAssign) -> list[ast.expr]:
    return statement.targets if isinstance(statement, ast.Assign) else [statement.target]


def _unpack_assignment(target: ast.expr, value: ast.expr) -> dict[str, ast.expr]:
    if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        pairs = zip(target.elts, value.elts, strict=False)
        return {name.id: item for name, item in pairs if isinstance(name, ast.Name)}
    return {target.id: value} if isinstance(target, ast.Name) else {}


def _defaults(definition: ast.stmt) -> dict[str, ast.expr]:
    if not isinstance(definition, ast.FunctionDef):
        return {}
    arguments = definition.args
    positional = reversed(arguments.posonlyargs + arguments.args)
    pairs = [
        *zip(positional, reversed(arguments.defaults), strict=False),
        *zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True),
    ]
    return {argument.arg: default for argument, default in pairs if default is not None}


def keyword_value(expression: ast.expr | None, keyword: str) -> ast.expr:
    """Returns the argument *keyword* of a call such as ``field(default=1)``, and any other
    *expression* itself. Without one, the result names nothing."""
    for argument in expression.keywords if isinstance(expression, ast.Call) else ():
        if argument.arg == keyword:
            return argument.value
    return expression or ast.Name("_", ast.Load())


def constant_value(expression: ast.expr, names: Mapping[str, object]) -> object:
    """Evaluates an expression of literals, *names*, and pure library calls such as ``np.ones``.

    Raises ValueError if it is any other expression, or if it fails.
    """
    for node in ast.walk(expression):
        if isinstance(node, ast.Call):
            is_constant = getattr(node.func, "attr", getattr(node.func, "id", "")) in _PURE_CALLS
        else:
            is_constant = not isinstance(node, (ast.Subscript, ast.Lambda))
        if not is_constant:
            raise ValueError("the expression is not constant")
    try:
        code = compile(ast.Expression(expression), "<constant>", "eval")
        return eval(code, dict(names))  # noqa: S307  # the user's own code, which has already run
    except Exception as error:
        raise ValueError(f"the expression is not constant: {error}") from None


def names_in(code: CodeType, *instructions: str) -> set[str]:
    """Returns the names that *code* and its nested functions use: as variables, attributes or
    imports, or only as the arguments of the bytecode *instructions*."""
    names = set(code.co_names)
    if instructions:
        names = {step.argval for step in dis.get_instructions(code) if step.opname in instructions}
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= names_in(constant, *instructions)
    return names


def module_location(module: object) -> str:
    """Returns a module's file, a namespace package's first folder, or an empty text."""
    names = getattr(module, "__dict__", {})
    try:
        return str(names.get("__file__") or next(iter(names.get("__path__") or ()), ""))
    except (KeyError, AttributeError, TypeError):  # the parent package was unloaded
        return ""


def is_library(module: ModuleType | str | None) -> bool:
    """Returns whether a module, which need not be imported, is installed or part of Python."""
    name = module.__name__ if isinstance(module, ModuleType) else module or "builtins"
    package = name.partition(".")[0]
    if package == "edgesdk":
        return True
    if package == "__main__" or package.startswith("edgesdk_app_"):
        return False
    if isinstance(module, ModuleType) or package in sys.modules:
        location = module_location(
            module if isinstance(module, ModuleType) else sys.modules[package]
        )
    else:
        spec = importlib.util.find_spec(package)
        folders = list(spec.submodule_search_locations or []) if spec else []
        location = next(iter(folders), (spec.origin or "") if spec else "")
    if not os.path.isabs(location):  # built in, frozen or missing
        return True
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(location.split(os.sep))
    return is_installed or location.startswith(sysconfig.get_path("stdlib") + os.sep)
