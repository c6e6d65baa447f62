"""Keep virtual addresses on this node while one VRRP program replaces another.

keepalive-py continues as master as soon as it has started. keepalived begins as backup, removes the
addresses, and only becomes master after three advertisement intervals. Meanwhile `VrrpBridge`

- has the addresses on the loopback interface, so that packets to them still reach the IPVS table, and
- repeats the last advertisements of the old program, so that no other node becomes master.

The bridge's packet socket sees the advertisements that other programs of this node send, but not its own
(packet(7)). So once the old program is paused, an outgoing advertisement shows that the new one is master.
"""

from __future__ import annotations

import contextlib
import ctypes
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keepalive_py.cli.takeover.programs import wait_until
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.errors import KeepaliveError, WireError
from keepalive_py.kernel.codecs.rtnetlink import AddressChange, AddressOptions, Mark
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.net import Address, Family
from keepalive_py.vrrp.handover import offer_master
from keepalive_py.wire import vrrp

__all__ = ["VrrpBridge"]

LOOPBACK: Final = "lo"
ETHERNET_LENGTH: Final = 14
ETH_P_ALL: Final = 3  # linux/if_ether.h; sockets for one protocol do not see outgoing frames
ETH_P_IPV6: Final = 0x86DD
IPV6_LENGTH: Final = 40
SO_ATTACH_FILTER: Final = 26  # asm-generic/socket.h
MAX_FRAME: Final = 9000
MARGIN: Final = 2.0  # s, for a busy host
REPEATS_PER_INTERVAL: Final = 2  # so that a late one does not matter

# Classic BPF (linux/filter.h): frames of VRRP over IPv4 or IPv6.
FILTER: Final = (
    (0x28, 0, 0, 12),  # 0: load the Ethernet type
    (0x15, 0, 2, 0x0800),  # 1: unless IPv4, go to 4
    (0x30, 0, 0, ETHERNET_LENGTH + 9),  # 2: load the protocol
    (0x15, 3, 4, vrrp.PROTOCOL_VRRP),  # 3: if VRRP, go to 7, else to 8
    (0x15, 0, 3, ETH_P_IPV6),  # 4: unless IPv6, go to 8
    (0x30, 0, 0, ETHERNET_LENGTH + 6),  # 5: load the next header
    (0x15, 0, 1, vrrp.PROTOCOL_VRRP),  # 6: unless VRRP, go to 8
    (0x06, 0, 0, 0xFFFFFFFF),  # 7: accept
    (0x06, 0, 0, 0),  # 8: drop
)


class RouterKey(NamedTuple):
    interface: str
    ip_version: int
    virtual_router_id: int


@dataclass(slots=True)
class Repetition:
    """The last advertisement of a master, and when to send it again (monotonic time)."""

    interface: str
    frame: bytes
    interval: float
    due: float = field(default_factory=time.monotonic)


