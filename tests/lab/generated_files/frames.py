"""The neighbour of a node: it takes all frames from the wire, and can play a rival master."""

from __future__ import annotations

import contextlib
import socket
import time
from collections import Counter
from ipaddress import ip_address

from keepalive_py.wire.vrrp import checksum
from lab.reloads.host_state import Facts
from lab.reloads.wire import AH, ALL_PROTOCOLS, ICMP, ICMP6, PACKET_IGNORE_OUTGOING, SOL_PACKET, VRRP

ARP, IPV4, IPV6 = b"\x08\x06", b"\x08\x00", b"\x86\xdd"
MAC = bytes.fromhex("020000000099")
OWN_MACS = bytes.fromhex("0200000001")  # the beginning of those of a node's links
FOUR, SIX, LINK_LOCAL, *GROUPS = (
    ip_address(each).packed for each in ("172.16.0.2", "fd00::2", "fe80::2", "224.0.0.18", "224.0.0.118")
)
STATIC = ("10.8.0.1", "fd08::1")  # only keepalive-py announces them
SOURCES = ("172.16.0.1", "172.16.0.11", "fe80::1", "fd00::1")
ECHO_REPLY = {ICMP: 0, ICMP6: 129}
NEIGHBOUR_ADVERTISEMENT = 136


def text(address: bytes) -> str:
    return socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)


def with_checksum(content: bytes, place: int, pseudo_header: bytes = b"") -> bytes:
    blank = content[:place] + bytes(2) + content[place + 2 :]
    return content[:place] + checksum(pseudo_header + blank).to_bytes(2) + content[place + 2 :]


def pseudo_header(source: bytes, target: bytes, protocol: int, length: int) -> bytes:
    return source + target + bytes((0, protocol)) + length.to_bytes(2)


def packet(source: bytes, target: bytes, protocol: int, content: bytes) -> bytes:
    """Return the type of the frame, and what follows it."""
    if len(source) == 16:
        return (
            IPV6
            + b"\x60\0\0\0"
            + len(content).to_bytes(2)
            + bytes((protocol, 255))
            + source
            + target
            + content
        )
    header = b"\x45\0" + (20 + len(content)).to_bytes(2) + bytes((0, 0, 0, 0, 255, protocol, 0, 0))
    return IPV4 + with_checksum(header + source + target, 10) + content


