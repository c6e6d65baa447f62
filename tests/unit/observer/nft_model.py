"""Runs the rules of an nf_tables table on packets, as linux/netfilter/nf_tables.h describes them.

It knows only the expressions that the observer uses. tests/namespaces has the same rules in a real kernel."""

import itertools
import struct
from dataclasses import dataclass
from ipaddress import ip_address

from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.nft_expressions import ADD, DELETE, NETWORK_HEADER, REGISTER, length_of
from keepalive_py.kernel.codecs.nft_objects import SET_DYNAMIC, SET_TIMEOUT, Objects
from keepalive_py.kernel.codecs.nftables import number_in, text_of, value_in
from keepalive_py.wire.probes import ip_packet

FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10
TCP, UDP = 6, 17
LOOPBACK, ETHERNET = 1, 2  # indexes of interfaces


def segment(source, destination, flags, sequence=1000, acknowledged=0):
    """Return an IP packet of TCP. Each end is an address with a port."""
    ports = struct.pack(">HH", source[1], destination[1])
    header = ports + struct.pack(">IIBBHHH", sequence, acknowledged, 5 << 4, flags, 0xFFFF, 0, 0)
    return ip_packet(ip_address(source[0]), ip_address(destination[0]), TCP, header)


def datagram_on_loopback(port, content=b""):
    header = struct.pack(">HHHH", 40000, port, 8 + len(content), 0)
    return ip_packet(ip_address("127.0.0.1"), ip_address("127.0.0.1"), UDP, header + content)


@dataclass
class Packet:
    """An IP packet, and what the kernel knows about it."""

    data: bytes
    mark: int = 0
    priority: int = 0
    interface: int = ETHERNET
    next_hop: str = "0.0.0.0"
    is_from_this_host: bool = False
    connection_state: int = 0
    connection_status: int = 0
    connection_mark: int = 0

    @property
    def is_ipv4(self):
        return self.data[0] >> 4 == 4

    def meta(self, key):
        numbers = {2: self.priority, 3: self.mark, 5: self.interface}
        if key in numbers:
            return struct.pack("=I", numbers[key])
        family = 2 if self.is_ipv4 else 10
        protocol = self.data[9 if self.is_ipv4 else 6]
        return bytes([{15: family, 16: protocol}[key]])


@dataclass
class Element:
    """What packets have added to a set."""

    ends_at: float
    packets: int = 0


