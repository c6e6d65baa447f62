"""The declaration of a resource. To add one, write a file in `resources/` and add it to the list there.

`routing` checks each request against the declared methods, paths and roles; `openapi` documents them.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from keepalive_py.control.backend import Backend
from keepalive_py.control.http.caller import Caller, Role, Scope
from keepalive_py.control.http.compressed_body import CompressedBody
from keepalive_py.control.http.fields import Field
from keepalive_py.text import as_utf8

JSON_TYPE: Final = "application/json"


@dataclass(slots=True)
class Call:
    """A request that was checked against its resource.

    `host` is the daemon. `path` has the parameters in the path. The names in `header` are in lower case.
    `transport` is None if the connection was closed.
    """

    host: Backend
    caller: Caller
    path: Mapping[str, str] = field(default_factory=dict)
    query: Mapping[str, Any] = field(default_factory=dict)
    body: Mapping[str, Any] = field(default_factory=dict)
    header: Mapping[str, str] = field(default_factory=dict)
    transport: asyncio.BaseTransport | None = None


@dataclass(frozen=True, slots=True)
class RawResponse:
    """A response that is already encoded, in one or more chunks. `headers` are added to the common ones."""

    body: bytes | Sequence[bytes] | CompressedBody
    type: str = JSON_TYPE
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def chunks(self) -> Iterable[bytes]:
        return (self.body,) if isinstance(self.body, bytes) else self.body

    @property
    def size(self) -> int:
        return self.body.size if isinstance(self.body, CompressedBody) else sum(map(len, self.chunks))


@dataclass(frozen=True, slots=True)
class Stream:
    """A response without an end. Only each chunk has a time limit."""

    chunks: AsyncGenerator[bytes, None]
    type: str = JSON_TYPE


Response = Mapping[str, Any] | list[Any] | RawResponse | Stream
Handler = Callable[[Call], Coroutine[Any, Any, Response]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Resource:
    """One method and path of the API, with its handler.

    - `path` may contain parameters in the form {NAME}.
    - `role` is the lowest role that is allowed: a *reader* may read, and an *operator* may also make changes.
      It has no default, so that no resource is declared without one.
    - `scope` concerns callers that are limited to some services. Without a scope they are refused. With
      SERVICES their calls have a `host` that knows only their services.
    - `answer` describes the response, `type` is its media type, and `shape` the type of its JSON (see
      `shapes`).
    - `query` and `body` declare the fields of the request. If `body` is None, the request has no body.
    - `errors` are the HTTP statuses that the handler can raise, for the OpenAPI document.
    - `instant`: the handler computes for at most two milliseconds, for any number of servers.
    - `fresh`: an operator gets no response that was computed before the request.
    - `for_readers` makes of a shared response the one for callers who are no operators.

    Unless the resource is `instant`, responses to GET are shared between callers and rate-limited for readers
    (see `response_cache`). So the handler of such a resource does not see who the caller is, only to which
    services the caller is limited.
    """

    method: str
    path: str
    summary: str
    handler: Handler
    role: Role
    scope: Scope | None = None
    answer: str = ""
    shape: object = Mapping[str, Any]
    query: tuple[Field, ...] = ()
    body: tuple[Field, ...] | None = None
    type: str = JSON_TYPE
    errors: tuple[int, ...] = ()
    instant: bool = False
    fresh: bool = False
    for_readers: Callable[[Any], Any] | None = None

    @property
    def is_shared(self) -> bool:
        """Check whether responses come from the response cache."""
        return self.method == "GET" and not self.instant


def encode_json(value: object) -> bytes:
    return as_utf8(json.dumps(value, separators=(",", ":"), ensure_ascii=False))
