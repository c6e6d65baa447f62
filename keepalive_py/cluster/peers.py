"""What another live node has published about its servers and overrides."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, Final

from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.override import Override, from_json
from keepalive_py.health.service_state import ServerState, ServiceState

__all__ = ["LOCAL_OVERRIDES", "Peer", "listed_name"]

LOCAL_OVERRIDES: Final = "local_overrides"

Json = dict[str, Any]


def listed_name(service: ServiceState, server: ServerState) -> str:
    return f"{rs_name(service.vs, server.rs.endpoint)} of {vs_name(service.vs)}"


class Peer:
    """One version of a node's state. Its lists are cut off at some length, so they can lack entries."""

    def __init__(self, name: str, state: Mapping[str, Any]) -> None:
        self.name = name
        self.state = state

    @cached_property
    def local(self) -> list[Override]:
        """The overrides that only this node has."""
        return list(filter(None, map(from_json, self.state.get(LOCAL_OVERRIDES, ()))))

    @cached_property
    def hidden(self) -> list[Override]:
        """The overrides of the cluster that it has ended for itself."""
        return list(filter(None, map(from_json, self.state.get("hidden_overrides", ()))))

    @cached_property
    def down(self) -> frozenset[str]:
        return frozenset(self.state.get("down", ()))

    @cached_property
    def returning(self) -> frozenset[str]:
        """The servers whose override has just ended, and that have not passed their checks since."""
        return frozenset(self.state.get("returning", ()))

    def drain_rows(self) -> Iterator[Json]:
        """Yield its drains of addresses and of the node, as the API shows them."""
        for row in self.state.get("address_drains", ()):
            if drain := from_json({**row, "server": row.get("vip", "")}):
                fields = ("by", "reason", "created_at", "expires_at", "keep_others", "by_token")
                target = {"vip": drain.server, "node": not drain.server, "action": "drain"}
                yield {**target, **{field: getattr(drain, field) for field in fields}}
