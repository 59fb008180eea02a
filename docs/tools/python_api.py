"""Renders the Python reference as plain Markdown, one page per module.

griffe reads the source without importing it, so the pages are the same on every Python version.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import griffe

MODULES = (
    *("edgesdk", "edgesdk.node", "edgesdk.sinks", "edgesdk.values", "edgesdk.errors"),
    *("edgesdk.config", "edgesdk.models", "edgesdk.inference", "edgesdk.capture"),
    *("edgesdk.runtime", "edgesdk.planner", "edgesdk.camera", "edgesdk.core.ring"),
    *("edgesdk.core.packets", "edgesdk.core.results", "edgesdk.core.sched", "edgesdk.testing"),
    "edgesdk.testing.conformance",
)
_CONFIGURATION = "edgesdk.config.schema."
_WIDTH = 100
_INDENTED = r"((?:    .*(?:\n+|\Z))+)"
_Kind = griffe.ParameterKind


def pages() -> dict[str, list[str]]:
    """Returns the paragraphs of each page, by its path in docs/reference without the suffix."""
    package = griffe.load("edgesdk", search_paths=[Path(__file__).parents[2]])
    index = ["| Module | Content |", "| --- | --- |"]
    by_path = {}
    links: dict[str, str] = {}
    for name in MODULES:
        module = package.modules_collection[name]
        summary = " ".join(_description(module).split("\n\n")[0].split())
        index.append(f"| [`{name}`](python/{name}.md) | {summary} |")
        by_path[f"python/{name}"] = list(filter(None, _module_page(module, links)))
    return {"python-api": ["# Python API", "\n".join(index)], **by_path}


def _module_page(module: Any, links: dict[str, str]) -> Iterator[str]:
    """*links* has the section of each object on an earlier page, and receives those of this one."""
    yield f"# {module.path}"
    yield _description(module)
    members = _public_members(module)
    definitions = {name: member for name, member in members.items() if not member.is_attribute}
    elsewhere, sections = [], []
    for name, member in sorted(definitions.items()):
        # A class and a function may differ only in case, which anchors ignore.
        kind = member.kind.value
        if member.canonical_path in links:
            elsewhere.append(f"[`{name}`]({links[member.canonical_path]})")
        else:
            links[member.canonical_path] = f"{module.path}.md#{kind}-{name.lower()}"
            sections += [f"## {kind} {name}", *_definition(name, member)]
    if elsewhere:
        yield f"It also exports {', '.join(elsewhere)}."
    yield _attributes(members, {})
    yield from sections


def _public_members(parent: Any) -> dict[str, Any]:
    members = {}
    for base in parent.mro() if parent.is_class else ():
        if base.name.startswith("_"):  # it has no section of its own
            members |= _public_members(base)
    for name, member in parent.members.items():
        if parent.is_module and parent.exports is not None:
            is_public = name in parent.exports
        else:
            is_public = not (name.startswith("_") or member.is_alias or name == "log")
        if is_public and not member.is_module:
            members[name] = member.final_target if member.is_alias else member
    return members


def _definition(name: str, member: Any) -> Iterator[str]:
    if member.is_function:
        overloads = member.overloads or [member]
        yield _declaration("\n".join(_signature(name, overload) for overload in overloads))
        yield _description(member)
        return
    if member.bases:
        yield f"Bases: {', '.join(f'`{base}`' for base in member.bases)}"
    constructor = member.members.get("__init__")
    if constructor is not None:
        yield _declaration(_signature(name, constructor))
    description, meanings = _split_attributes(_description(member))
    yield description
    if constructor is not None:
        yield _description(constructor)
    members = _public_members(member)
    if member.path.startswith(_CONFIGURATION) and meanings:
        yield "Its fields are the keys in [Configuration](../configuration.md)."
        members = {name: one for name, one in members.items() if name not in meanings}
        meanings = {}
    yield _attributes(members, meanings, constructor)
    for method_name, method in members.items():
        if method.is_function and not _is_for_pytest(method):
            yield f"### {name}.{method_name}"
            yield from _definition(method_name, method)


def _is_for_pytest(method: Any) -> bool:
    """Nobody calls a test or a fixture."""
    decorators = [str(decorator.value) for decorator in method.decorators]
    return method.name.startswith("test_") or any("fixture" in text for text in decorators)


def _split_attributes(description: str) -> tuple[str, dict[str, str]]:
    """Returns *description* without its list of attributes, and their meanings by name."""
    before, _, rest = description.partition("Attributes:\n\n")
    listed, _, after = rest.partition("\n\n")
    return (before + after).strip(), dict(re.findall(r"- `(.+?)`: (.*(?:\n    .*)*)", listed))


def _attributes(members: dict[str, Any], meanings: dict[str, str], constructor: Any = None) -> str:
    """Lists the attributes, except fields of which the *constructor*'s signature says all."""
    items = {name: f"- `{name}`: {meaning}" for name, meaning in meanings.items()}
    for name, member in members.items():
        if not member.is_attribute:
            continue
        is_set_by_constructor = member.labels == {"instance-attribute"} and member.value is not None
        if is_set_by_constructor and not member.docstring:
            continue
        declaration = f"{name}: {_type(member.annotation)}" if member.annotation else name
        if member.value and not is_set_by_constructor and len(_type(member.value)) <= _WIDTH:
            declaration += f" = {_type(member.value)}"
        description = meanings.get(name) or textwrap.indent(_description(member), "    ").strip()
        is_field = constructor is not None and name in constructor.parameters
        if description or not is_field:
            items[name] = f"- `{declaration}`: {description}".removesuffix(": ")
    return "\n".join(items.values())


