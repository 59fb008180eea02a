"""Prepares the Unix socket for Frigate, and admits only Frigate's user to it."""

from __future__ import annotations

import logging
import os
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from errno import EADDRINUSE, ENODATA
from pathlib import Path

log = logging.getLogger(__name__)

# The kernel's format of an access control list: include/uapi/linux/posix_acl_xattr.h.
_ACL = "system.posix_acl_access"
_HEADER = struct.pack("<I", 2)  # the version
_ENTRY = struct.Struct("<HHI")  # tag, permissions, id
_OWNER = 0x01
_USER = 0x02
_GROUP = 0x04
_MASK = 0x10
_OTHERS = 0x20
_NO_ID = 0xFFFFFFFF


def socket_file(endpoint: str) -> Path | None:
    """Returns the path of an ``ipc://`` endpoint and creates its directory; None for other
    endpoints. Raises OSError.

    ZeroMQ silently replaces an existing socket file, so this first checks for a listener.
    """
    if not endpoint.startswith("ipc://"):
        return None
    path = Path(endpoint.removeprefix("ipc://"))
    path.parent.mkdir(parents=True, exist_ok=True)
    with socket.socket(socket.AF_UNIX) as probe:
        if path.exists() and probe.connect_ex(os.fspath(path)) == 0:
            raise OSError(EADDRINUSE, "another program is listening there")
    return path


def restrict_socket(file: Path, users: Sequence[int]) -> None:
    """Restricts the socket *file* to the owner of its directory and to *users*. Raises OSError."""
    file.chmod(0o600)
    folder = file.parent.stat()
    # First, because only the owner may change the list.
    refused = [user for user in users if not _admit(file, user)]
    if os.geteuid() == 0 and folder.st_uid != 0:
        os.chown(file, folder.st_uid, folder.st_gid)
    elif os.geteuid() == 0 and refused:  # the file system has no access control lists
        with suppress(OSError):
            os.chown(file, refused[0], -1)
            file.parent.chmod(folder.st_mode | os.X_OK)
    for user in refused:
        if user != file.stat().st_uid:
            text = "user %d cannot be admitted to %s; if Frigate runs as that user, use a folder "
            log.warning(text + "of this user's on a file system with POSIX ACLs", user, file)


def _admit(file: Path, user: int) -> bool:
    """Lets *user* connect to *file* from its directory, and returns whether that succeeded."""
    folder = file.parent.stat()
    if user in (0, os.geteuid()) or (os.geteuid() == 0 and user == folder.st_uid):
        return True
    try:
        _grant(file, user, os.R_OK | os.W_OK)
        if user != folder.st_uid and not folder.st_mode & os.X_OK:
            _grant(file.parent, user, os.X_OK)
    except OSError:
        return False
    return True


def _grant(path: Path, user: int, permissions: int) -> None:
    """Adds *permissions* for *user* to the access control list of *path*, as ``setfacl`` does."""
    mode = path.stat().st_mode
    group_bits = (mode >> 3) & 0o7  # with a list, these are its mask
    entries = {
        (_OWNER, _NO_ID): (mode >> 6) & 0o7,
        (_GROUP, _NO_ID): group_bits,
        (_OTHERS, _NO_ID): mode & 0o7,
    }
    try:
        for tag, allowed, id_ in _ENTRY.iter_unpack(os.getxattr(path, _ACL)[len(_HEADER) :]):
            # The mask is about to widen, which must not revive rights that it has hidden.
            entries[tag, id_] = allowed if tag in (_OWNER, _OTHERS) else allowed & group_bits
    except OSError as error:
        if error.errno != ENODATA:
            raise

    entries[_USER, user] = entries.get((_USER, user), 0) | permissions
    entries[_MASK, _NO_ID] = group_bits | permissions
    packed = [_ENTRY.pack(tag, allowed, id_) for (tag, id_), allowed in sorted(entries.items())]
    os.setxattr(path, _ACL, _HEADER + b"".join(packed))
