"""Rules for "twins": several `virtual_server` blocks that describe the same IPVS service. Pure.

The kernel has only one destination for a real server that is in several such blocks. So the blocks must agree
on its health (`with_joint_checks`), and they should not have different names (`check_names`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator
from dataclasses import replace
from typing import NamedTuple

from keepalive_py.config.language.diagnostics import Diagnostic, Grade, Severity
from keepalive_py.config.model import CheckConfig, Config, RealServer, VirtualServer
from keepalive_py.net import Endpoint, Family

__all__ = ["check_names", "twin_key", "with_joint_checks", "with_shared_marks"]


def twin_key(vs: VirtualServer) -> Hashable:
    """Return a key that is equal for twins. The blocks of a group are twins only within one family."""
    return vs.identity, vs.family


def with_shared_marks(services: list[VirtualServer], empty: list[VirtualServer]) -> list[VirtualServer]:
    """Set `shares_mark` in each IPv6 service that only looks like a twin of an IPv4 service.

    That may be among the `empty` ones, which are left out. Its label must not pass to a healthy service.
    """
    ipv4_marks = {
        vs.fwmark for vs in (*services, *empty) if vs.fwmark is not None and vs.family is Family.INET
    }
    return [
        replace(vs, shares_mark=True) if vs.family is Family.INET6 and vs.fwmark in ipv4_marks else vs
        for vs in services
    ]


def with_joint_checks(services: list[VirtualServer]) -> list[VirtualServer]:
    """Give a real server that is in several twins the union of its checks from all of them, so that the twins
    agree on its health."""
    counts = Counter(map(twin_key, services))
    # For each service and real server: its checks from all twins. Two checks count as one if a reload would
    # match them with each other (`reload_identity`).
    all_checks: dict[Hashable, dict[Hashable, CheckConfig]] = {}
    for vs in services:
        if counts[twin_key(vs)] <= 1:
            continue
        for rs in vs.real_servers:
            checks = all_checks.setdefault((twin_key(vs), rs.endpoint), {})
            checks.update((check.reload_identity(), check) for check in rs.checks)

    def with_all_checks(vs: VirtualServer, rs: RealServer) -> RealServer:
        identities = {check.reload_identity() for check in rs.checks}
        missing = [
            check for key, check in all_checks[twin_key(vs), rs.endpoint].items() if key not in identities
        ]
        return replace(rs, checks=(*rs.checks, *missing)) if missing else rs

    result = []
    for vs in services:
        if all_checks and counts[twin_key(vs)] > 1:
            vs = replace(vs, real_servers=tuple(with_all_checks(vs, rs) for rs in vs.real_servers))
        result.append(vs)
    return result


class _ServedRange(NamedTuple):
    """A range of addresses or firewall marks that a virtual server with a `name` serves."""

    first: int
    last: int
    position: int  # of the block among the virtual servers
    endpoint: Endpoint | None = None  # of `first`; None for a firewall mark


def check_names(config: Config) -> Iterator[Diagnostic]:
    """Yield a warning if one service has several names, as after copying a block and keeping its address.

    The summary does not contain the names, so a reload sees the same mistake even if a name has changed."""
    blocks = config.virtual_servers
    ranges: dict[Hashable, list[_ServedRange]] = {}
    for position, vs in enumerate(blocks):
        if vs.name is not None:
            for scope, served in _served_ranges(vs, position, config):
                ranges.setdefault(scope, []).append(served)
    pairs: dict[tuple[int, int], _ServedRange] = {}
    for same_scope in ranges.values():
        for other, served in _overlaps(same_scope, config):
            earlier, later = sorted((other.position, served.position))
            pairs.setdefault((earlier, later), served)
    for (earlier, later), served in sorted(pairs.items()):
        yield _two_names_warning(blocks[earlier], blocks[later], served)


def _served_ranges(
    vs: VirtualServer, position: int, config: Config
) -> Iterator[tuple[Hashable, _ServedRange]]:
    """Yield the ranges of a virtual server, each with its scope. Only ranges of one scope can collide.

    The scope of addresses is family, protocol and port. That of firewall marks is the family."""
    if vs.endpoint is not None:
        number = int(vs.endpoint.address)
        yield (
            (vs.endpoint.family, vs.protocol, vs.endpoint.port),
            _ServedRange(number, number, position, vs.endpoint),
        )
    elif vs.fwmark is not None:
        yield vs.family, _ServedRange(vs.fwmark, vs.fwmark, position)
    elif vs.group is not None:
        for member in config.groups[vs.group].members:
            if member.addresses is None:
                yield member.family or vs.family, _ServedRange(member.fwmark, member.fwmark, position)
            else:
                first = Endpoint(member.addresses.first, member.port)
                served = _ServedRange(int(first.address), int(member.addresses.last), position, first)
                yield (first.family, vs.protocol, first.port), served


def _overlaps(ranges: list[_ServedRange], config: Config) -> Iterator[tuple[_ServedRange, _ServedRange]]:
    """Yield the pairs of overlapping ranges in which the second one adds a further name to a service.

    This sweeps over the ranges in the order of their first address."""
    # For each name, the earlier range that ends last. It is dropped once it ends before the current range.
    by_name: dict[str | None, _ServedRange] = {}
    for served in sorted(ranges, key=lambda other: other.first):
        by_name = {name: other for name, other in by_name.items() if other.last >= served.first}
        name = config.virtual_servers[served.position].name
        if by_name and name not in by_name:
            yield next(iter(by_name.values())), served
        if name not in by_name or by_name[name].last < served.last:
            by_name[name] = served


def _two_names_warning(earlier: VirtualServer, later: VirtualServer, shared: _ServedRange) -> Diagnostic:
    if later.group is not None and later.group == earlier.group:
        service = f"group {later.group}"
    elif shared.endpoint is None:
        service = f"fwmark {shared.first}"
    else:
        service = str(shared.endpoint)
    other = f"; `{earlier.name}` is in {earlier.where.file}" if earlier.where else ""
    return Diagnostic(
        Severity.WARNING,
        "two-names",
        f"the service {service} has blocks with different names",
        later.where,
        label=f"`{earlier.name}` and `{later.name}` would get each other's clients; "
        f"give each its own address or port, or both the same name{other}",
        grade=Grade.CLASH,
        rivals=(f"name {earlier.name}", f"name {later.name}"),
    )