class Neighbour:
    """`changed_at`: when a frame last came that was no repetition of an advert."""

    def __init__(self, links: list[str]) -> None:
        self.changed_at = self.announced_at = 0.0
        self._taps = []
        for link in links:
            self._taps.append(tap := socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK))
            tap.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
            tap.bind((link, ALL_PROTOCOLS))
        self._adverts: dict[str, str] = {}  # the last one of each router to each target
        self._events: Counter[str] = Counter()  # of this step
        self._answers: set[str] = set()
        self._announced: dict[bytes, tuple[int, bytes]] = {}  # link and MAC of an address
        self._routers: dict[int, tuple[bytes, bytes, bytes, bytes]] = {}  # MAC, source, target, advert

    def begin_step(self) -> None:
        self._events.clear()

    def facts(self) -> Facts:
        return {**self._adverts, **self._events, **dict.fromkeys(self._answers, "")}

    def read(self) -> None:
        for number, tap in enumerate(self._taps):
            with contextlib.suppress(OSError):  # no more frames, or the link went down
                while True:
                    self._take(number, tap.recv(2048))

    def _take(self, link: int, frame: bytes) -> None:
        kind, rest, where = frame[12:14], frame[14:], f"on eth{link} from {frame[6:12].hex()}"
        if kind == ARP:
            if rest[14:18] == rest[24:28]:
                self._announce(link, frame, rest[14:18])
            elif rest[7] == 2:
                self._answers.add(f"ARP reply for {text(rest[14:18])} {where}")
            return
        if kind == IPV4:
            protocol, source, target, content = rest[9], rest[12:16], rest[16:20], rest[(rest[0] & 15) * 4 :]
            header = rest[:4] + rest[6:10]
        else:
            protocol, source, target, content, header = rest[6], rest[8:24], rest[24:40], rest[40:], rest[:8]
            header = bytes((header[0], header[1] & 0xF0)) + header[4:]  # the flow label is random
        if protocol in (VRRP, AH):
            self._advert(frame, header, source, target, content[24:] if protocol == AH else content)
        elif protocol == ICMP6 and content[0] == NEIGHBOUR_ADVERTISEMENT and target[0] == 0xFF:
            self._announce(link, frame, content[8:24])
        elif content[0] == ECHO_REPLY.get(protocol):
            self._answers.add(f"echo reply of {text(source)}")
        elif not frame[6:12].startswith(OWN_MACS):  # the kernel's own frames depend on its timers
            self._events[f"protocol {protocol} {where}"] = 1

    def _announce(self, link: int, frame: bytes, address: bytes) -> None:
        if text(address) in STATIC:
            return
        if text(address) in SOURCES:
            self._events[f"own address {text(address)} {frame.hex()}"] = 1
            return
        self._events[f"gratuitous {text(address)} on eth{link} {frame.hex()}"] += 1
        self._announced[address] = link, frame[6:12]
        self.changed_at = self.announced_at = time.monotonic()

    def _advert(self, frame: bytes, header: bytes, source: bytes, target: bytes, advert: bytes) -> None:
        vrid, priority = advert[1:3]
        end = 8 + advert[3] * len(source) + 8 * (advert[0] >> 4 == 2)
        key = f"advert {vrid} to {text(target)}"
        shown = advert[:end] if len(advert) == end else advert[:6] + advert[8 : end + 4]  # an HMAC changes
        value = f"priority {priority} from {text(source)}: {frame[:12].hex()} {header.hex()} {shown.hex()}"
        if priority:
            self._routers[vrid] = frame[:6], source, target, advert[:end]
        else:
            self._events[f"resignation {vrid} to {text(target)}"] = 1  # keepalived repeats it in a fault
        if self._adverts.get(key) != value:
            self._adverts[key], self.changed_at = value, time.monotonic()

    def _send(self, link: int, mac: bytes, rest: bytes) -> None:
        with contextlib.suppress(OSError):  # the link is down
            self._taps[link].send(mac + MAC + rest)

    def ask(self) -> None:
        """Ask for each address that was ever announced, and ping it."""
        self._answers.clear()
        for address, (link, mac) in self._announced.items():
            if len(address) == 4:
                source = FOUR[:2] + bytes((link, 2))
                self._send(link, b"\xff" * 6, ARP + b"\0\1\x08\0\6\4\0\1" + MAC + source + bytes(6) + address)
                echo = packet(source, address, ICMP, with_checksum(b"\x08" + bytes(7), 2))
            else:
                pseudo = pseudo_header(SIX, address, ICMP6, 8)
                echo = packet(SIX, address, ICMP6, with_checksum(b"\x80" + bytes(7), 2, pseudo))
            self._send(link, mac, echo)

    def advertise(self, priority: int, *, only_one: bool = False) -> None:
        """Send the node's own adverts back, with another source and priority."""
        for vrid in sorted(self._routers)[: 1 if only_one else None]:
            mac, own, target, advert = self._routers[vrid]
            source = FOUR if len(own) == 4 else LINK_LOCAL if own[0] == 0xFE else SIX
            if priority > 1 and (advert[2], own) > (priority, source):
                continue  # the node would stay master, and answer each advert
            if not mac[0] & 1:
                mac, target = OWN_MACS + b"\0", own
            # `old_unicast_checksum` counts a group in place of the target.
            old = (
                each for each in GROUPS if not checksum(pseudo_header(own, each, VRRP, len(advert)) + advert)
            )
            counted = next(old, target)
            pseudo = pseudo_header(source, counted, VRRP, len(advert)) if checksum(advert) else b""
            changed = with_checksum(advert[:2] + bytes((priority,)) + advert[3:], 6, pseudo)
            self._send(0, mac, packet(source, target, VRRP, changed))
