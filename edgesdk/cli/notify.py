"""``edgesdk notify``: sends a test notification."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from typer import Argument, Option

from edgesdk.errors import SinkError, UsageError
from edgesdk.support.redaction import redact

if TYPE_CHECKING:
    from edgesdk.config import NotificationConfig


def notify(
    name: Annotated[
        str | None, Argument(help="The NAME of a [notifications.NAME] table. Default: all.")
    ] = None,
    config: Annotated[
        Path, Option("--config", metavar="FILE", help="Node configuration file (TOML).")
    ] = Path("node.toml"),
) -> None:
    """Send a test message, with an image, to the URL of a notification rule.

    The agent need not be running. Exits with code 7 if a service does not accept the message.

    \b
    Example:
      edgesdk notify porch --config node.toml
    """
    from edgesdk.config import load_config
    from edgesdk.runtime.node_spec import node_name

    settings = load_config(config)
    rules = settings.notifications
    if not rules:
        raise UsageError(f"{config} has no [notifications.NAME] table; add one with a url")
    if name is not None and name not in rules:
        raise UsageError(f"{config} has no [notifications.{name}]; it has: {', '.join(rules)}")

    failures = []
    for rule_name in rules if name is None else [name]:
        failure = _send_test(rule_name, rules[rule_name], node_name(settings.node))
        if failure:
            failures.append(f"{rule_name} was not sent: {failure}")
        else:
            print(f"{rule_name}: sent")
    if failures:
        raise SinkError(f"{'; '.join(failures)}. Check the url, and that the service is running")


def _send_test(name: str, rule: NotificationConfig, node: str) -> str:
    """Returns why the message was not delivered; empty if it was."""
    from edgesdk.integrations.notifications.delivery import NotificationWriter
    from edgesdk.integrations.notifications.message import Notification, local_time
    from edgesdk.node.web.drawing import placeholder
    from edgesdk.sinks.base import WriterUnavailable

    notification = Notification(
        rule=name,
        node=node,
        time=local_time(time.time()),
        event="test",
        title=node,
        message=f"This is a test of the notification rule {name}.",
        jpeg=placeholder("edgesdk test") if rule.image and not rule.problems else None,
    )
    with closing(NotificationWriter(name, rule.url)) as writer:
        try:
            failure = writer.send(notification)
        except WriterUnavailable as error:
            failure = str(error)
        return redact(failure, writer.secrets).rstrip(".")
