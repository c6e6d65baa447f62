"""Finds what a new configuration needs, and this host lacks. Pure: `host_lookups` has looked for it.

No lack keeps a start from running the files, and each one refuses a plain reload. A lenient reload applies a
new script or instance that cannot run yet, as keepalived does. It refuses a lack that would take a running
instance, check or tracker out of service while the files still name it, unless the files pass `-t` and have
none of our keywords.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from keepalive_py.config.arguments import program_name
from keepalive_py.config.blocks.vrrp.used_interfaces import used_interfaces
from keepalive_py.config.model import Config, RealServer
from keepalive_py.config.reasons import Reason, ReasonKind, located
from keepalive_py.config.references import Reference, ipv6_addresses
from keepalive_py.daemon.reload.loading import LoadedConfig

__all__ = ["host_lacks"]

# How `Reference.user` begins for the interfaces and addresses that no health check depends on.
OF_VRRP: Final = ("vrrp_", "static", "garp_group", "default_interface", "interface_up_down_delays")


def host_lacks(running: LoadedConfig, files: LoadedConfig) -> Iterator[Reason]:
    """Yield the lacks that `running` does not have. Those that a lenient reload applies are a LOSS."""
    old, new = running.config, files.config
    assert old is not None
    assert new is not None
    named = {(reference.kind, reference.name) for reference in running.references}
    missing = [each for each in files.references if each.lack and (each.kind, each.name) not in named]
    disabled = set(running.disabled)
    checks = [note for note in files.disabled if note not in disabled]
    loses_check = bool(checks or missing) and _loses_running_check(old, new)

    for note in checks:
        yield Reason(ReasonKind.UNFIT if loses_check else ReasonKind.LOSS, f"a check would be lost: {note}")
    for name, why in files.disabled_trackers:
        if name in old.vrrp_scripts and name in _tracked_scripts(old) & _tracked_scripts(new):
            yield Reason(ReasonKind.UNFIT, f"a tracker would be lost: vrrp_script {name}: {why}")
    for reference in missing:
        is_needed = (
            loses_check if reference.kind in ("script", "account") else _is_needed(reference, old, new)
        )
        user = f" ({reference.user})" if reference.user else ""
        name = program_name(reference.name) if reference.kind == "script" else reference.name
        text = located(reference.where, f"the {reference.kind} {name}{user} {reference.lack}")
        yield Reason(ReasonKind.UNFIT if is_needed else ReasonKind.LOSS, text)


def _is_needed(reference: Reference, old: Config, new: Config) -> bool:
    """Tell whether more than a new tracker or instance depends on a file, an interface or an address."""
    if reference.kind == "file":
        running = tuple(f"track_file {name} " for name in old.track_files)
        return not reference.user.startswith("track_file ") or reference.user.startswith(running)
    return not reference.user.startswith(OF_VRRP) or reference.name in _needs_of_running_instances(old, new)


def _tracked_scripts(config: Config) -> set[str]:
    """Return the names of the `vrrp_script` blocks that an instance or a sync group tracks."""
    blocks = (*config.vrrp_instances.values(), *config.vrrp_groups.values())
    return {entry.name for block in blocks for entry in block.track_script}


def _needs_of_running_instances(old: Config, new: Config) -> Iterator[str]:
    """Yield the interfaces and addresses, named as in `Reference`, without which a running instance fails.

    An instance counts as running if it keeps its name or an address, or shares a sync group with such a one.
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


def _loses_running_check(old: Config, new: Config) -> bool:
    """Tell whether a server loses a script, and one of those that the files name for it cannot run."""
    servers = {(vs.identity, rs.endpoint): rs for vs in new.virtual_servers for rs in vs.real_servers}
    for vs in old.virtual_servers:
        for before in vs.real_servers:
            after = servers.get((vs.identity, before.endpoint))
            if after and after.checks_left_out and _scripts(before) - _scripts(after):
                return True
    return False


def _scripts(server: RealServer) -> Counter[str]:
    return Counter(script.command for check in server.checks if (script := getattr(check, "script", None)))
