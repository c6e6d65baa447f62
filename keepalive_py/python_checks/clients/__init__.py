"""The functions of the checks with a client library. Their options are the keywords of their blocks.

With TLS they also get the `context`, and the `server_name` that the worker's loop resolves to the server.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keepalive_py.python_checks import Result

__all__ = ["DEFAULT_QUERY", "judge_lag", "judge_row"]

DEFAULT_QUERY = "SELECT 1"
BOOLEANS = {True: ("t", "true"), False: ("f", "false")}


def judge_row(row: Sequence[object] | None, options: Mapping[str, str]) -> Result:
    """Compare the first value of the first row with `expect`."""
    if (expected := options.get("expect")) is None:
        return Result(True)
    if not row:
        return Result(False, f"the query returned no row, expected {expected}")
    value = row[0].decode("utf-8", "replace") if isinstance(row[0], bytes) else row[0]
    texts = BOOLEANS[value] if isinstance(value, bool) else ("NULL" if value is None else str(value),)
    return (
        Result(True)
        if expected in texts
        else Result(False, f"the query returned {texts[0]}, expected {expected}")
    )


def judge_lag(seconds: float | None, limit: float) -> Result:
    """`seconds` None: the replica does not know."""
    if seconds is None:
        return Result(False, "the replication is not running")
    return (
        Result(True)
        if seconds <= limit
        else Result(False, f"the lag is {seconds:.1f} s, more than {limit:g} s")
    )
