"""The caller of a request, and the role that decides what it may do."""

from __future__ import annotations

import enum
import os
import pwd
import socket
import struct
from dataclasses import dataclass
from typing import Final

from keepalive_py.printable import printable
from keepalive_py.system import disk

UCRED: Final = struct.Struct("=iII")  # pid, uid, gid: unix(7), SO_PEERCRED


class Role(enum.IntEnum):
    """READER may read, OPERATOR may also make changes. NOBODY has no token."""

    NOBODY = 0
    READER = 1
    OPERATOR = 2

    @property
    def word(self) -> str:
        return {0: "nobody", 1: "read-only", 2: "operator"}[self]


class Scope(enum.Enum):
    """What a resource is about. It decides the response to a caller whose token is limited to some
    services."""

    SERVICES = "services"  # the caller gets the part about its own services
    NODE = "node"  # the caller is refused
    NEUTRAL = "neutral"  # the response has nothing that needs a token, or is about the caller


@dataclass(frozen=True, slots=True)
class Caller:
    """The user or token behind a request.

    `name` appears in the log and in every change that the caller makes. `services` has the names of the
    virtual servers to which the caller is limited, and is None without a limit. `is_token` is false for a
    user of the control socket.
    """

    name: str
    role: Role
    services: frozenset[str] | None = None
    is_token: bool = False

    def __post_init__(self) -> None:
        # The class is frozen, so the escaped name has to be set this way.
        object.__setattr__(self, "name", printable(self.name))

    @property
    def operates_node(self) -> bool:
        """Whether the caller is an operator of the whole node, and not only of some services."""
        return self.role is Role.OPERATOR and self.services is None


NOBODY: Final = Caller("nobody", Role.NOBODY)


def peer_of(channel: socket.socket) -> Caller:
    """Return the user at the other end of a unix socket: root and the daemon's own user are operators. The
    file's mode decides who else can connect."""
    packed = channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, UCRED.size)
    _pid, uid, _gid = UCRED.unpack(packed)
    return Caller(user_name(uid), Role.OPERATOR if uid in {0, os.geteuid()} else Role.READER)


def user_name(uid: int) -> str:
    """Look the user up in a thread, and give up if the disk does not answer in time."""
    try:
        return disk.call("/etc/passwd", lambda: pwd.getpwuid(uid)).pw_name
    except (KeyError, disk.DiskStalled):
        return f"uid {uid}"