class Table:
    """A table in memory. It has the methods of `NamedTable` that the observer calls."""

    owner_flags = 1
    codec = None

    def __init__(self):
        self.now = 1000.0
        self.objects = Objects()
        self.rules_run = 0
        self._added = {}  # by set and key
        self._numbers = itertools.count()
        self._packet = None
        self._registers = b""

    def keep(self, wanted, *, adopts):
        """Like the kernel, refuse a rule that names a missing set or chain."""
        for chain in wanted.chains.values():
            for _, fields in itertools.chain.from_iterable(map(nft.decode_expressions, chain.rules)):
                assert "set" not in fields or text_of(fields["set"]) in wanted.sets
        assert wanted.elements.keys() <= wanted.sets.keys()
        if wanted.chains != self.objects.chains:
            self._added = {}
        self.objects = wanted

    def repair(self):
        return False

    def remove(self):
        self.objects = Objects()

    def close(self):
        pass

    def add(self, name, key, seconds):
        self._elements(name)[key] = Element(self.now + seconds)

    def expirations(self, name):
        return [(key, self._left(element)) for key, element in self._elements(name).items()]

    def counter(self, name, key):
        element = self._elements(name).get(key)
        return (0, 0) if element is None else (element.packets, self._left(element))

    def counters(self, name):
        assert name in self.objects.sets
        return {key: (element.packets, 0) for key, element in self._elements(name).items()}

    def _left(self, element):
        return round((element.ends_at - self.now) * 1000)

    def _elements(self, name):
        added = self._added.get(name, {})
        self._added[name] = {key: element for key, element in added.items() if element.ends_at > self.now}
        return self._added[name]

    def run(self, hook, packet):
        """Return "accept", "drop" or "queue"."""
        self._packet = packet
        for name, chain in self.objects.chains.items():
            if chain.hook is not None and chain.hook.number == hook:
                return self._run_chain(name) or "accept"
        return "accept"

    def _run_chain(self, name):
        for rule in self.objects.chains[name].rules:
            self.rules_run += 1
            for kind, fields in nft.decode_expressions(rule):
                # An expression returns a verdict, or whether its rule goes on.
                result = getattr(self, f"_{kind}")(fields)
                if isinstance(result, str):
                    return result
                if not result:
                    break
        return None

    def _load(self, fields, value):
        start = 4 * (number_in(fields, "dreg") - REGISTER)
        self._registers = self._registers[:start] + value + bytes(-len(value) % 4)
        return True

    def _key(self, name):
        assert len(self._registers) == length_of(self.objects.sets[name].key)
        return self._registers

    def _meta(self, fields):
        if "sreg" in fields:
            assert number_in(fields, "key") == 2
            (self._packet.priority,) = struct.unpack("=I", self._registers)
            return True
        return self._load(fields, self._packet.meta(number_in(fields, "key")))

    def _payload(self, fields):
        start = number_in(fields, "offset")
        if number_in(fields, "base") != NETWORK_HEADER:
            start += 20 if self._packet.is_ipv4 else 40
        end = start + number_in(fields, "len")
        return end <= len(self._packet.data) and self._load(fields, self._packet.data[start:end])

    def _ct(self, fields):
        values = {
            0: self._packet.connection_state,
            2: self._packet.connection_status,
            3: self._packet.connection_mark,
        }
        return self._load(fields, struct.pack("=I", values[number_in(fields, "key")]))

    def _rt(self, fields):
        return self._load(fields, ip_address(self._packet.next_hop).packed)

    def _fib(self, fields):
        return self._load(fields, struct.pack("=I", 2 if self._packet.is_from_this_host else 1))

    def _numgen(self, fields):
        number = number_in(fields, "offset") + next(self._numbers) % number_in(fields, "modulus")
        return self._load(fields, struct.pack("=I", number))

    def _bitwise(self, fields):
        mask = value_in(fields, "mask")
        assert len(self._registers) - 4 < len(mask) <= len(self._registers)
        return self._load(
            fields, bytes(byte & bits for byte, bits in zip(self._registers, mask, strict=False))
        )

    def _cmp(self, fields):
        value = value_in(fields, "data")
        assert len(self._registers) - 4 < len(value) <= len(self._registers)
        return self._registers.startswith(value) != bool(number_in(fields, "op"))

    def _lookup(self, fields):
        name = text_of(fields["set"])
        key = self._key(name)
        is_member = key in self.objects.elements.get(name, {}) or key in self._elements(name)
        return is_member != bool(number_in(fields, "flags"))

    def _dynset(self, fields):
        name = text_of(fields["set"])
        assert self.objects.sets[name].flags == SET_DYNAMIC | SET_TIMEOUT
        key = self._key(name)
        elements = self._elements(name)
        if number_in(fields, "op") == DELETE:
            return elements.pop(key, None) is not None
        if key not in elements and len(elements) >= self.objects.sets[name].size:
            return False
        is_renewed = key not in elements or number_in(fields, "op") != ADD
        element = elements.setdefault(key, Element(self.now))
        if is_renewed:
            element.ends_at = self.now + number_in(fields, "timeout") / 1000
        element.packets += "expr" in fields
        return True

    def _immediate(self, fields):
        if number_in(fields, "dreg"):
            return self._load(fields, value_in(fields, "data"))
        verdict = nft.VERDICT.read(nft.DATA.read(fields["data"])["verdict"])
        if "chain" in verdict:
            return self._run_chain(text_of(verdict["chain"])) or False
        return {nft.ACCEPT: "accept", nft.DROP: "drop"}[number_in(verdict, "code")]

    def _queue(self, _fields):
        return "queue"
