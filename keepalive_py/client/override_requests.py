"""The parts of a request for overrides that the commands and the library have in common."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any


def person() -> str | None:
    """Return who is behind sudo."""
    return os.environ.get("SUDO_USER")


def wait_fields(target: Mapping[str, Any], wait: float) -> dict[str, float | None]:
    """Return the fields that tell the daemon of `--wait`."""
    return {"wait_seconds": wait if wait and target["server"] else None}


def return_query(target: Mapping[str, Any], reply: Mapping[str, Any]) -> dict[str, str]:
    """Return the query that asks for the checks of an end. One of its servers keeps the list short."""
    return {"ended": reply["ended"], "server": target["server"].partition(",")[0]}
