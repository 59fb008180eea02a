"""Griffe extension: renders the Sphinx roles and fields of our docstrings as Markdown."""

from __future__ import annotations

import re
from typing import Any

import griffe


class SphinxRoles(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            text = re.sub(r":\w+:`~?([^`]+)`", r"`\1`", obj.docstring.value)
            text = re.sub(r"^:raises (\w+):", r"\nRaises `\1`:", text, flags=re.MULTILINE)
            obj.docstring.value = re.sub(r"::$", ":", text, flags=re.MULTILINE)
