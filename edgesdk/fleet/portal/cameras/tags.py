"""Converts tags, which decide who sees a camera, to and from their stored form. Pure.

A camera's stored tags are separated by blanks, so a blank inside a tag is stored as a control
character. Releases up to 0.10 split a camera's tags at every blank; see :mod:`.doubtful_tags`.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from edgesdk.errors import PortalError

# Python counts it as white space, so no earlier release has stored it in a camera's tags.
_BLANK = "\x1f"
_SEPARATOR = re.compile(r"[,;|\r\n]")

HAS_TAG_SQL = "instr(' ' || tags || ' ', ' ' || ? || ' ')"
"""The condition that a camera has a tag. Its parameter is the :func:`stored_tag`."""


def stored_tags(text: str) -> str:
    """Returns the stored form of the tags in *text*, which commas, semicolons or bars separate."""
    names = (" ".join(name.split()) for name in _SEPARATOR.split(text))
    return " ".join(stored_tag(name) for name in names if name)


def stored_tag(name: str) -> str:
    """Returns the stored form of one tag."""
    return name.replace(" ", _BLANK)


def tag_names(stored: str) -> list[str]:
    """Returns a camera's *stored* tags as users see them."""
    return [tag_name(tag) for tag in stored.split(" ") if tag]


def tag_name(stored: str) -> str:
    """Returns one *stored* tag as users see it."""
    return stored.replace(_BLANK, " ")


def is_swallowed(name: str, stored: str) -> bool:
    """Returns whether a camera's *stored* tags have the words of *name*, but not that tag."""
    return f" {name} " in f" {tag_name(stored)} " and name not in tag_names(stored)


def account_tag(text: str, camera_tags: Collection[str]) -> str:
    """Returns the stored form of an account's new tag. *camera_tags* are the cameras' stored tags.

    A tag may precede its cameras. Raises PortalError for several tags, and for a near miss.
    """
    name = " ".join(text.split())
    if _SEPARATOR.search(name):
        raise PortalError(
            f"the tag {name[:60]!r}: an account has only one tag; give its cameras a common one"
        )
    used_names = {used_name for tags in camera_tags for used_name in tag_names(tags)}
    if name and name not in used_names:
        for used_name in sorted(used_names):
            if used_name.casefold() == name.casefold():
                raise PortalError(f"no camera has the tag {name!r}; did you mean {used_name!r}?")
        if any(f" {name} " in f" {tags} " for tags in camera_tags):
            raise PortalError(
                f"no camera has the tag {name!r}, but some have its words as separate tags: edit "
                "their tags, or import their list again"
            )
    return stored_tag(name)
