"""PGSQL_CHECK: a login and a query succeed, and the server has its role."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.called.common import DatabaseCheck, create_checker
from keepalive_py.config.schema.declarations import keyword
from keepalive_py.config.schema.value_types import Choice


@dataclass(frozen=True, slots=True, kw_only=True)
class PgsqlCheck(DatabaseCheck):
    KIND: ClassVar[str] = "PGSQL_CHECK"
    SUMMARY: ClassVar[str] = "Log in to PostgreSQL, and run a query."
    EXAMPLE: ClassVar[str] = (
        "connect_port 5432; username check; password_file /etc/keepalive_py/check.password"
    )
    EXTRA: ClassVar[str] = "pgsql"

    role: str | None = keyword(
        "role", Choice({name: name for name in ("primary", "replica")}), default=None,
        doc="Role that the server must have: `primary` is writable, and `replica` is in recovery.",
    )  # fmt: skip


CHECKER: Final = create_checker(PgsqlCheck)
