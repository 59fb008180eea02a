"""Composes the commented configuration file that ``edgesdk init`` writes. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

import tomlkit

from edgesdk.errors import UsageError
from edgesdk.node.host.settings import possible_name

_NODE = """\
# Start the node: edgesdk agent --config {file}
# After a change, restart it or send it SIGHUP. Add --check to validate the file first.
schema = 1

[web]
listen = {web}  # live view, events and recordings, for a browser on this machine
# remote = "0.0.0.0:8443"  # for other computers, with sign-in: see edgesdk account --help

[history]
path = "history"  # recordings and events; relative to this file
free = "5%"  # the oldest video is deleted while less disk space is free
"""

_HOME_ASSISTANT = """
[home_assistant]
mqtt = {broker}
images = {images}  # whether the frame of each camera's latest event is published to the broker
"""

_CAMERA = """
[cameras.{key}]
uri = {uri}
title = {title}  # its name in the web UI and in Home Assistant
keep = {keep}  # how long its video is kept; remove this line to record nothing

[apps.{key}]
app = "edgesdk.programs:watch"
cameras = [{name}]
# To count in a zone or across a line, open the camera in the web UI and draw it. For example:
# params = {{ classes = ["person", "car"], zones = {{ porch = [[0, 0.5], [0.6, 0.5], [0, 1]] }} }}
params = {{ classes = ["person"] }}
"""


class NewCamera(NamedTuple):
    """Holds a camera's *name* in results, its display *title*, and its *uri* with credentials."""

    name: str
    title: str
    uri: str


def new_camera(text: str, taken: Collection[str]) -> NewCamera:
    """Reads ``URL`` or ``NAME=URL``, where NAME may be a title such as ``Front door``.

    Raises UsageError if the name is among those *taken*.
    """
    # A URL has a colon, a slash or a question mark before its first equals sign.
    named = re.fullmatch(r"([^=:/?]+)=(.*)", text.strip(), re.DOTALL)
    title, uri = (named[1].strip(), named[2].strip()) if named else ("", text.strip())
    if len(uri) > 1 and uri[0] == uri[-1] and uri[0] in "'\"":  # pasted at the prompt
        uri = uri[1:-1]
    if not any(character.isascii() and character.isalnum() for character in title):
        number = len(taken) + 1
        while f"camera{number}" in taken:
            number += 1
        return NewCamera(f"camera{number}", title or f"Camera {number}", uri)
    name = possible_name(title)
    if name != title:
        name = name.lower()
    if name in taken:
        raise UsageError(f"two cameras have the name {name!r}; rename one")
    return NewCamera(name, title[0].upper() + title[1:], uri)


def first_config(
    cameras: Sequence[NewCamera], *, file: str, web: str, keep: str, mqtt: str | None, images: bool
) -> str:
    """Returns the text of *file*. The other arguments are the values of the keys of their names."""
    text = _NODE.format(file=" ".join(file.split()), web=_quoted(web))
    broker = _quoted(mqtt or "mqtt://user:password@broker")
    home_assistant = _HOME_ASSISTANT.format(broker=broker, images=str(images).lower())
    text += home_assistant if mqtt else re.sub(r"(?m)^(?=.)", "# ", home_assistant)
    for camera in cameras:
        text += _CAMERA.format(
            key=tomlkit.key(camera.name).as_string(),
            name=_quoted(camera.name),
            uri=_quoted(camera.uri),
            title=_quoted(camera.title),
            keep=_quoted(keep),
        )
    return text


def _quoted(text: str) -> str:
    return tomlkit.string(text).as_string()