def _type(expression: Any) -> str:
    """Returns *expression* without the validation details of ``Annotated``."""
    if not isinstance(expression, griffe.Expr) or isinstance(expression, griffe.ExprName):
        return str(expression)
    if isinstance(expression, griffe.ExprSubscript) and str(expression.left) == "Annotated":
        return _type(expression.slice.elements[0])
    return "".join(map(_type, expression))


def _signature(head: str, function: Any) -> str:
    parts: list[str] = []
    for parameter in function.parameters:
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is _Kind.keyword_only and not any(p.startswith("*") for p in parts):
            parts.append("*")
        stars = {_Kind.var_positional: "*", _Kind.var_keyword: "**"}.get(parameter.kind, "")
        text = stars + parameter.name
        if parameter.annotation:
            text += f": {parameter.annotation}"
        if parameter.default is not None and not stars:
            text += f" = {parameter.default}"
        parts.append(text)
        if parameter.kind is _Kind.positional_only:
            parts = [*(part for part in parts if part != "/"), "/"]
    returns = f" -> {function.returns}" if function.name != "__init__" else ""
    signature = f"{head}({', '.join(parts)}){returns}"
    if len(signature) > _WIDTH:
        signature = f"{head}(\n" + "".join(f"    {part},\n" for part in parts) + f"){returns}"
    decorators = function.labels & {"classmethod", "staticmethod"}
    return "".join(f"@{label}\n" for label in decorators) + signature


def _declaration(signature: str) -> str:
    return _code(signature) if "\n" in signature else f"`{signature}`"


def _code(text: str) -> str:
    return f"```python\n{textwrap.dedent(text).strip()}\n```"


def _description(member: Any) -> str:
    """Returns the docstring, with its Sphinx roles, sections and literal blocks as Markdown."""

    def section(match: re.Match[str]) -> str:
        items = re.sub(r"(?m)^(\S[^:\n]*):", r"- `\1`:", textwrap.dedent(match[2]))
        return f"{match[1]}:\n\n{items}"

    text = member.docstring.value if member.docstring else ""
    text = re.sub(r":\w+:`~?(?:edgesdk\.(?:[a-z_]+\.)*)?([^`<]+?)(?:\s<[^`]*>)?`", r"`\1`", text)
    text = re.sub(r"(?<!`)``(?!`)", "`", text)
    text = re.sub(rf"(?m)^(Args|Attributes|Raises):\n{_INDENTED}", section, text)
    text = re.sub(r"(?m)^Examples:\n(?=    )", "Examples:\n\n", text)
    text = re.sub(r"(?m)^:raises ([\w, ]+):", r"\nRaises `\1`:", text)
    text = re.sub(rf":+\n\n{_INDENTED}", lambda match: f":\n\n{_code(match[1])}\n\n", text)
    return re.sub(r"\n{3,}|\n\n:\n\n", "\n\n", text).strip()
