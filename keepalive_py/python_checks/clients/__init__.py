"""The functions of the checks with a client library. Their options are the keywords of their blocks.

Each module has a function `check`. With TLS it also gets the SSL `context`, and the `server_name` for the
handshake. Some ignore the latter, because the worker's event loop puts it into each handshake (see `loop`).
"""

from __future__ import annotations

from collections.abc import Sequence

from keepalive_py.python_checks import Result

__all__ = ["DEFAULT_QUERY", "evaluate_lag", "evaluate_value"]

DEFAULT_QUERY = "SELECT 1"


def evaluate_value(texts: Sequence[str], expected: str | None) -> Result:
    """Compare the first value of a query's first row with the expected one.

    `texts` are the accepted spellings of that value, such as `t` and `true`. It is empty if there was no row.
    """
    if expected is None or expected in texts:
        return Result(True)
    return Result(False, f"the query returned {texts[0] if texts else 'no row'}, expected {expected}")


def evaluate_lag(seconds: float | None, limit: float) -> Result:
    """Compare the lag of a replica with its limit. `seconds` is None if the replica does not know its lag."""
    if seconds is None:
        return Result(False, "the replication is not running")
    if seconds <= limit:
        return Result(True)
    return Result(False, f"the lag is {seconds:.1f} s, more than {limit:g} s")
