"""Limits password guessing without letting one client lock out everybody. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable

__all__ = ["SignInThrottle"]

WINDOW_S = 3600.0
PER_ACCOUNT_AND_CLIENT = 10
PER_ACCOUNT = 50
PER_CLIENT = 100
_MAX_UNKNOWN_KEYS = 10_000

Attempts = list[tuple[float, str]]  # the time and the client of each


class SignInThrottle:
    """Counts failed sign-ins of the last hour. Time is an argument. Not thread-safe.

    An attempt counts as failed until :meth:`succeeded`, so parallel guesses are limited too.
    """

    def __init__(self) -> None:
        self._accounts: dict[int, Attempts] = {}
        # Anybody can invent names and addresses: these are bounded, and apart from the accounts'
        # counters so that a flood does not evict those.
        self._unknown_keys: OrderedDict[Hashable, Attempts] = OrderedDict()

    def admit(self, account: int | str, client: str, now: float) -> bool:
        """Returns whether a password may be checked now, and counts the attempt if so.

        account: its id, or the name if there is no such account; both are limited alike, so the
        answer does not tell which names exist. client: its address; empty where all clients share
        one, as on loopback, which then has no limit of its own.
        """
        if isinstance(account, int):
            on_account = self._accounts.setdefault(account, [])
        else:
            on_account = self._attempts_of_unknown(("name", account))
        by_client = self._attempts_of_unknown(("client", client)) if client else []
        for attempts in (on_account, by_client):
            attempts[:] = [attempt for attempt in attempts if attempt[0] > now - WINDOW_S]
        if (
            sum(source == client for _, source in on_account) >= PER_ACCOUNT_AND_CLIENT
            or len(on_account) >= PER_ACCOUNT
            or len(by_client) >= PER_CLIENT
        ):
            return False
        on_account.append((now, client))
        by_client.append((now, client))
        return True

    def succeeded(self, account: int, client: str) -> None:
        """Forgets *client*'s failures on *account*; its guesses at other accounts still count."""
        attempts = self._accounts.get(account, [])
        attempts[:] = [attempt for attempt in attempts if attempt[1] != client]
        del self._unknown_keys.get(("client", client), [])[-1:]

    def reset(self, account: int) -> None:
        """Forgets all failures on *account*, whose password is new."""
        self._accounts.pop(account, None)

    def _attempts_of_unknown(self, key: Hashable) -> Attempts:
        attempts = self._unknown_keys.setdefault(key, [])
        self._unknown_keys.move_to_end(key)
        if len(self._unknown_keys) > _MAX_UNKNOWN_KEYS:
            self._unknown_keys.popitem(last=False)
        return attempts
