"""What the node sends, as its neighbours receive it."""

from __future__ import annotations

import socket
import struct
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from lab.reloads.host_state import Facts, Seconds
from lab.reloads.network import inside
from lab.reloads.servers import Request

ALL_PROTOCOLS, SO_TIMESTAMP, SO_RCVBUFFORCE = 3, 29, 33
SOL_PACKET, PACKET_IGNORE_OUTGOING = 263, 23
ICMP, TCP, UDP, AH, ICMP6, VRRP = 1, 6, 17, 51, 58, 112
OBSOLETE_OPTION = 11  # of TCP
FIXED_PORTS = range(10000, 13000)  # of `bind_port`
BURST_GAP = 0.6  # s between the packets of one burst at most
STATES = ("priority", "state")  # the fields that follow a tracker or a neighbour
BFD_STATES = ("AdminDown", "Down", "Init", "Up")


class Packet(NamedTuple):
    """`subject` is what it is about, such as `advert vrid 7`."""

    at: float
    subject: str
    fields: dict[str, object]


class Wire:
    def __init__(self) -> None:
        self._packets: dict[str, list[Packet]] = defaultdict(list)  # by subject
        self.changed_at = 0.0  # of STATES
        self._handshakes: set[bytes] = set()
        self._sockets = []
        for side in ("front", "back"):
            with inside(side):
                tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS))
            tap.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
            tap.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
            tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
            tap.setblocking(False)
            self._sockets.append(tap)

    def since(self, start: float, subject: str = "") -> list[Packet]:
        self.read()
        lists = [self._packets[subject]] if subject else self._packets.values()
        return [each for same in lists for each in same[bisect_left(same, (start,)) :]]

    def read(self) -> None:
        for tap in self._sockets:
            while True:
                try:
                    frame, ((_, _, timestamp),), _, (link, *_) = tap.recvmsg(2048, 64)
                except BlockingIOError:
                    break
                if link != "lo" and (found := self._decode(frame)):
                    seconds, microseconds = struct.unpack("ll", timestamp)
                    packet = Packet(seconds + microseconds / 1e6, found[0], {**found[1], "link": link})
                    same = self._packets[packet.subject]
                    if same and any(same[-1].fields.get(name) != packet.fields.get(name) for name in STATES):
                        self.changed_at = packet.at
                    same.append(packet)

    def _decode(self, frame: bytes) -> tuple[str, dict[str, object]] | None:
        kind, packet = frame[12:14], frame[14:]
        if kind == b"\x08\x06" and packet[14:18] == packet[24:28]:
            return f"gratuitous {socket.inet_ntoa(packet[14:18])}", {"mac": packet[8:14].hex()}
        if kind == b"\x08\x00":
            family, ttl, protocol, addresses = socket.AF_INET, packet[8], packet[9], packet[12:20]
            content = packet[(packet[0] & 15) * 4 : int.from_bytes(packet[2:4])]
        elif kind == b"\x86\xdd":
            family, ttl, protocol, addresses = socket.AF_INET6, packet[7], packet[6], packet[8:40]
            content = packet[40:]
        else:
            return None
        if protocol == TCP and content[13] & 0x12 != 0x02:  # only a SYN
            return None
        half = len(addresses) // 2
        source, target = (socket.inet_ntop(family, each) for each in (addresses[:half], addresses[half:]))
        fields: dict[str, object] = {"source": source, "ttl": ttl, "protocol": protocol}
        if protocol in (VRRP, AH):
            advert = content[24:] if protocol == AH else content
            end = 8 + advert[3] * half + 8 * (advert[0] >> 4 == 2)
            fields |= {"to": target, "mac": frame[6:12].hex(), "version": advert[0] >> 4}
            fields |= {"priority": advert[2], "content": advert[:end].hex()}
            return f"advert vrid {advert[1]}", {**fields, "trailer": advert[end : end + 4].hex()}
        if protocol == ICMP6 and content[0] == 136 and target == "ff02::1":
            return f"gratuitous {socket.inet_ntop(family, content[8:24])}", {"mac": frame[6:12].hex()}
        is_server = target.startswith(("10.2.", "fd02:")) and not target.startswith("10.2.9.")
        if not is_server or (protocol == ICMP and content[0] != 8):
            return None
        if protocol in (TCP, UDP):
            own_port, port = struct.unpack(">HH", content[:4])
            fields |= {"port": port, "own port": own_port if own_port in FIXED_PORTS else None}
            if protocol == UDP and port in (3784, 4784):
                bfd = content[8:]
                fields |= {"state": BFD_STATES[bfd[1] >> 6], "multiplier": bfd[2]}
                return f"bfd {target}", {**fields, "timers": bfd[12:24].hex(), "password": bfd[24:27].hex()}
        if protocol == TCP:
            if (handshake := addresses + content[:8]) in self._handshakes:
                return None
            self._handshakes.add(handshake)
            fields["options"] = tuple(_toa_options(content[20 : (content[12] >> 4) * 4]))
        if ttl == 63 or protocol not in (TCP, UDP, ICMP):  # forwarded, or in a tunnel
            return ("client", fields) if protocol == TCP else None
        return f"probe {target}", fields


def _toa_options(options: bytes) -> Iterator[tuple[int, int, str]]:
    """Yield kind, length and the client of unusual TCP options. A client of 198.18/15 is a random one.

    The program of a VMAC makes the option of its base interface obsolete, which servers skip."""
    while len(options) > 1 and options[0]:
        length = 1 if options[0] == 1 else options[1]
        if options[0] > OBSOLETE_OPTION:
            yield options[0], length, options[4:8].hex() if options[4] == 192 and length == 8 else ""
        options = options[length:]


def bursts(packets: Iterable[Packet]) -> list[list[float]]:
    found: list[list[float]] = []
    for packet in packets:
        if not found or packet.at - found[-1][-1] > BURST_GAP:
            found.append([])
        found[-1].append(packet.at)
    return found


def regular_facts(packets: Iterable[Packet], requests: Iterable[Request]) -> Facts:
    """Describe what was sent more than once. A single packet may be the last of a start, or a rare one."""
    facts: Facts = {}
    by_subject = defaultdict(list)
    for packet in packets:
        by_subject[packet.subject].append(packet)
    by_subject.pop("client", None)
    for subject, same in by_subject.items():
        times = [each.at for each in same]
        if subject.startswith("gratuitous"):
            found = bursts(same)
            times = [burst[0] for burst in found]
            if len(times) > 1:
                facts[f"{subject} repeat"] = max(map(len, found))
        if gaps := [after - before for before, after in pairwise(times) if after - before > 0.03]:
            facts[f"{subject} pace"] = Seconds(sorted(gaps)[len(gaps) // 3])  # a busy host only adds to gaps
            for name in same[0].fields:
                facts[f"{subject} {name}"] = sorted({str(each.fields.get(name)) for each in same})
    texts = defaultdict(set)
    for request in requests:
        if f"probe {request.server} pace" in facts:
            texts[f"request {request.server}"].add(request.text)
    return facts | {key: sorted(each) for key, each in texts.items()}
