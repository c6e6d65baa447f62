"""Errors of the API, and the functions that log other errors. The body of an error response is

    {"error": {"code": "unknown-field", "message": "…", "hint": "…"}}

Programs can rely on `code`; the texts may change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from keepalive_py.config.language.spelling import nearest

LogFunction = Callable[[str], None]
ErrorFunction = Callable[[str, Exception], None]  # logs an internal error and where it occurred

# Codes of temporary errors:
NODE_OUT: Final = "node-out"  # another node of the cluster is out of service
TOO_FEW_NODES: Final = "too-few-nodes"  # too few other nodes announce an address


class ApiError(Exception):
    """An error that is sent to the client, with this HTTP status. `details` are further fields."""

    def __init__(
        self, status: int, code: str, message: str, hint: str = "", details: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.hint = hint
        self.details = details or {}

    def as_json(self) -> dict[str, dict[str, Any]]:
        body = {"code": self.code, "message": self.message, **self.details}
        if self.hint:
            body["hint"] = self.hint
        return {"error": body}


def bad_request(code: str, message: str, hint: str = "") -> ApiError:
    return ApiError(400, code, message, hint)


def not_found(kind: str, name: str, known: Iterable[str] = ()) -> ApiError:
    """Suggest the nearest of the `known` names."""
    close = nearest(name, list(known))
    return ApiError(
        404, "not-found", f"there is no {kind} `{name}`", f"did you mean `{close}`?" if close else ""
    )


def out_of_scope(message: str, hint: str = "ask an operator of the node") -> ApiError:
    """Return the error for what a token may not do because it is limited to some services."""
    return ApiError(403, "out-of-scope", message, hint)


def unavailable(message: str, hint: str = "") -> ApiError:
    return ApiError(503, "unavailable", message, hint)