class VrrpBridge:
    """Stands in for the master of this node's VRRP instances while neither program is master.

    The calls, in order:
    1. `learn` records an advertisement of each master, while the old program still runs.
    2. Entering the `with` block puts the addresses on loopback, and starts repeating the advertisements.
    3. `discard_received` follows when the old program is paused, and `wait_replaced` when the new one has
       started.
    4. After a failure, `restore_addresses` runs before the old program continues, and `wait_recovered` after.
    5. Leaving the block stops the repetition, and removes the addresses from loopback.
    """

    def __init__(self, instances: Iterable[VrrpInstance], masters: Collection[str] = ()) -> None:
        """Find the instances of which this node is master: their addresses are set, or they are among
        `masters`. Raises OSError and KeepaliveError."""
        self._kernel = Rtnetlink()
        links = {link.ifindex: link.name for link in self._kernel.links().values()}
        self._loopback = next(index for index, name in links.items() if name == LOOPBACK)
        interfaces_of: dict[Address, set[str]] = {}
        for assigned in self._kernel.addresses():
            interfaces_of.setdefault(assigned.address, set()).add(links[assigned.ifindex])
        self.masters: dict[RouterKey, str] = {}  # the names of the instances
        self._longest_interval = 0.0  # s between two adverts of a master
        self._loopback_vips: list[Address] = []  # that the bridge puts on loopback
        self._configured: set[Address] = set()  # the addresses of all instances
        for instance in instances:
            addresses = [line.address for line in instance.all_addresses]
            self._configured.update(addresses)
            active = [address for address in addresses if interfaces_of.get(address, set()) - {LOOPBACK}]
            if active or instance.name in masters:
                version = 6 if instance.family is Family.INET6 else 4
                key = RouterKey(instance.interface, version, instance.virtual_router_id)
                self.masters[key] = instance.name
                self._longest_interval = max(self._longest_interval, instance.advert_interval)
                self._loopback_vips += [
                    address for address in active if LOOPBACK not in interfaces_of[address]
                ]
        # The virtual addresses on their real interfaces, as the old program has set them.
        self._original_vips = self._assigned_vips()
        self._had_lost_address = False  # `restore_addresses` has found one of them missing
        self._repetitions: dict[RouterKey, Repetition] = {}
        # While one of these sockets is open, a keepalive-py that starts begins as master of that instance.
        self._offers: list[socket.socket] = []
        self._lock = threading.Lock()  # guards `_repetitions` against the thread that repeats them
        self._is_closed = threading.Event()
        self._socket = open_socket() if self.masters else None

    def learn(self) -> None:
        """Record an advertisement of each master, to repeat it later.

        Raises KeepaliveError if one is missing, because another node would become master during the takeover.
        That happens with `auth_type AH`, whose packets have another IP protocol and do not pass FILTER.
        """
        self.discard_received()  # frames that arrived before the socket had its filter
        missing = self._wait_for_adverts(self.masters, self._longest_interval + MARGIN, self._record_advert)
        if missing:
            names = ", ".join(self.masters[key] for key in missing)
            raise KeepaliveError(
                f"no advertisements of {names} that can be repeated: with `auth_type AH`, first move the"
                " addresses to another node"
            )

    def __enter__(self) -> VrrpBridge:
        self._offers = [offer_master(name) for name in self.masters.values()]
        self._change_loopback(adds=True)
        threading.Thread(target=self._repeat, name="VRRP", daemon=True).start()
        return self

    def discard_received(self) -> None:
        """Drop the frames received so far, or an old advertisement would be taken for the new program's."""
        while self._socket is not None and select.select([self._socket], [], [], 0)[0]:
            self._socket.recv(1)

    def wait_replaced(self) -> None:
        """Wait until the new program is master everywhere. Raises KeepaliveError."""
        # A backup becomes master after less than four intervals. With an interval of 1 s, the new program
        # gets 24 s to advertise, and then 10 s to set the addresses.
        missing = self._wait_for_adverts(
            self._repetitions, 4 * self._longest_interval + 10 * MARGIN, self._stop_repeating
        )
        if missing:
            names = ", ".join(self.masters[key] for key in missing)
            raise KeepaliveError(f"the new program did not become master of {names}")
        wanted = {vip.address for vip in self._original_vips}
        wait_until(
            lambda: wanted <= {vip.address for vip in self._assigned_vips()},
            "the virtual addresses",
            5 * MARGIN,
        )

    def restore_addresses(self) -> None:
        """Put the addresses back as the old program has left them."""
        current = self._assigned_vips()
        missing = self._original_vips - current
        self._had_lost_address = bool(missing)
        removals = current - self._original_vips
        # An `AddressChange` with a mark is an addition, and Mark(0) adds a plain address.
        additions = [change._replace(mark=Mark(0)) for change in missing]
        self._kernel.change_addresses([*removals, *additions])

    def wait_recovered(self) -> None:
        """Wait for the old program's election, so that the addresses stay on loopback until it is over.

        keepalived begins an election when it finds that one of its addresses was removed.
        """
        if self._had_lost_address:
            time.sleep(4 * self._longest_interval + MARGIN)

    def _assigned_vips(self) -> set[AddressChange]:
        """Return the virtual addresses outside of loopback, each as the change that would remove it."""
        return {
            AddressChange(assigned.address, assigned.ifindex, None, AddressOptions(length=assigned.length))
            for assigned in self._kernel.addresses()
            if assigned.address in self._configured and assigned.ifindex != self._loopback
        }

    def __exit__(self, *_error: object) -> None:
        self._is_closed.set()
        for offer in self._offers:
            offer.close()
        self._change_loopback(adds=False)
        self._kernel.close()

    def _change_loopback(self, *, adds: bool) -> None:
        mark = Mark(0) if adds else None
        changes = [AddressChange(address, self._loopback, mark) for address in self._loopback_vips]
        self._kernel.change_addresses(changes)

    def _record_advert(self, key: RouterKey, frame: bytes, advert: vrrp.Advert) -> None:
        # VRRP version 2 gives the interval in seconds, and version 3 in centiseconds.
        seconds = float(advert.interval) if advert.version == 2 else advert.interval / 100
        self._repetitions[key] = Repetition(key.interface, frame, seconds / REPEATS_PER_INTERVAL)

    def _stop_repeating(self, key: RouterKey, _frame: bytes, _advert: vrrp.Advert) -> None:
        with self._lock:
            self._repetitions.pop(key, None)

    def _wait_for_adverts(
        self,
        keys: Collection[RouterKey],
        seconds: float,
        on_advert: Callable[[RouterKey, bytes, vrrp.Advert], None],
    ) -> set[RouterKey]:
        """Call `on_advert` for the first advertisement of each key, and return those without one."""
        missing = set(keys)
        deadline = time.monotonic() + seconds
        while missing and self._socket is not None:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                break
            self._socket.settimeout(remaining)
            with contextlib.suppress(TimeoutError, WireError):
                frame, (interface, _protocol, direction, *_rest) = self._socket.recvfrom(MAX_FRAME)
                version, advert = read_frame(frame)
                key = RouterKey(interface, version, advert.virtual_router_id)
                # Only this node's own advertisements count. Priority 0 means that a master resigns.
                if direction == socket.PACKET_OUTGOING and advert.priority and key in missing:
                    on_advert(key, frame, advert)
                    missing.discard(key)
        return missing

    def _repeat(self) -> None:
        while not self._is_closed.is_set():
            now = time.monotonic()
            with self._lock:
                repetitions = self._repetitions.values()
                for repetition in repetitions:
                    if repetition.due <= now and self._socket is not None:
                        with contextlib.suppress(OSError):  # an interface that is down
                            self._socket.sendto(repetition.frame, (repetition.interface, 0))
                        repetition.due = now + repetition.interval
                next_due = min((repetition.due for repetition in repetitions), default=now + 1.0)
            self._is_closed.wait(max(next_due - now, 0.001))


def open_socket() -> socket.socket:
    """Open a socket that receives only VRRP, of all interfaces. Raises OSError."""
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in FILTER))
    channel = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    settings = struct.pack("HL", len(FILTER), ctypes.addressof(program))  # struct sock_fprog
    channel.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, settings)
    return channel


def read_frame(frame: bytes) -> tuple[int, vrrp.Advert]:
    """Return IP version and advertisement. Raises WireError."""
    if int.from_bytes(frame[12:14], "big") == ETH_P_IPV6:
        return 6, vrrp.decode(frame[ETHERNET_LENGTH + IPV6_LENGTH :], 6)
    header_length = 4 * (frame[ETHERNET_LENGTH] & 0x0F)  # IHL counts words of 32 bits
    return 4, vrrp.decode(frame[ETHERNET_LENGTH + header_length :], 4)
