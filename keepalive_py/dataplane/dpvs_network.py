"""The addresses and routes of DPVS itself, which it loses at each restart.

A service is written only after the addresses and routes of its family have been added. So if the table of
services is complete, DPVS can also forward. The addresses and routes are never removed, because other
programs may rely on them.
"""

from __future__ import annotations

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.dataplane.dpvs_client import AgentClient
from keepalive_py.net import Family, family_of
from keepalive_py.plan.steps import AddLocalAddress, AddService, EditService, Step
from keepalive_py.wire import dpvs as wire

__all__ = ["DeviceNetwork"]


class DeviceNetwork:
    """Adds the `address` and `route` lines of `dpvs { }`. Raises KernelError if the agent does not answer."""

    def __init__(self, client: AgentClient, agent: DpvsAgent) -> None:
        self._client = client
        self._entries = list(wire.network_entries(agent))
        self._confirmed: set[Family] = set()

    def invalidate(self) -> None:
        """Assume that DPVS has restarted and lost everything. It is added again when a step needs it."""
        self._confirmed.clear()

    async def provide(self, step: Step) -> str:
        """Add what `step` needs, and return why that failed, or ""."""
        family = _family_needed(step)
        if family is None or family in self._confirmed:
            return ""
        for entry in self._entries:
            if entry.family is family and not await self._add(entry):
                return f"DPVS did not add {entry.text} to {entry.device}: is it running, with this device?"
        self._confirmed.add(family)
        return ""

    async def _add(self, entry: wire.NetworkEntry) -> bool:
        reply = await self._client.send("PUT", entry.path, entry.body)
        if entry.is_route and entry.family is Family.INET6:
            # The agent's answer about an IPv6 route is useless: it reports a failure if the route exists
            # already, and a success if the device is missing. So test only that the device exists.
            reply = await self._client.send("GET", f"{wire.device_path(entry.device)}/nic")
        return reply.ok


def _family_needed(step: Step) -> Family | None:
    """Return the address family whose routes a step needs, or None.

    With NAT64, the local addresses have another family than their service.
    """
    if isinstance(step, AddLocalAddress):
        return family_of(step.address)
    return step.service.key.family if isinstance(step, AddService | EditService) else None
