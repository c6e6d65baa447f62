"""The table of the access lists in the kernel. The calls block, and raise KeepaliveError and OSError.

An access list allows or denies clients of a service, which is then *guarded*. `rules` turns the lists into
`Objects`: chains, sets and elements. `component` passes these to `AccessTables`, which writes them into two
nf_tables tables:

- The main table is an ordinary one, so it outlives the daemon and is saved with the ruleset.
- The copy is *owned* by our netlink socket. Other programs cannot change it, and `flush ruleset` spares it.

The keys of services differ by family, protocol and whether they have a port. Each of these KINDS has a set
GUARDED with its services, and a set REFUSED with their counters. A table's *handle* is the kernel's number
for it, which changes when the table is created again.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Container

from keepalive_py.dataplane.access.rules import CLIENT_SETS, GUARDED, REFUSED, closed
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_frame import KINDS
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects, Set
from keepalive_py.kernel.codecs.nft_steps import bytes_of, singly
from keepalive_py.kernel.nft_socket import PART_BYTES, ChangeCount
from keepalive_py.kernel.nft_table import Listing, NamedTable
from keepalive_py.kernel_resources import ACCESS_COPY, ACCESS_TABLE, SERVICES_TABLE
from keepalive_py.plan.table import ServiceKey


class AccessTables:
    """The two tables of the access lists: the main one, and its owned copy.

    `is_owned` is true if the copy exists, so that a firewall reload leaves the lists in force. `watch` is
    `TableReconciler.watch`, which registers a table with the monitor of foreign changes. `had_no_lists` says
    that the services are known to run without lists, which they then do until the new ones are complete.
    """

    def __init__(
        self,
        namespace: str | None,
        watch: Callable[[NamedTable, str | None], None],
        *,
        had_no_lists: bool = False,
    ) -> None:
        self.is_owned = False
        self._had_no_lists = had_no_lists
        self._namespace = namespace
        self._main = _Table(ACCESS_TABLE, namespace)
        self._copy = _Table(ACCESS_COPY, namespace)
        self._in_use: list[_Table] = []
        self._wanted = Objects()
        self._last_write: tuple[Objects, bool] | None = None  # the arguments of the last `write`
        # The count of foreign changes when `repair` last compared the main table. None forces a comparison.
        self._changes_at_comparison: ChangeCount | None = None
        watch(self._main, namespace)
        watch(self._copy, namespace)

    def close(self) -> None:
        self._main.close()
        self._copy.close()

    def write(self, wanted: Objects, *, may_own: bool = True) -> None:
        """Write the main table, and with `may_own` the copy. If `wanted` has no chains, remove both.

        `may_own` is false with the setting `nftables_unowned`.
        """
        if self._in_use and self._last_write == (wanted, may_own) and not self.may_differ():
            return
        self._last_write = None
        self._wanted = wanted
        self._changes_at_comparison = None
        # The copy has `owner_flags` once we own it. `own` returns False on a kernel without owned tables.
        self.is_owned = bool(wanted.chains and may_own and (self._copy.owner_flags or self._copy.own()))
        if self.is_owned:
            self._in_use = [self._copy, self._main]
        elif wanted.chains:
            self._in_use = [self._main]
        else:
            self._in_use = []
        if self.is_owned:
            self._copy.write(wanted, may_close=not (self._had_no_lists or self._main.exists()))
        if wanted.chains:
            self._main.write(wanted, may_close=not (self._had_no_lists or self.is_owned))
        self._had_no_lists = not wanted.chains
        for table in (self._main, self._copy):
            if table not in self._in_use:
                table.remove()
        self._last_write = (wanted, may_own)

    def is_replaced(self) -> bool:
        """Return whether the main table has been deleted or replaced since our last write.

        This opens its own socket, so any thread may call it.
        """
        with contextlib.closing(NamedTable(ACCESS_TABLE, self._namespace)) as table:
            is_replaced = table.read_handle() != self._main.written_handle
        # The monitor's notification comes a moment later. Force the next `repair` to compare the table
        # anyway.
        if is_replaced:
            self._changes_at_comparison = None
        return is_replaced

    def may_differ(self) -> bool:
        """Return whether `repair` has to compare the main table: after a write, or a foreign change."""
        return bool(self._in_use) and self._main.foreign_changes() != self._changes_at_comparison

    def is_known_intact(self) -> bool:
        """Return whether the monitor has seen no foreign change. This needs no request, and so no thread."""
        return self._main.monitor is not None and not self.may_differ()

    def repair(self) -> None:
        """Write again what another program has changed."""
        if self.may_differ():
            changes = self._main.foreign_changes()
            self._main.write(self._wanted, may_close=not self.is_owned)
            self._changes_at_comparison = changes

    def refused(self) -> Counter[ServiceKey]:
        """Return the packets that were dropped."""
        packets = Counter[ServiceKey]()
        for kind in KINDS.values():
            guarded = self._wanted.elements.get(GUARDED + kind.name)
            if not guarded:
                continue
            for table in self._in_use:
                counters = table.counters(REFUSED + kind.name)
                for key in guarded:
                    dropped, _ = counters.get(key, (0, 0))
                    packets[kind.decode(key)] += dropped
        return packets


def guarded_services(namespace: str | None) -> set[ServiceKey]:
    """Return the services that have a list in the kernel, also from an earlier process or a saved ruleset."""
    return _keys(ACCESS_TABLE, GUARDED, namespace)


def existing(
    keys: set[ServiceKey], in_dataplane: Container[ServiceKey], namespace: str | None
) -> set[ServiceKey]:
    """Return those of `keys` that the kernel balances.

    Such a service is `in_dataplane`, or has just come back into the nftables dataplane's table with a saved
    ruleset.
    """
    loaded = _keys(SERVICES_TABLE, "services_", namespace) if keys else ()
    return {key for key in keys if key in in_dataplane or key in loaded}


def _keys(name: str, prefix: str, namespace: str | None) -> set[ServiceKey]:
    with contextlib.closing(NamedTable(name, namespace)) as table:
        return {kind.decode(raw) for kind in KINDS.values() for raw in table.elements(prefix + kind.name)}


class _Table(NamedTable):
    """One of the two tables.

    A set of clients can be too large for one transaction, but a list must change at one moment. So each set
    is named after its content. A new set is filled in parts while no rule uses it, and one last transaction
    switches the rules to it.
    """

    needs = "Linux 5.10 with nf_tables (CONFIG_NF_TABLES_INET)"  # for the error if the creation fails

    def __init__(self, name: str, namespace: str | None) -> None:
        super().__init__(name, namespace)
        self.written_handle: int | None = None  # the handle of the table at the end of the last `write`
        # The sets of clients that this process has filled completely. A set that is merely present is filled
        # again, because an earlier process may have ended halfway.
        self._filled: set[str] = set()

    def write(self, wanted: Objects, *, may_close: bool) -> None:
        """Fill the new sets of clients, then change all else. `may_close` says that no other table guards the
        services meanwhile, although one should."""
        listing = self.listing(without_elements=CLIENT_SETS)
        if not listing.can_become(wanted) or listing.was_recreated:
            self._replace(wanted, may_close)
            listing = self.listing(without_elements=CLIENT_SETS)
        self._filled &= listing.sets.keys()
        client_sets = [name for name in wanted.sets if name.startswith(CLIENT_SETS)]
        other_elements = dict(wanted.elements)
        for name in client_sets:
            client_set = Objects(sets={name: wanted.sets[name]}, elements={name: other_elements.pop(name)})
            if name not in self._filled:
                # `singly` allows a transaction to end after any message.
                self.transact_in_parts(singly(self.codec.changes(Objects(), client_set)))
                self._filled.add(name)
        # `apply` sends the difference between its arguments. Neither has the elements of the client sets.
        present = _present_objects(listing, wanted, client_sets)
        self.apply(present, Objects(wanted.chains, wanted.sets, other_elements))
        self.written_handle = self._handle

    def _replace(self, wanted: Objects, may_close: bool) -> None:
        """Replace the whole table.

        The kernel holds 4 kB for each element of a transaction, and does nothing else meanwhile. So large
        lists are left to `write`. Until it has filled them, the table is empty, or with `may_close` denies
        all clients of the guarded services.
        """
        self._filled = set()
        whole = [*self.replacement(), *self.codec.changes(Objects(), wanted)]
        if bytes_of(whole) <= min(PART_BYTES, self.max_transaction):
            self.transact(whole)
            self._filled = set(wanted.sets)
        else:
            self.apply(None, closed(wanted) if may_close else Objects())  # None: whatever the kernel has


def _present_objects(listing: Listing, wanted: Objects, client_sets: list[str]) -> Objects:
    """Describe the kernel's table for `apply`: what `listing` has, and the `client_sets`, which exist by now.

    A listing has no declarations of sets. Sets are compared by name, so a placeholder serves. Of rules it has
    only digests. A chain without the wanted rules is described as empty, to get it rewritten.
    """
    present = Objects(sets=dict.fromkeys(listing.sets, Set(())), elements=listing.sets)
    for name in client_sets:
        present.sets[name] = wanted.sets[name]
    for name, digests in listing.chains.items():
        chain = wanted.chains.get(name, Chain(()))
        has_wanted_rules = digests == list(map(objects.digest, chain.rules))
        present.chains[name] = chain if has_wanted_rules else Chain(())
    return present
