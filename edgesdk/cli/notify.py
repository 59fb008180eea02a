"""``edgesdk notify``: sends a test notification."""

from __future__ import annotations

import sys
import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

from typer import Argument, Option

from edgesdk.errors import SinkError, UsageError
from edgesdk.support.redaction import redact

if TYPE_CHECKING:
    from edgesdk.config import NotificationConfig


class _Outcome(NamedTuple):
    failure: str
    lacks_image: bool


def notify(
    name: Annotated[
        str | None, Argument(help="The NAME of a [notifications.NAME] table. Default: all.")
    ] = None,
    config: Annotated[
        Path, Option("--config", metavar="FILE", help="Node configuration file (TOML).")
    ] = Path("node.toml"),
) -> None:
    """Send a test message, with an image, to the URL of a notification rule.

    It warns of a rule that can never fire, and of an image that the service has not taken.
    The agent need not be running. Exits with code 7 if a service does not accept the message.

    \b
    Example:
      edgesdk notify porch --config node.toml
    """
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.node.check import check_rules
    from edgesdk.runtime.node_spec import node_name

    settings = settings_in_site_time(config)
    rules = settings.notifications
    if not rules:
        raise UsageError(f"{config} has no [notifications.NAME] table; add one with a url")
    if name is not None and name not in rules:
        raise UsageError(f"{config} has no [notifications.{name}]; it has: {', '.join(rules)}")

    selected = rules if name is None else {name: rules[name]}
    for warning in check_rules(settings, selected):
        print(f"warning: {warning}", file=sys.stderr)

    failures = []
    for rule_name, rule in selected.items():
        outcome = _send_test(rule_name, rule, node_name(settings.node))
        if outcome.failure:
            failures.append(f"{rule_name} was not sent: {outcome.failure}")
        else:
            print(f"{rule_name}: sent{' without its image' if outcome.lacks_image else ''}")
    if failures:
        raise SinkError(f"{'; '.join(failures)}. Check the url, and that the service is running")


def _send_test(name: str, rule: NotificationConfig, node: str) -> _Outcome:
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
            failure = writer.send(notification, set())
        except WriterUnavailable as error:
            failure = str(error)
        return _Outcome(redact(failure, writer.secrets).rstrip("."), bool(writer.warning))
