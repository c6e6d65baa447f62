"""One instance with all that the dumps say about it, and the texts that they share. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.options import SCOPES
from keepalive_py.config.blocks.vrrp.routes import VirtualRoute
from keepalive_py.config.model import GlobalDefs
from keepalive_py.config.schema.value_types import Script
from keepalive_py.config.vrrp_consistency import first_set
from keepalive_py.dataclasses import dataclass
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.protocol.settings import RouterSettings, Tracked

SCOPE_NAMES: Final = {number: name for name, number in SCOPES.items()}


@dataclass(frozen=True, slots=True)
class Instance:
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
        """Return what its configuration names: the interfaces of addresses are tracked without that."""
        trackers = [tracker for tracker in self.router.trackers if tracker.kind == kind]
        if kind != "interface":
            return trackers
        named = {tracker.name for tracker in self.block.track_interface}
        return list({tracker.name: tracker for tracker in trackers if tracker.name in named}.values())

    def addresses(self) -> tuple[list[str], list[str]]:
        """Return the texts of the addresses in adverts, and of the excluded ones."""
        every = (*self.block.virtual_addresses, *self.block.excluded_addresses)
        texts = [self._address(*pair) for pair in zip(every, self.status["address_interfaces"], strict=False)]
        return texts[: len(self.block.virtual_addresses)], texts[len(self.block.virtual_addresses) :]

    def _address(self, value: VirtualAddress, interface: str) -> str:
        base = value.interface or self.block.interface
        is_host = value.prefix_length == value.address.max_prefixlen
        words = [str(value.address) + ("" if is_host else f"/{value.prefix_length}")]
        words += ["brd", str(value.broadcast)] if value.broadcast else []
        words += ["dev", interface if interface == base else f"{interface}@{base}"]
        words += ["scope", SCOPE_NAMES.get(value.scope, str(value.scope))]
        words += ["label", value.label] if value.label else []
        words += ["peer", str(value.peer)] if value.peer else []
        words += [] if value.is_tracked else ["no_track"]
        return " ".join([*words, "set"] if self.is_master else words)

    def scripts(self) -> Iterator[tuple[str, Script]]:
        """Yield the notify scripts, each with the word for its state, which is empty for all states."""
        for word in ("backup", "master", "fault", "stop", "deleted", "", "master_rx_lower_pri"):
            script = getattr(self.block, f"notify_{word}".rstrip("_"))
            if script is not None and script.argv:
                yield word, script


def instances(state: State) -> Iterator[Instance]:
    """Yield those that the VRRP process has: during a reload some may be missing."""
    known = state.dump.status.instances
    for block, router in zip(state.settings.interfaces.instances, state.settings.routers, strict=True):
        if router.name in known:
            yield Instance(block, router, known[router.name], state.config.global_defs)


def quoted(script: Script | None) -> str:
    return " ".join(f"'{word}'" for word in (script.argv if script else ()))


def route_text(route: VirtualRoute) -> str:
    """Return the line of the configuration behind the way in which the route is added."""
    return route.text if route.command in route.text.split() else f"{route.command} {route.text}"
