"""What a lenient reload applies although a plain one would refuse it. Pure.

A program that generates keepalived.conf sends SIGHUP, or reloads the unit, and cannot answer a refusal. Its
templates write settings that contradict each other or have no effect, and keepalived runs the rest. So under
the name `keepalived`, such a reload is *lenient*: it applies these files, and the status reports each loss.

Without this, the whole edit would stay undone, unknown to its author, until some later restart runs it. The
rules name what is tolerated, so a new kind of loss is refused until it is added here. Nothing is tolerated
that takes an instance, a check or a tracker out of service while the files still name it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.config.blocks.vrrp.used_interfaces import used_interfaces
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config
from keepalive_py.config.references import Reference, ipv6_addresses
from keepalive_py.config.vrrp_trackers import trackers_of

__all__ = ["Lenience", "tracked_scripts"]

# The codes of the diagnostics about settings that were read, but contradict others or have no effect.
INCONSISTENT: Final = frozenset({
    "ca-unused", "check-user", "conflict", "duplicate", "duplicate-vrid", "family", "fwmark-suspend",
    "ignored-keyword", "nat-beside-fullnat", "no-fifo", "no-password", "not-implemented", "not-tcp",
    "ops-fullnat", "peer-is-virtual", "ports-differ", "regex-option-ignored", "repeated", "sync-group",
    "thresholds", "two-groups", "vrrp-consistency", "wrong-family",
})  # fmt: skip
# How `Reference.user` begins for the interfaces and addresses that no health check depends on.
OF_VRRP: Final = ("vrrp_", "static", "garp_group", "default_interface", "interface_up_down_delays")


class Lenience:
    """The tolerated losses of a reload from `old` to `new`."""

    def __init__(self, old: Config, new: Config) -> None:
        self._old = old
        self._loses_tracker = any(
            trackers - _trackers(new, name)
            for name in old.vrrp_instances.keys() & new.vrrp_instances.keys()
            if (trackers := _trackers(old, name))
        )
        self._needed = set(_needs_of_running_blocks(old, new))
        self.loses_check = _loses_check(old, new)  # a running server is left with fewer checks

    def tolerates(self, loss: Diagnostic) -> bool:
        # Each message about a tracker that does not count has this word.
        if loss.code == "vrrp-consistency" and "tracked" in loss.summary:
            return not self._loses_tracker
        return loss.is_readable or loss.code in INCONSISTENT

    def tolerates_lack(self, reference: Reference) -> bool:
        """Tell whether the host may lack this. The loss of a running script has a reason of its own."""
        if reference.kind in ("script", "account"):
            return not self.loses_check
        if reference.kind == "file":
            running = (f"track_file {name} " for name in self._old.track_files)
            return reference.user.startswith("track_file ") and not reference.user.startswith((*running,))
        return reference.user.startswith(OF_VRRP) and reference.name not in self._needed


def tracked_scripts(config: Config) -> set[str]:
    """Return the names of the `vrrp_script` blocks that an instance or a sync group tracks."""
    blocks = (*config.vrrp_instances.values(), *config.vrrp_groups.values())
    return {entry.name for block in blocks for entry in block.track_script}


def _trackers(config: Config, instance: str) -> set[tuple[str, str]]:
    """Return the kind and name of each tracker that counts for an instance."""
    group = next((group for group in config.vrrp_groups.values() if instance in group.members), None)
    return {tracker[:2] for tracker in trackers_of(config.vrrp_instances[instance], group, config)}


def _needs_of_running_blocks(old: Config, new: Config) -> Iterator[str]:
    """Yield the interfaces and addresses, named as in `Reference`, without which a running instance fails.

    An instance also counts as running if it has an address of one, or shares a sync group with one.
    """
    addresses = {line.address for instance in old.vrrp_instances.values() for line in instance.all_addresses}
    running = {
        name
        for name, instance in new.vrrp_instances.items()
        if name in old.vrrp_instances or any(line.address in addresses for line in instance.all_addresses)
    }
    groups = [group for group in new.vrrp_groups.values() if running.intersection(group.members)]
    titles = {f"vrrp_sync_group {group.name}" for group in groups}
    titles.update(f"vrrp_instance {name}" for name in running.union(*(group.members for group in groups)))
    yield from (name for name, user in used_interfaces(new) if user.partition(",")[0] in titles)
    yield from (f"{each.address} on {each.interface}" for each in ipv6_addresses(new) if each.user in titles)


def _loses_check(old: Config, new: Config) -> bool:
    incomplete = {
        (vs.identity, rs.endpoint): rs
        for vs in new.virtual_servers
        for rs in vs.real_servers
        if rs.checks_left_out
    }
    return bool(incomplete) and any(
        _scripts(after.checks) < _scripts(rs.checks)
        for vs in old.virtual_servers
        for rs in vs.real_servers
        if (after := incomplete.get((vs.identity, rs.endpoint)))
    )


def _scripts(checks: tuple[object, ...]) -> int:
    return sum(hasattr(check, "script") for check in checks)
