"""The parts of a request for overrides that the commands and the library have in common."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

from keepalive_py.client.api import RequestRejected

# A daemon that is not upgraded yet refuses these fields, each with this code. The request works without them.
NEW_FIELDS: Final = {"unknown-field": "wait_seconds", "unknown-parameter": "on_behalf_of"}


def person() -> str | None:
    """Return who is behind sudo."""
    return os.environ.get("SUDO_USER")


def wait_fields(target: Mapping[str, Any], wait: float, *, force: bool) -> dict[str, float | None]:
    """Return the fields that tell the daemon of `--wait`.

    A daemon that is not upgraded yet looks for a VRRP successor only with `successor_seconds`.
    """
    return {
        "wait_seconds": wait if wait and target["server"] else None,
        "successor_seconds": wait if wait and target["node"] and not force else None,
    }


def without_new_field(fields: Mapping[str, Any], error: RequestRejected) -> dict[str, Any]:
    """Return the fields for a second attempt at a daemon that is not upgraded yet, or raise the error."""
    name = NEW_FIELDS.get(error.code, "")
    if fields.get(name) is None:
        raise error
    return {**fields, name: None}
