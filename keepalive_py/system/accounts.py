"""Look up the users and groups that a configuration names. The calls block."""

from __future__ import annotations

import grp
import os
import pwd
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Account:
    """The user that a script runs as. `groups` are the supplementary groups."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()

    @property
    def is_root(self) -> bool:
        return self.uid == 0 or self.gid == 0


def account(user: str, group: str | None = None, *, supplementary: bool = False) -> Account:
    """Look up an account by name or number. A group written `:group` adds the supplementary groups. Raises
    LookupError."""
    entry = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    supplementary = supplementary or (group or "").startswith(":")
    name = (group or "").removeprefix(":")
    gid = group_id(name) if name else entry.pw_gid
    groups = tuple(os.getgrouplist(entry.pw_name, gid)) if supplementary else ()
    return Account(entry.pw_uid, gid, groups)


def group_id(name: str) -> int:
    """Look up a group by name or number. Raises LookupError."""
    return int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid
