"""One nf_tables table of ours, read as the values of `kernel.codecs.nft_objects`. The calls block."""

from __future__ import annotations

import errno
from collections.abc import Iterator

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.netlink import NLM_F_DUMP, attribute
from keepalive_py.kernel.codecs.nft_objects import Elements, Objects, TableCodec
from keepalive_py.kernel.nft_socket import NfTables


@dataclass(slots=True)
class Listing:
    """The content of a table: the digests of the rules of each chain, and the elements of each set that
    packets do not fill. `is_active`: the table exists, is not dormant, and no chain has the policy `drop`."""

    is_active: bool = False
    chains: dict[str, list[str]] = field(default_factory=dict)
    sets: dict[str, Elements] = field(default_factory=dict)

    def has(self, part: Objects) -> bool:
        return (
            self.is_active
            and all(
                self.chains.get(name) == [objects.digest(rule) for rule in chain.rules]
                for name, chain in part.chains.items()
            )
            and part.sets.keys() <= self.sets.keys()
            and all(each.items() <= self.sets.get(name, {}).items() for name, each in part.elements.items())
        )

    def remove(self, part: Objects) -> None:
        """Take out a part that the listing has."""
        for name, elements in part.elements.items():
            for key in elements:
                del self.sets[name][key]
        for name in part.chains:
            del self.chains[name]
        for name in part.sets:
            del self.sets[name]


class NamedTable(NfTables):
    """The methods raise KernelError, WireError and OSError."""

    def __init__(self, name: str, namespace: str | None = None) -> None:
        super().__init__(namespace)
        self.name = name
        self.codec = TableCodec(name)
        self.owner_flags: int | None = None  # those of `own`

    def remove(self) -> None:
        if self.exists():
            self.transact(self.codec.deletion())

    def own(self, flags: int = 0) -> bool:
        """Create the table so that only this socket can change it. Return False if the kernel cannot."""
        try:
            self.transact([self.codec.owned_creation(flags)])
        except KernelError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise
            return False
        self.owner_flags = flags
        return True

    def _replacement(self) -> list[bytes]:
        if self.owner_flags is None:
            return self.codec.replacement()
        return [*self.codec.deletion(), self.codec.owned_creation(self.owner_flags)]

    def reconcile_with(self, wanted: Objects) -> None:
        """Make the table have just these objects. If only elements differ, the sets that packets fill keep
        theirs."""
        found = self.listing()
        frame = Objects(wanted.chains, wanted.sets, {}, wanted.timeouts)
        if found.has(frame) and found.chains.keys() == wanted.chains.keys():
            frame.elements = found.sets
            self.transact(list(self.codec.changes(frame, wanted)))
        else:
            self.transact([*self._replacement(), *self.codec.changes(Objects(), wanted)])

    def listing(self, without_elements: tuple[str, ...] = ()) -> Listing:
        """Sets whose names begin with one of `without_elements` are returned as empty."""
        tables = self.describe(nft.GET_TABLE)
        found = Listing(any(not int.from_bytes(table[2]) & objects.TABLE_DORMANT for table in tables))
        if not found.is_active:
            return found
        for chain in self.describe(nft.GET_CHAIN):
            found.chains[nft.text_of(chain[3])] = []
            found.is_active &= chain.get(5) != bytes(4)
        for rule in self.describe(nft.GET_RULE):
            found.chains.setdefault(nft.text_of(rule[2]), []).append(objects.decode_comment(rule.get(7, b"")))
        for each in self.describe(nft.GET_SET):
            name, flags = nft.text_of(each[2]), int.from_bytes(each.get(3, b""))
            if not flags & nft.SET_ANONYMOUS:
                is_skipped = flags & objects.SET_DYNAMIC or name.startswith(without_elements)
                found.sets[name] = {} if is_skipped else self.elements(name)
        return found

    def describe(self, kind: int) -> Iterator[dict[int, bytes]]:
        """Yield the attributes of each object of one kind, such as GET_CHAIN."""
        for body in self._dump(self.codec.dump(kind)):
            if nft.is_ours(body, self.name):
                yield dict(nft.attributes(body))

    def flowtables_for_translated(self) -> set[tuple[str, str]]:
        """Return table and name of the flowtables, in all tables, to which a rule adds connections without
        excluding those with source NAT."""

        def dump(kind: int, table: bytes = b"") -> Iterator[dict[int, bytes]]:
            request = nft.message(kind, NLM_F_DUMP, table and attribute(1, table), family=0)
            return (dict(nft.attributes(body)) for body in self._dump(request))

        return {
            (nft.text_of(table), name)
            for table in {each[1] for each in dump(objects.GET_FLOWTABLE)}
            for rule in dump(nft.GET_RULE, table=table)
            if (name := objects.decode_offload(rule.get(4, b"")))
        }

    def elements(self, name: str) -> Elements:
        elements: Elements = {}
        for body in self._dump(self.codec.dump(nft.GET_ELEMENT, name)):
            elements.update(objects.decode_elements(body))
        return elements

    def expirations(self, name: str) -> Iterator[tuple[bytes, int]]:
        """Yield the elements of a set, each with the milliseconds that it has left."""
        for body in self._dump(self.codec.dump(nft.GET_ELEMENT, name)):
            yield from objects.decode_expirations(body)

    def counters(self, name: str) -> dict[bytes, tuple[int, int]]:
        """Return the packets and bytes of each element of a set."""
        return {
            key: (packets, octets)
            for body in self._dump(self.codec.dump(nft.GET_ELEMENT, name))
            for key, packets, octets in objects.decode_counters(body)
        }
