"""Compares the wanted tables with those of the kernel. The calls block, and run in the network namespace."""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Iterator
from typing import Any, Final

from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config, LvsTimeouts
from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.dataplane.nftables import FLOW_TABLE
from keepalive_py.dataplane.session_rules import (
    FLUSH_GUARD,
    LOCAL,
    SHARED,
    STRAY,
    SYN_PROXY,
    TABLES,
    TIMEOUTS,
    syn_proxy,
)
from keepalive_py.dataplane.session_rules.timeouts import TCP_SETTINGS
from keepalive_py.dataplane.session_rules.wanted import Needs
from keepalive_py.errors import KeepaliveError, KernelError
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.kernel.nft_ruleset import KernelRuleset
from keepalive_py.kernel.nft_table import UNSUPPORTED, NamedTable
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.problem import Problem

# By table: what happens without it, and what the kernel needs for it.
PURPOSES: Final = {
    SHARED: ("connections to a real server of several services can hang", "Linux 5.10"),
    TIMEOUTS: (
        "idle UDP sessions end early, and a stateful firewall drops DR and TUN",
        "CONFIG_NF_CONNTRACK_TIMEOUT",
    ),
    STRAY: ("a segment beyond the window can end its connection", "CONFIG_NFT_CT"),
    FLUSH_GUARD: (
        "`nft flush ruleset` resets connections",
        "owned tables (Linux 5.13), or set nftables_unowned",
    ),
    LOCAL: ("packets for a routed local address can loop", "CONFIG_NFT_REJECT"),
    SYN_PROXY: ("syn_proxy has no effect", "CONFIG_NFT_SYNPROXY and CONFIG_NF_CONNTRACK_MARK"),
}


class RuleWriter:
    """`source` is the configuration with the marks of its groups. Raises KeepaliveError, OSError."""

    def __init__(self, *, in_ipvs: bool) -> None:
        self.source: tuple[Config, FwmarkAllocation] | None = None
        self.syn_proxy_status: dict[str, Any] = {}
        self._in_ipvs = in_ipvs
        self._lock = threading.Lock()  # a thread goes on when its caller is cancelled
        self._needs: tuple[Config, FwmarkAllocation, Needs] | None = None
        self._settings: tuple[Needs, LvsTimeouts, dict[int, int]] | None = None
        self._wanted: dict[str, Objects] = {}
        self._refusals: dict[str, Problem] = {}
        self._generation = -1  # of the kernel's tables at the last comparison
        self._problems: list[Problem] = []
        self._tables: dict[str, NamedTable] = {}  # the socket of FLUSH_GUARD owns its table

    def update(self, timeouts: LvsTimeouts) -> list[Problem]:
        """Write what differs, and return the problems. `timeouts` are those of the dataplane."""
        with self._lock:
            if self.source is None:
                return []
            self._tables = self._tables or {name: NamedTable(name) for name in TABLES}
            kernel = self._tables[SYN_PROXY]
            self._compute(*self.source, timeouts, has_proxied=kernel.exists())
            generation = kernel.generation()
            if generation != self._generation or self._refusals:
                self._write()
                self._problems = list(self._find_problems())
                self._generation = generation
            self._read_syn_proxy(kernel)
            return [*self._refusals.values(), *self._problems]

    def close(self, *, keep_table: bool) -> None:
        """The owned table never stays."""
        with self._lock:
            self.source = None
            for name, table in self._tables.items():
                with contextlib.closing(table):
                    if name == FLUSH_GUARD or not keep_table:
                        table.remove()
            self._tables = {}

    def _compute(
        self, config: Config, marks: FwmarkAllocation, timeouts: LvsTimeouts, *, has_proxied: bool
    ) -> None:
        if self._needs is None or self._needs[0] is not config or self._needs[1] is not marks:
            self._needs = config, marks, Needs(config, marks, in_ipvs=self._in_ipvs)
        needs = self._needs[2]
        tcp = {
            state: int(read_sysctl(f"net/netfilter/nf_conntrack_tcp_timeout_{name}") or 0)
            for state, name in TCP_SETTINGS.items()
        }
        if self._settings != (needs, timeouts, tcp):
            self._settings, self._generation = (needs, timeouts, tcp), -1
            self._wanted = needs.tables(timeouts, tcp)
            if has_proxied and needs.translated and SYN_PROXY not in self._wanted:
                self._wanted[SYN_PROXY] = needs.syn_proxy_table()

    def _write(self) -> None:
        self._refusals = {}
        for name, table in self._tables.items():
            try:
                if name == FLUSH_GUARD and name in self._wanted and not (table.owner_flags or table.own()):
                    raise KernelError("own a table", errno.EOPNOTSUPP)
                table.keep(self._wanted.get(name, Objects()))
            except (KeepaliveError, OSError) as error:
                self._refusals[name] = _refusal(name, error)

    def _find_problems(self) -> Iterator[Problem]:
        assert self._needs is not None
        config, _, needs = self._needs
        if needs.not_proxied:
            first, *others = needs.not_proxied
            yield Problem(
                "syn_proxy_unused",
                "syn_proxy has no effect",
                f"{first} and {len(others)} more" if others else str(first),
                "a standard kernel has it for FNAT by address and port, or with port 0 alone on its address",
                "remove `syn_proxy`, or change the service",
            )
        if needs.translated and (self._in_ipvs or session_replication_of(config.extensions)):
            with contextlib.closing(KernelRuleset()) as ruleset:
                for table, name in sorted(ruleset.flowtables_for_translated()):
                    if table != FLOW_TABLE:
                        yield _flowtable(f"flowtable {name} of the table {table}", in_ipvs=self._in_ipvs)

    def _read_syn_proxy(self, kernel: NamedTable) -> None:
        assert self._needs is not None
        config, _, needs = self._needs
        status = {}
        if needs.proxied and SYN_PROXY not in self._refusals:
            flooded = (name for name in self._wanted[SYN_PROXY].sets if name.startswith("flooded"))
            status = {
                "services": len(needs.proxied),
                "rate": config.global_defs.syn_proxy_rate,
                "services_above_rate": sum(len(kernel.elements(name)) for name in flooded),
                "counters": syn_proxy.parse_counters((thread_net() / "stat/synproxy").read_text()),
            }
        self.syn_proxy_status = status


def _refusal(name: str, error: Exception) -> Problem:
    consequence, needs = PURPOSES[name]
    is_missing = isinstance(error, KernelError) and error.errno in UNSUPPORTED
    evidence = "the kernel refuses its rules" if is_missing else str(error)
    remedy = f"use a kernel with {needs}" if is_missing else "the daemon tries again"
    return Problem("session_rules_missing", consequence, f"nftables table {name}", evidence, remedy)


def _flowtable(where: str, *, in_ipvs: bool) -> Problem:
    return Problem(
        "foreign_flowtable",
        "FULLNAT connections that it takes hang"
        if in_ipvs
        else "connections that it takes are not replicated",
        where,
        "a rule adds connections to it, whose packets then pass by the balancer",
        "put `ct status & snat == 0` before `flow add`, or remove that rule",
    )
