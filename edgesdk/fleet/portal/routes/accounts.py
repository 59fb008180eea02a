"""Routes for accounts, API tokens and owners."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.ownership import Owned
from edgesdk.fleet.portal.routes.call import Call, Route


def _own_account(call: Call) -> Owned:
    return Owned("account", call.user.id)


class _Account(msgspec.Struct, forbid_unknown_fields=True):
    name: str = ""
    role: str | msgspec.UnsetType = msgspec.UNSET
    most_cameras: int | msgspec.UnsetType | None = msgspec.UNSET
    most_usd: float | msgspec.UnsetType | None = msgspec.UNSET
    tag: str | msgspec.UnsetType = msgspec.UNSET


def _users(call: Call) -> Any:
    """Lists all accounts with their roles and limits, and the number of ``cameras`` that each
    sees.
    """
    users = call.portal.accounts.describe_all()
    for user in users:
        account = call.portal.accounts.of_id(user["id"])
        user["cameras"] = call.portal.cameras.tagged(account.tag).count() if account else 0
    return {"users": users}


def _add_user(call: Call) -> Any:
    """Creates an account and returns its ``invitation`` secret. The JSON body has ``name`` and,
    optionally, ``role`` (default ``viewer``), the limits ``most_cameras`` and ``most_usd`` (null
    for none), and a ``tag`` that restricts the account to cameras with that tag.
    """
    settings = {"role": "viewer", **msgspec.to_builtins(call.read(_Account))}
    return {"invitation": call.portal.accounts.add(**settings)}


def _change_user(call: Call) -> Any:
    """Updates an account from the JSON body: ``role``, ``most_cameras``, ``most_usd``, ``tag``."""
    settings = msgspec.to_builtins(call.read(_Account))
    del settings["name"]  # clients may send the whole account back; it cannot be renamed
    call.portal.accounts.change(call.path["id"], **settings)
    return {}


def _remove_user(call: Call) -> Any:
    """Deletes an account, and stops its jobs. Its id is never used again."""
    with call.portal.accounts.database.write():
        call.portal.jobs.stop_all_of(call.path["id"], "its account was removed")
        call.portal.accounts.remove(call.path["id"])
    return {}


def _invite_user(call: Call) -> Any:
    """Returns a new ``invitation`` secret, with which the account's user sets a new password.
    The former password, its sessions and the account's token end at once. For the caller's own
    account, they end only when the secret is used, so that no admin is locked out.
    """
    if call.path["id"] == call.user.id:
        return {"invitation": call.portal.accounts.offer_change(call.path["id"])}
    return {"invitation": call.portal.accounts.invite(call.path["id"])}


def _revoke_token(call: Call) -> Any:
    """Revokes an account's API token."""
    call.portal.accounts.revoke_token(call.path["id"])
    return {}


def _account_id(call: Call) -> int:
    if call.user.id is None:
        raise PortalError("guests cannot have an API token: sign in first", status=403)
    return call.user.id


def _new_token(call: Call) -> Any:
    """Creates an API token for the current user, replacing the previous one. Send it as
    ``Authorization: Bearer TOKEN``.
    """
    return {"token": call.portal.accounts.new_token(_account_id(call))}


def _revoke_own_token(call: Call) -> Any:
    """Revokes the current user's API token."""
    call.portal.accounts.revoke_token(_account_id(call))
    return {}


class _Assignment(msgspec.Struct, forbid_unknown_fields=True):
    kind: Literal["list", "script"]
    name: str
    owner: Annotated[int, msgspec.Meta(ge=0, le=1 << 53)] | None


def _owners(call: Call) -> Any:
    """Lists the camera lists and scripts with their owners."""
    return {"owners": call.portal.ownership.describe_all()}


def _assign_owner(call: Call) -> Any:
    """Assigns the owner of a camera list or script. The JSON body has ``kind`` (``list`` or
    ``script``), ``name`` and ``owner`` (an account id, or null for none).
    """
    assignment = call.read(_Assignment)
    call.portal.ownership.assign(Owned(assignment.kind, assignment.name), assignment.owner)
    return {}


ROUTES = (
    Route("GET", "/api/users", "admin", _users),
    Route("POST", "/api/users", "admin", _add_user),
    Route("POST", "/api/users/{id:int}", "admin", _change_user),
    Route("DELETE", "/api/users/{id:int}", "admin", _remove_user),
    Route("POST", "/api/users/{id:int}/invitation", "admin", _invite_user),
    Route("DELETE", "/api/users/{id:int}/token", "admin", _revoke_token),
    Route("GET", "/api/owners", "admin", _owners),
    Route("POST", "/api/owners", "admin", _assign_owner),
    Route("POST", "/api/token", "viewer", _new_token, changes=_own_account),
    Route("DELETE", "/api/token", "viewer", _revoke_own_token, changes=_own_account),
)  # fmt: skip
