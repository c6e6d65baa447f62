"""MYSQL_CHECK, with aiomysql.

Each session ends with COM_QUIT. The server counts other ends as aborted, and blocks a host after
`max_connect_errors` interrupted handshakes.
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Mapping
from typing import Any, Final

import aiomysql
from pymysql.constants import CLIENT, CR, ER

from keepalive_py.python_checks import Result, Target
from keepalive_py.python_checks.clients import DEFAULT_QUERY, judge_lag, judge_row

GALERA_IN_SYNC: Final = {
    "wsrep_ready": "ON",
    "wsrep_cluster_status": "Primary",
    "wsrep_local_state_comment": "Synced",
    "wsrep_reject_queries": "NONE",
}


class Connection(aiomysql.Connection):  # type: ignore[misc]
    requires_tls = False

    async def _request_authentication(self) -> None:
        """Aiomysql would log in without TLS if the server does not offer it."""
        if self.requires_tls and not self.server_capabilities & CLIENT.SSL:
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, "the server does not offer TLS")
        await super()._request_authentication()


async def check(
    target: Target, context: ssl.SSLContext | None = None, server_name: str | None = None
) -> Result:
    options = target.options
    connection = Connection(
        host=server_name or target.address,
        port=target.port,
        user=options["username"],
        password=options.get("password", "")
        .encode("utf-8", "surrogateescape")
        .decode("latin-1"),  # as it encodes
        db=options.get("database"),
        ssl=context,
        autocommit=True,
        program_name="keepalive-py",
    )
    connection.requires_tls = context is not None
    try:
        await connection._connect()
        result = await _judge(connection, options)
    except aiomysql.MySQLError as error:
        if len(error.args) != 2 or CR.CR_ERROR_FIRST <= error.args[0] < 3000:  # not from the server
            raise
        result = Result(False, f"error {error.args[0]}: {error.args[1]}")
    except BaseException:
        connection.close()
        raise
    with contextlib.suppress(OSError):
        await connection.ensure_closed()
    return result


async def _judge(connection: Connection, options: Mapping[str, str]) -> Result:
    role = options.get("role")
    result = Result(True)
    if role == "galera":
        result = await _judge_galera(connection)
    elif role is not None:
        result = await _judge_role(connection, role, options.get("max_lag"))
    if not result.passed:
        return result
    async with connection.cursor() as cursor:
        await cursor.execute(options.get("query", DEFAULT_QUERY))
        return judge_row(await cursor.fetchone(), options)


async def _fetch(connection: Connection, query: str) -> Any:
    async with connection.cursor(aiomysql.DictCursor) as cursor:
        await cursor.execute(query)
        return list(await cursor.fetchall())


async def _judge_galera(connection: Connection) -> Result:
    rows = await _fetch(connection, "SHOW GLOBAL STATUS LIKE 'wsrep%'")
    rows += await _fetch(connection, "SHOW GLOBAL VARIABLES LIKE 'wsrep_reject_queries'")
    status = {row["Variable_name"].lower(): row["Value"] for row in rows}
    for name, expected in GALERA_IN_SYNC.items():
        if status.get(name) != expected:
            return Result(False, f"{name} is {status.get(name) or 'not set'}, expected {expected}")
    return Result(True)


async def _judge_role(connection: Connection, role: str, max_lag: str | None) -> Result:
    [variables] = await _fetch(connection, "SELECT @@global.read_only, @@global.innodb_read_only")
    is_read_only = any(value not in (0, "OFF") for value in variables.values())  # a word from MariaDB 12 on
    if is_read_only != (role == "replica"):
        return Result(
            False, f"the server is {'read-only' if is_read_only else 'writable'}, expected a {role}"
        )
    if role == "primary" or max_lag is None:
        return Result(True)
    sources = await _fetch_sources(connection)
    lags = [row.get("Seconds_Behind_Source", row.get("Seconds_Behind_Master")) for row in sources]
    return judge_lag(max(lags) if lags and None not in lags else None, float(max_lag))


async def _fetch_sources(connection: Connection) -> Any:
    """Return a row for each server that this one replicates."""
    if "MariaDB" in connection.server_version:
        return await _fetch(connection, "SHOW ALL SLAVES STATUS")
    try:
        return await _fetch(connection, "SHOW REPLICA STATUS")
    except aiomysql.ProgrammingError as error:
        if error.args[0] != ER.PARSE_ERROR:
            raise
    return await _fetch(connection, "SHOW SLAVE STATUS")  # before MySQL 8.0.22
