"""What a lenient reload applies although a plain one would refuse it. Pure.

A program that generates keepalived.conf sends SIGHUP, or reloads the unit, and cannot answer a refusal. Its
templates write settings that contradict each other or have no effect, and keepalived runs the rest. So under
the name `keepalived`, such a reload is *lenient*: it applies these files, and the status reports each loss.

Without this, the whole edit would stay undone, unknown to its author, until some later restart runs it. The
rules name what is tolerated, so a new kind of loss is refused until it is added here. Nothing is tolerated
that takes an instance, a check or a tracker out of service while the files still name it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from keepalive_py.config.blocks.vrrp.used_interfaces import used_interfaces
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config, RealServer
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
# Without one of these, a script could run as root, or unchecked.
OF_SCRIPT_SECURITY: Final = ("enable_script_security", "script_user", "user")
# Without one of these, a check would test another port, or expect another answer.
OF_CHECK_TARGET: Final = ("connect_port", "status_code")
# How `Reference.user` begins for the interfaces and addresses that no health check depends on.
OF_VRRP: Final = ("vrrp_", "static", "garp_group", "default_interface", "interface_up_down_delays")


class Lenience:
    """The tolerated losses of a reload from `old` to `new`."""

    def __init__(self, old: Config, new: Config) -> None:
        self._old = old
        instances = _continued_instances(old, new)
        self._loses_tracker = any(_trackers(old, was) - _trackers(new, name) for was, name in instances)
        self._changes_family = any(
            old.vrrp_instances[was].family is not new.vrrp_instances[name].family for was, name in instances
        )
        self._needed = set(_needs_of_running_blocks(new, {name for _, name in instances}))
        changed = list(_servers_with_lost_checks(old, new))
        self._changes_check = bool(changed)
        # A running server loses a script, and one of those that the files name for it cannot run.
        self.loses_check = any(now.checks_left_out and _scripts(was) - _scripts(now) for was, now in changed)

    def tolerates(self, loss: Diagnostic) -> bool:
        # Each message about a tracker that does not count has this word.
        if loss.code == "vrrp-consistency" and "tracked" in loss.summary:
            return not self._loses_tracker
        if loss.code == "wrong-family":  # the first address decides, so those that run may be left out
            return not self._changes_family
        if loss.keyword in OF_SCRIPT_SECURITY or (loss.keyword in OF_CHECK_TARGET and self._changes_check):
            return False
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


def _continued_instances(old: Config, new: Config) -> set[tuple[str, str]]:
    """Return the old and the new name of each instance that keeps its name, or one of its addresses."""
    owners = {line.address: name for name, each in old.vrrp_instances.items() for line in each.all_addresses}
    return {(name, name) for name in old.vrrp_instances.keys() & new.vrrp_instances.keys()} | {
        (owners[line.address], name)
        for name, instance in new.vrrp_instances.items()
        for line in instance.all_addresses
        if name not in old.vrrp_instances and line.address in owners
    }


def _needs_of_running_blocks(new: Config, running: set[str]) -> Iterator[str]:
    """Yield the interfaces and addresses, named as in `Reference`, without which a running instance fails.

    An instance also counts as running if it shares a sync group with one.
    """
    groups = [group for group in new.vrrp_groups.values() if running.intersection(group.members)]
    titles = {f"vrrp_sync_group {group.name}" for group in groups}
    titles.update(f"vrrp_instance {name}" for name in running.union(*(group.members for group in groups)))
    yield from (name for name, user in used_interfaces(new) if user.partition(",")[0] in titles)
    yield from (f"{each.address} on {each.interface}" for each in ipv6_addresses(new) if each.user in titles)


def _servers_with_lost_checks(old: Config, new: Config) -> Iterator[tuple[RealServer, RealServer]]:
    """Yield the old and the new form of each server that stays, and of which a check changes or goes."""
    servers = {(vs.identity, rs.endpoint): rs for vs in new.virtual_servers for rs in vs.real_servers}
    for vs in old.virtual_servers:
        for before in vs.real_servers:
            after = servers.get((vs.identity, before.endpoint))
            if after and any(check not in after.checks for check in before.checks):
                yield before, after


def _scripts(server: RealServer) -> Counter[str]:
    return Counter(script.command for check in server.checks if (script := getattr(check, "script", None)))
