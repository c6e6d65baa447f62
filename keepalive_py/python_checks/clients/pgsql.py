"""PGSQL_CHECK, with asyncpg."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final

import asyncpg

from keepalive_py.python_checks import Result, Target
from keepalive_py.python_checks.clients import DEFAULT_QUERY, judge_lag, judge_row

ROLE: Final = "SELECT pg_is_in_recovery(), current_setting('transaction_read_only') = 'on'"
# The last transaction of an idle primary is old. So a connected replica that has replayed all has no lag.
LAG: Final = """
    SELECT CASE
        WHEN EXISTS (SELECT FROM pg_stat_wal_receiver)
            AND pg_last_wal_receive_lsn() <= pg_last_wal_replay_lsn()
        THEN 0
        ELSE extract(epoch FROM now() - pg_last_xact_replay_timestamp())
    END::float8
"""


async def check(
    target: Target, context: ssl.SSLContext | None = None, server_name: str | None = None
) -> Result:
    options = target.options
    try:
        connection = await asyncpg.connect(
            host=server_name or target.address,
            port=target.port,
            user=options["username"],
            password=options.get("password", ""),
            database=options.get("database", "postgres"),
            ssl=context or False,
            timeout=None,
            statement_cache_size=0,  # PgBouncer may not know named statements
            server_settings={"application_name": "keepalive-py"},
        )
        try:
            return await _judge(connection, options)
        finally:
            await connection.close(timeout=1)  # it also cancels a query that has timed out
    except asyncpg.PostgresError as error:
        return Result(False, f"error {error.sqlstate}: {error}")


async def _judge(connection: Any, options: Mapping[str, str]) -> Result:
    if (role := options.get("role")) is not None:
        is_replica, is_read_only = await connection.fetchrow(ROLE)
        state = "replica" if is_replica else "read-only primary" if is_read_only else "primary"
        if state != role:
            return Result(False, f"the server is a {state}, expected a {role}")
    if role == "replica" and "max_lag" in options:
        result = judge_lag(await connection.fetchval(LAG), float(options["max_lag"]))
        if not result.passed:
            return result
    return judge_row(await connection.fetchrow(options.get("query", DEFAULT_QUERY)), options)
