"""The view of one instance that all dump files use, and the texts that they share. Pure.

`State` has the configuration, the settings derived from it, and the report of the VRRP process (`dump`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.options import SCOPES
from keepalive_py.config.blocks.vrrp.routes import VirtualRoute
from keepalive_py.config.model import GlobalDefs
from keepalive_py.config.schema.value_types import Script
from keepalive_py.config.vrrp_consistency import first_set
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.protocol.settings import RouterSettings, Tracked

SCOPE_NAMES: Final = {number: name for name, number in SCOPES.items()}


@dataclass(frozen=True, slots=True)
class Instance:
    """One instance: its block in the file, its resolved settings, its status and the global definitions."""

    block: VrrpInstance
    router: RouterSettings
    status: Mapping[str, Any]
    defs: GlobalDefs

    @property
    def is_master(self) -> bool:
        return bool(self.status["state"] == "MASTER")

    @property
    def sends_mail(self) -> bool:
        return bool(first_set(self.block.smtp_alert, self.defs.smtp_alert_vrrp, self.defs.smtp_alert, False))

    def tracked(self, kind: str) -> list[Tracked]:
        """Return the trackers of one kind that the configuration names.

        The interfaces of the addresses are also tracked without being named; those are left out.
        """
        trackers = [tracker for tracker in self.router.trackers if tracker.kind == kind]
        if kind != "interface":
            return trackers
        named = {tracker.name for tracker in self.block.track_interface}
        # An interface can be tracked twice, by name and for an address. The dictionary lists it once.
        return list({tracker.name: tracker for tracker in trackers if tracker.name in named}.values())

    def addresses(self) -> tuple[list[str], list[str]]:
        """Return the texts of the advertised addresses, and those of `virtual_ipaddress_excluded`."""
        every = self.block.all_addresses
        # The VRRP process reports the interface of each address. During a reload, their numbers may differ.
        texts = [self._address(*pair) for pair in zip(every, self.status["address_interfaces"], strict=False)]
        return texts[: len(self.block.virtual_addresses)], texts[len(self.block.virtual_addresses) :]

    def _address(self, value: VirtualAddress, interface: str) -> str:
        # `interface` carries the address. It differs from the configured one if it is a VMAC on top of that.
        base = value.interface or self.block.interface
        is_host = value.prefix_length == value.address.max_prefixlen
        words = [str(value.address) + ("" if is_host else f"/{value.prefix_length}")]
        if value.broadcast:
            words += ["brd", str(value.broadcast)]
        words += ["dev", interface if interface == base else f"{interface}@{base}"]
        words += ["scope", SCOPE_NAMES.get(value.scope, str(value.scope))]
        if value.label:
            words += ["label", value.label]
        if value.peer:
            words += ["peer", str(value.peer)]
        if not value.is_tracked:
            words.append("no_track")
        if self.is_master:
            words.append("set")  # keepalived's word for an address that is installed
        return " ".join(words)

    def scripts(self) -> Iterator[tuple[str, Script]]:
        """Yield each notify script with the state that it is for. The general `notify` script has ""."""
        for word in ("backup", "master", "fault", "stop", "deleted", "", "master_rx_lower_pri"):
            script = getattr(self.block, f"notify_{word}".rstrip("_"))
            if script is not None and script.argv:
                yield word, script


def instances(state: State) -> Iterator[Instance]:
    """Yield the instances that the VRRP process has reported: during a reload some may be missing."""
    known = state.dump.status.instances
    for block, router in zip(state.settings.interfaces.instances, state.settings.routers, strict=True):
        if router.name in known:
            # As in keepalived, an address owner shows its `no_accept`, although that has no effect.
            accept = block.accept and state.config.vrrp_instances.get(router.name, block).accept
            yield Instance(
                replace(block, accept=accept), router, known[router.name], state.config.global_defs
            )


def quoted(script: Script | None) -> str:
    if not script:
        return ""
    return " ".join(f"'{word}'" for word in script.argv)


def route_text(route: VirtualRoute) -> str:
    """Return the route as the configuration has it, always with its command (such as `add`)."""
    return route.text if route.command in route.text.split() else f"{route.command} {route.text}"
