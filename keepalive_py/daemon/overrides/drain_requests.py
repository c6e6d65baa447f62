"""Requests of operators to drain a virtual address, or all of them.

BGP withdraws a drained address, and VRRP gives it to a peer. An address can have several drains, with
different reasons. `control_backend` passes the requests here, and `Node.drains` stores the result.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from keepalive_py import shapes
from keepalive_py.control.event_log import EventLog
from keepalive_py.control.http.errors import bad_request, not_found, unavailable
from keepalive_py.daemon.overrides.refusals import still_out, too_many_overrides
from keepalive_py.daemon.overrides.successors import Successors
from keepalive_py.health.actors import exceeds_limit, may_end
from keepalive_py.net import Address, parse_address
from keepalive_py.node.addresses import ExportState, HeldAddress
from keepalive_py.node.component import Node
from keepalive_py.node.drains import ALL, Drain, describe_target, with_drain
from keepalive_py.system import clocks

__all__ = ["DrainRequests", "drain_as_json"]

Json = dict[str, Any]


class DrainRequests:
    """The handlers of these requests. A request names a `vip`, or the `node` for all addresses. `by` is the
    name of the caller. The methods raise ApiError."""

    def __init__(
        self,
        node: Node,
        event_log: EventLog,
        successors: Successors,
        unmanaged_exports: Callable[[], Iterable[Address]] = tuple,
    ) -> None:
        """`unmanaged_exports` returns the addresses that BGP exports although the announcer does not manage
        them.
        """
        self._unmanaged_exports = unmanaged_exports
        self._node = node
        self._event_log = event_log
        self._successors = successors

    def addresses_of(self, request: Mapping[str, Any]) -> list[HeldAddress]:
        """Return the addresses that a drain would take away."""
        name = _name(request)
        self._require_managed(name)
        return [
            held
            for held in self._node.addresses()
            if name == ALL or name in map(str, (held.address, *held.moves_with))
        ]

    async def create(self, request: Mapping[str, Any], by: str) -> Json:
        """Drain, but without `force` only when the VRRP instances have successors."""
        if request["action"] != "drain" or request["weight"] is not None:
            raise bad_request(
                "bad-target",
                f"an address and the node can be drained; `{request['action']}` is for a server",
            )
        name = _name(request)
        self._require_managed(name)
        self._after(name, request, by)  # refuses a drain too many before anything moves
        address = None if name == ALL else parse_address(name)
        with contextlib.ExitStack() as stack:
            has_successor = False
            if not request["force"]:
                stack.enter_context(self._successors.offering(address))
                has_successor = await self._successors.wait(address)
            present = self._node.drains.all_of(name, clocks.now())
            *others, drain = self._after(name, request, by)
            self._node.drains.set(name, [*others, drain])
        if has_successor:
            self._successors.heard = {
                drain,
                *(each for _, each in self._all() if each in self._successors.heard),
            }
        reason = f": {drain.reason}" if drain.reason else ""
        self._event_log.record(
            "address_drained", f"{describe_target(name)} drained by {by}{reason}", reason="operator", by=by
        )
        return {
            "addresses": [{**drain_as_json(name, drain), "successor": self._successor_of(drain)}],
            "replaced": [drain_as_json(name, other) for other in present if other not in others],
            "persisted": await self._node.drains.save(),
        }

    def _after(self, name: str, request: Mapping[str, Any], by: str) -> list[Drain]:
        """Return the drains that a name would have after the request, with the new one last."""
        now = clocks.now()
        drain = Drain(
            by=by,
            reason=request["reason"],
            created_at=now,
            expires_at=now + request["seconds"] if request["seconds"] else 0.0,
            keep_others=bool(request.get("keep_others")),
            by_token=bool(request.get("by_token")),
        )
        present = self._node.drains.all_of(name, now)
        after = with_drain(present, drain)
        if exceeds_limit(present, after, drain):
            raise too_many_overrides(describe_target(name), by)
        return after

    async def delete(self, request: Mapping[str, Any], by: str) -> Json:
        """End the drains that the request owns. The answer names the others, and so does the error
        `still_out`, which comes after the change."""
        name = _name(request)
        drains = self._node.drains.all_of(name, clocks.now())
        if not drains:
            self._require_managed(name)
        reason = request.get("reason") or ""
        deleted = [
            drain
            for drain in drains
            if may_end(drain, reason, by, by_token=bool(request.get("by_token")))
            and request.get("created_at") in (None, drain.created_at)
        ]
        if deleted:
            remaining = [drain for drain in drains if drain not in deleted]
            self._node.drains.set(name, remaining)
            text = f"Drain of {describe_target(name)} ended by {by}"
            text += "".join(f"; still {drain}" for drain in remaining)
            self._event_log.record("address_undrained", text, reason="operator", by=by)
            await self._node.drains.save()
        reply: Json = {
            "deleted": [drain_as_json(name, drain) for drain in deleted],
            **self._describe_remaining(name, ended_reason=reason if deleted else None),
            "persisted": not self._node.drains.saver.has_failed,
        }
        rest = reply["kept"] + reply["prevailing"]
        is_plain = not reason and request.get("created_at") is None
        if (rest and not deleted) or (is_plain and any(not row["reason"] for row in reply["still_drained"])):
            raise still_out([describe_target(name)], rest, reply)
        return reply

    def _describe_remaining(self, name: str, ended_reason: str | None = None) -> Json:
        """Return the fields that describe the drains which a deletion has left.

        `kept` are those of the same name, and `prevailing` the others that take one of its addresses away.
        `still_drained` has both, unless one of the target's addresses is free of drains. A script that ends
        the drains of an instance's addresses one by one must get to the last. So the drain of another address
        does not count if it has the `ended_reason`.
        """
        now = clocks.now()
        drains = self._node.drains
        drained_names = drains.active(now).keys()
        groups = {
            held.moves_with or frozenset([held.address])
            for held in self._node.addresses()
            if name in (ALL, str(held.address))
        }
        # For each group of addresses that move together, the names whose drains keep it out.
        causes = [drained_names & {ALL, *map(str, group)} for group in groups]
        other_names = sorted({other for names in causes for other in names} - {name})
        kept = [drain_as_json(name, drain) for drain in drains.all_of(name, now)]
        prevailing = [
            drain_as_json(other, drain) for other in other_names for drain in drains.all_of(other, now)
        ]
        are_next = name != ALL and all(row["vip"] and row["reason"] == ended_reason for row in prevailing)
        is_drained = bool(kept) or (all(causes) and not are_next)
        return {
            "kept": kept,
            "prevailing": prevailing,
            "still_drained": kept + prevailing if is_drained else [],
        }

    def _all(self) -> list[tuple[str, Drain]]:
        drains = self._node.drains
        return [(name, drain) for name in drains.current for drain in drains.all_of(name, clocks.now())]

    def describe(self) -> list[shapes.Json]:
        """Return all drains, each with the state of its addresses, of their export by BGP, and of the
        successor by VRRP."""
        states = {str(address): state.value for address, state in self._node.states().items()}
        exports = self._describe_exports(states)
        described: list[shapes.Json] = []
        for name, drain in self._all():
            row = drain_as_json(name, drain)
            row["states"] = {vip: state for vip, state in states.items() if name in (vip, ALL)}
            row["exports"] = {vip: export for vip, export in exports.items() if name in (vip, ALL)}
            row["successor"] = self._successor_of(drain)
            described.append(row)
        return described

    def _successor_of(self, drain: Drain) -> Json | None:
        return {"state": "heard", "evidence": ""} if drain in self._successors.heard else None

    def _describe_exports(self, states: Mapping[str, str]) -> dict[str, Json]:
        """Return by address whether BGP still exports it. `states` has the addresses that this node
        manages."""
        exports: dict[str, Json] = {
            str(managed.address): {
                "state": managed.export.state.value,
                "evidence": managed.export.evidence,
                "is_unanswered": managed.export.is_unanswered,
            }
            # Several features can manage one address. The list is reversed so that the first of them wins in
            # the dict.
            for managed in reversed(self._node.addresses())
            if managed.export is not None
        }
        for vip in map(str, self._unmanaged_exports()):
            if vip not in states:
                evidence = f"{vip} is still exported, and in no `prefix` of bgp_announcer"
                exports[vip] = {
                    "state": ExportState.NOT_VERIFIED.value,
                    "evidence": evidence,
                    "is_unanswered": False,
                }
        return exports

    def _require_managed(self, name: str) -> None:
        """Raise ApiError unless BGP or VRRP manages this address on this node."""
        if not self._node.has_holders:
            raise unavailable(
                "no address is announced here: there is no bgp_announcer and no vrrp_instance",
                "drain real servers instead, or configure one of them",
            )
        vips = [str(address) for address in self._node.states()]
        if name != ALL and name not in vips:
            raise not_found("announced address", name, vips[:200])  # the candidates for "did you mean"


def _name(request: Mapping[str, Any]) -> str:
    """Return the key under which the request's drain is stored: the address, or ALL for the node."""
    try:
        return ALL if request["node"] else str(parse_address(str(request["vip"])))
    except ValueError:
        raise bad_request("bad-value", f"`vip` is `{request['vip']}`, which is no address") from None


def drain_as_json(name: str, drain: Drain) -> Json:
    return {
        "vip": "" if name == ALL else name,
        "node": name == ALL,
        "action": "drain",
        "by": drain.by,
        "reason": drain.reason,
        "created_at": drain.created_at,
        "expires_at": drain.expires_at,
        "keep_others": drain.keep_others,
        "by_token": drain.by_token,
    }
