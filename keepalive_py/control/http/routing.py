"""Find the resource that a request is for, and check the role that the resource needs.

The control API and the port of `keepalive-ctl dashboard` both use this module, so a resource has the same
role on both. The path is compared as it was sent, without decoding. No declared path needs an escaped
character: a path with `%`, a backslash, an empty segment or a segment that begins with a dot matches
nothing, and a later decoding step cannot turn it into another path.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from keepalive_py.control.http.caller import Caller, Role, Scope
from keepalive_py.control.http.errors import ApiError, out_of_scope
from keepalive_py.control.http.resource import Resource

SEGMENT: Final = "[A-Za-z0-9_-][A-Za-z0-9._-]*"  # of a path, where the declared path has {NAME}
MAX_SHOWN_PATH: Final = 80  # characters


@dataclass(frozen=True, slots=True)
class Route:
    """The resource of a request. `path` is rebuilt from the declared path and the checked parameters."""

    resource: Resource
    path: str
    parameters: Mapping[str, str]


class Router:
    """Find resources by method and path."""

    def __init__(self, resources: Iterable[Resource]) -> None:
        self._resources: dict[str, dict[str, Resource]] = {}  # by declared path and method
        for resource in resources:
            self._resources.setdefault(resource.path, {})[resource.method] = resource
        self._patterns = [(compile_path(path), path) for path in self._resources if "{" in path]

    def find(self, method: str, target: str) -> Route:
        """Return the route of a request target (RFC 9112, section 3.2.1). HEAD uses the resource for GET.
        Raises ApiError."""
        path = target.partition("?")[0]
        declared, parameters = self._match(path)
        methods = self._resources[declared]
        resource = methods.get("GET" if method == "HEAD" else method)
        if resource is None:
            hint = f"it supports {', '.join(sorted(methods))}"
            raise ApiError(
                405, "method-not-allowed", f"{path} does not support {method[:MAX_SHOWN_PATH]}", hint
            )
        return Route(resource, declared.format_map(parameters), parameters)

    def _match(self, path: str) -> tuple[str, dict[str, str]]:
        """Return the declared path and its parameters. Raises ApiError."""
        if path in self._resources and "{" not in path:
            return path, {}
        for pattern, declared in self._patterns:
            if match := pattern.fullmatch(path):
                return declared, match.groupdict()
        shown = path[:MAX_SHOWN_PATH]
        raise ApiError(
            404, "no-such-resource", f"there is no resource {shown}", "GET /v1/openapi.json lists them"
        )


def compile_path(path: str) -> re.Pattern[str]:
    """Return the pattern of a declared path with {NAMES}."""
    parts = re.split(r"{(\w+)}", path)  # literal text and names alternate
    parts[::2] = map(re.escape, parts[::2])
    parts[1::2] = [f"(?P<{name}>{SEGMENT})" for name in parts[1::2]]
    return re.compile("".join(parts))


def check_role(resource: Resource, caller: Caller, hint: str) -> None:
    """Raise ApiError if the caller may not use the resource. `hint` is for callers without a token."""
    # A token that is limited to some `services` may use the resources that select these (SERVICES), and those
    # that are public or about the caller (NEUTRAL).
    if caller.services is not None and resource.scope not in (Scope.SERVICES, Scope.NEUTRAL):
        raise out_of_scope(f"{caller.name} is limited to some services, and this concerns the whole node")
    if caller.role >= resource.role:
        return
    if caller.role is Role.NOBODY:
        raise ApiError(401, "unauthorized", "this needs a token", hint)
    raise ApiError(403, "forbidden", f"{caller.name} may not do this: it needs role {resource.role.word}")
