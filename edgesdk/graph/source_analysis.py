"""Analyses Python source and bytecode for :mod:`~edgesdk.graph.source_digest`.

It finds the variables that a file's functions change, the expressions of defaults and class
attributes, and the names that a function uses. It also tells libraries from the user's modules.
"""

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


class _Mutation(NamedTuple):
    """Describes an assignment to an attribute or item, or the use of a mutating method.

    Attributes:
        root: The variable through which the changed object is reached: ``self`` in
            ``self.zones.append(zone)``. Empty if the expression begins with a call.
        path: The attributes that lead from there to the object: ``["zones"]``.
        assigned_attribute: The object's attribute that is assigned or deleted, if any.
    """

    root: str
    path: list[str]
    assigned_attribute: str


def writes_in(file: str) -> Writes:
    """Returns the names that functions in *file* change. Changes through an alias are missed."""
    return _writes("".join(linecache.getlines(file)))


@lru_cache(maxsize=32)
def _writes(text: str) -> Writes:
    writes = Writes(set(), set(), set(), set())
    for node in ast.walk(_parse(text)):
        if isinstance(node, _Function):
            _add_writes(node, writes)
        elif isinstance(node, ast.ClassDef) and _changes_self(node):
            writes.classes.add(node.name)
    return writes


def _changes_self(cls: ast.ClassDef) -> bool:
    """Returns whether a method of *cls*, other than a constructor, changes ``self``."""
    for method in cls.body:
        if not isinstance(method, ast.FunctionDef) or method.name in _CONSTRUCTORS:
            continue
        if any(mutation.root == "self" for mutation in _mutations(method)):
            return True
    return False


def _add_writes(function: ast.AST, writes: Writes) -> None:
    local_names = _local_names(function)
    writes.variables.update(_assigned_names(function) - local_names)
    for root, path, assigned_attribute in _mutations(function):
        writes.containers.update(path)
        if root not in local_names:
            writes.variables.add(root)
        if assigned_attribute and (root == "cls" or root not in local_names):
            writes.attributes.add(assigned_attribute)


def _mutations(function: ast.AST) -> Iterator[_Mutation]:
    """Yields each change that a function makes to an object."""
    for node in _own_nodes(function):
        if not isinstance(node, (ast.Attribute, ast.Subscript)):
            continue
        attribute = getattr(node, "attr", "")
        is_assigned = not isinstance(node.ctx, ast.Load)
        if not is_assigned and attribute not in _MUTATING_METHODS:
            continue

        path: list[str] = []
        target = node.value
        while isinstance(target, (ast.Attribute, ast.Subscript)):
            if isinstance(target, ast.Attribute):
                path.insert(0, target.attr)
            target = target.value
        root = target.id if isinstance(target, ast.Name) else ""
        yield _Mutation(root, path, attribute if is_assigned else "")


def _own_nodes(function: ast.AST) -> Iterator[ast.AST]:
    """Yields the nodes of a function, without those of the functions inside it."""
    stack = list(ast.iter_child_nodes(function))
    while stack:
        node = stack.pop()
        yield node
        if not isinstance(node, _Function):
            stack.extend(ast.iter_child_nodes(node))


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
    statements = _parse(text).body
    if not statements:
        return {}
    definition = statements[0]
    if not isinstance(definition, ast.ClassDef):
        return _defaults(definition)

    expressions: dict[str, ast.expr] = {}
    for statement in definition.body:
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
    """Returns the argument *keyword* if *expression* is a call such as ``field(default=1)``, and
    otherwise *expression* itself. For None, it returns the placeholder name ``_``."""
    if isinstance(expression, ast.Call):
        for argument in expression.keywords:
            if argument.arg == keyword:
                return argument.value
    return expression or ast.Name("_", ast.Load())


def constant_value(expression: ast.expr, names: Mapping[str, object]) -> object:
    """Evaluates an expression of literals, *names*, and pure library calls such as ``np.ones``.

    Raises ValueError if it is any other expression, or if it fails.
    """
    for node in ast.walk(expression):
        if isinstance(node, ast.Call):
            function_name = getattr(node.func, "attr", getattr(node.func, "id", ""))
            is_constant = function_name in _PURE_CALLS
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
    """Returns the names that *code* and its nested functions use as globals, attributes or imports.

    With *instructions*, such as ``LOAD_GLOBAL``, it returns only their arguments.
    """
    names = set(code.co_names)
    if instructions:
        names = {step.argval for step in dis.get_instructions(code) if step.opname in instructions}
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= names_in(constant, *instructions)
    return names


def module_location(module: object) -> str:
    """Returns a module's file, a namespace package's first folder, or an empty text."""
    namespace = getattr(module, "__dict__", {})
    try:
        if file := namespace.get("__file__"):
            return str(file)
        folders = namespace.get("__path__") or ()
        return str(next(iter(folders), ""))
    except (KeyError, AttributeError, TypeError):  # the parent package was unloaded
        return ""


def is_library(module: ModuleType | str | None) -> bool:
    """Returns whether a module, which need not be imported, is installed or part of Python."""
    if isinstance(module, ModuleType):
        return is_library_at(module.__name__, module_location(module))

    package = (module or "builtins").partition(".")[0]
    if package in sys.modules:
        return is_library_at(package, module_location(sys.modules[package]))
    return is_library_at(package, _find_package(package))


@lru_cache(maxsize=1 << 14)  # each load of an application asks about every imported module
def is_library_at(name: str, location: str) -> bool:
    """Returns :func:`is_library` for the module *name*, whose file or folder is *location*."""
    package = name.partition(".")[0]
    if package == "__main__" or package.startswith("edgesdk_app_"):
        return False
    if package == "edgesdk" or not os.path.isabs(location):  # built in, frozen or missing
        return True

    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(location.split(os.sep))
    return is_installed or location.startswith(sysconfig.get_path("stdlib") + os.sep)


def _find_package(package: str) -> str:
    """Returns the folder or file from which *package* would be imported; empty if it is missing."""
    spec = importlib.util.find_spec(package)
    if spec is None:
        return ""
    folders = list(spec.submodule_search_locations or [])
    if folders:
        return folders[0]
    return spec.origin or ""
