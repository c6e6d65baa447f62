"""MYSQL_CHECK: a login and a query succeed, and the server has its role. Also for MariaDB and Galera."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.called.common import DatabaseCheck, create_checker
from keepalive_py.config.schema.declarations import keyword
from keepalive_py.config.schema.value_types import Choice


@dataclass(frozen=True, slots=True, kw_only=True)
class MysqlCheck(DatabaseCheck):
    KIND: ClassVar[str] = "MYSQL_CHECK"
    SUMMARY: ClassVar[str] = "Log in to MySQL or MariaDB, and run a query."
    EXAMPLE: ClassVar[str] = (
        "connect_port 3306; username check; password_file /etc/keepalive_py/check.password"
    )
    EXTRA: ClassVar[str] = "mysql"

    role: str | None = keyword(
        "role", Choice({name: name for name in ("primary", "replica", "galera")}), default=None,
        doc="Role that the server must have: `primary` is writable, `replica` is read-only, and `galera` is "
        "a Galera node in sync.",
    )  # fmt: skip


CHECKER: Final = create_checker(MysqlCheck)
