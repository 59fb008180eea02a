"""Typed requests, which nodes ask and serve, and the fan-out that sends one to many of them.

It knows no transport, so that any package can declare a request.
"""

from __future__ import annotations

import hashlib
import os
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

import msgspec

from edgesdk.errors import EdgeError, MalformedMessage, PeerError
from edgesdk.support.verbs import Verb, read_body

Body = TypeVar("Body")
Reply = TypeVar("Reply")
Target = TypeVar("Target", bound=Hashable)

Send = Callable[[Target, str, Any, float], Any]
"""Sends a verb and its body to a node with a timeout in seconds, and returns the untrusted reply.
Raises EdgeError. Must be thread-safe."""

UNKNOWN_VERB = "is unknown to this version"
"""Ends a node's refusal of a verb that it lacks. Released nodes give no other sign of that."""

LACKS_REQUEST = "its edgesdk is too old: upgrade it"

OLDEST_RELEASE = "0.10"
"""Nodes of earlier releases are refused."""
UPGRADE_REMEDY = f"upgrade it to {OLDEST_RELEASE} first, or all nodes together"
OLD_TOOL = f"the command's edgesdk is older than {OLDEST_RELEASE}; upgrade it on that machine"
"""Refuses a change whose reply the tool would misread. A tool's hello has no version."""

LONG_REQUEST_S = 70.0
"""The timeout of a request that makes a node work: it answers or aborts within a minute."""

_MAX_THREADS = 32
_MAX_ATTEMPTS = 3

_PARTNER_COUNT = 2
_PARTNER_PERIOD_S = 1800.0
_PARTNER_PHASE = random.SystemRandom().random()  # nodes must not change their partners together


class NodeTooOld(PeerError):
    """Reports a node whose release does not have the request."""


def is_too_old(error: Exception) -> bool:
    """Returns whether *error* is a node's refusal of a request that its release lacks."""
    return UNKNOWN_VERB in str(error)


@dataclass
class Replies(Generic[Target, Reply]):
    """The outcome of a fan-out: each node is in *answers* or in *errors*, in the order given."""

    answers: dict[Target, Reply] = field(default_factory=dict)
    errors: dict[Target, EdgeError] = field(default_factory=dict)

    def reasons(self) -> dict[Target, str]:
        """Returns the message of each error, and :data:`LACKS_REQUEST` for a NodeTooOld."""
        return {
            node: LACKS_REQUEST if isinstance(error, NodeTooOld) else str(error)
            for node, error in self.errors.items()
        }


@dataclass(frozen=True)
class NodeRequest(Generic[Body, Reply]):
    """One kind of request, with the types of its body and its reply.

    reply_type: ``Reply`` again, which msgspec needs at run time.
    timeout_s: for the first attempt.
    total_s: if this is longer, a node that missed the first attempt is asked again for the rest of
        it, because a busy node is not offline. Only for a request that is safe to repeat.
    body_type: ``Body`` again. The default accepts anything, as a request without a body must:
        some releases send ``{}`` in place of None.
    malformed: begins the refusal of a body of another type.
    """

    verb: str
    reply_type: Any
    timeout_s: float
    total_s: float = 0.0
    body_type: Any = Any
    malformed: str = "malformed request"

    def serve(
        self,
        answer: Callable[[str, Body], Reply],
        *,
        for_nodes: bool = False,
        max_bytes: int | None = None,
        check_caller: Callable[[str], None] | None = None,
    ) -> dict[str, Verb]:
        """Returns this request's verb by its name. *for_nodes* and *max_bytes* are as in Verb.

        *answer* takes the calling node's name, which is empty for an administrator, and the
        validated body. *check_caller* may raise EdgeError for that name before the body is read.
        """

        def answer_call(call: tuple[str, Any]) -> Reply:
            caller, body = call
            if check_caller is not None:
                check_caller(caller)
            return answer(caller, self.read_body(body))

        return {self.verb: Verb(answer_call, for_nodes, max_bytes, with_caller=True)}

    def read_body(self, body: Any) -> Body:
        """Validates an untrusted *body*. Raises MalformedMessage."""
        validated: Body = read_body(body, self.body_type, MalformedMessage, self.malformed)
        return validated

    def read_reply(self, reply: Any) -> Reply:
        """Validates an untrusted *reply*. Raises MalformedMessage."""
        try:
            validated: Reply = msgspec.convert(reply, self.reply_type)
        except msgspec.ValidationError as error:
            raise MalformedMessage(
                f"this version of edgesdk cannot read the node's response to {self.verb!r} "
                f"({error}); install the same version on both machines"
            ) from None
        return validated

    def ask(self, send: Send[Target], node: Target, body: Body, *, retry: bool = True) -> Reply:
        """Returns the reply of *node*. Raises EdgeError, which may be NodeTooOld."""
        deadline = time.monotonic() + (self.total_s if retry else 0.0)
        timeout_s = self.timeout_s
        attempts = 0
        while True:
            try:
                return self.read_reply(send(node, self.verb, body, timeout_s))
            except PeerError as error:  # noqa: PERF203
                if is_too_old(error):
                    raise NodeTooOld(str(error), cause=error.cause) from None
                timeout_s = deadline - time.monotonic()
                attempts += 1
                if error.cause != "silent" or timeout_s <= 0 or attempts == _MAX_ATTEMPTS:
                    raise

    def ask_all(
        self, send: Send[Target], nodes: Iterable[Target], body: Body
    ) -> Replies[Target, Reply]:
        """Asks all *nodes* concurrently."""
        return fan_out(lambda node: self.ask(send, node, body), nodes)


def gossip_partners(names: Iterable[str]) -> list[str]:
    """Returns two of *names* at random, for requests that need not go to every peer.

    All callers get the same ones for half an hour, so that they share two connections.
    """
    period = int(time.monotonic() / _PARTNER_PERIOD_S + _PARTNER_PHASE)
    salt = f"{os.getpid()} {_PARTNER_PHASE} {period} "
    ranked = sorted(names, key=lambda name: hashlib.sha256((salt + name).encode()).digest())
    return ranked[:_PARTNER_COUNT]


def fan_out(call: Callable[[Target], Reply], nodes: Iterable[Target]) -> Replies[Target, Reply]:
    """Runs *call* for all *nodes* concurrently, so that one that hangs delays no other.

    An EdgeError is that node's outcome; any other exception is raised once all calls have ended.
    """
    ordered = list(dict.fromkeys(nodes))
    pending = deque(ordered)
    answers: dict[Target, Reply] = {}
    exceptions: dict[Target, Exception] = {}

    def work() -> None:
        while True:
            try:
                node = pending.popleft()
            except IndexError:
                return
            try:
                answers[node] = call(node)
            except Exception as error:
                exceptions[node] = error

    # Daemon threads, unlike an executor's, do not delay the exit of the process.
    count = min(len(ordered), _MAX_THREADS)
    threads = [threading.Thread(target=work, name="fan-out", daemon=True) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    replies: Replies[Target, Reply] = Replies()
    for node in ordered:
        if node in answers:
            replies.answers[node] = answers[node]
        elif isinstance(exception := exceptions[node], EdgeError):
            replies.errors[node] = exception
        else:
            raise exception
    return replies
