"""Makes the waiting Linux clients of an ejected server repeat their SYN at once.

Without this, such a client gets another server only with its next SYN, a second after the first. So the node
sends it a reset with a wrong acknowledgement number. TCP must ignore that (RFC 9293, 3.10.7.3), but Linux 5.6
and later then repeats its first SYN at once.

The reset can do harm, so only some clients get it:

- Small TCP stacks abort at any reset. So the SYN must have had Linux's order of options.
- A NAT in front of the client forgets the connection. That would lose the answer to a SYN which the client
  repeats by itself meanwhile, so the first SYN must be younger than HURRY_TIME.
- The early SYN replaces the one after a second, and older kernels send the next only two seconds later. So it
  must find a working server: the caller waits for the table, and hurries nobody while another server of the
  pool is suspected.
- A burst of SYNs could overflow the backlog of the remaining servers. So the resets follow each other as the
  clients have come, only SPEED times as fast.
- An established connection must get no reset. So the handshake must be open in the observer's table, and have
  no conntrack entry: the daemon has just deleted it, or the kernel at the server's refusal. Plain NAT in IPVS
  never has one.

If the node cannot send a reset, for example without CAP_NET_RAW, the client connects after its second.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from ipaddress import ip_address
from typing import Final

from keepalive_py.dataplane import flows
from keepalive_py.dataplane.flows import Attempt
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.nftables import DIGIT
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.net import Endpoint, Family
from keepalive_py.observer.rules import HURRY_TIME
from keepalive_py.observer.targets import PADDED_PORT, PORT, Target
from keepalive_py.observer.waiting_clients import Handshake
from keepalive_py.wire import probes, tcp

MAX_RESETS: Final = 1000  # in a second
SPEED: Final = 2
MIN_PAUSE: Final = 0.005  # s; the resets of a shorter time leave together
# A server's refusal has the sequence number 0. With another number, a node with `redispatch` in front of this
# one passes the reset on, and does not count it against this node.
SEQUENCE: Final = 1


def choose(
    table: NamedTable, handshakes: Sequence[Handshake], targets: Collection[Target]
) -> dict[Attempt, Handshake]:
    """Return the attempts at `targets` that may get a reset. Blocks.

    The caller has deleted the conntrack entries of the unanswered SYNs.
    """
    servers_tried = Counter(handshake.client for handshake in handshakes)
    destinations = _read_linux_clients(table, {target.mode.client_family for target in targets})
    chosen = {}
    for handshake in handshakes:
        # If a client uses one port for several destinations, the handshake may belong to any of them.
        candidates = destinations.get(handshake.client, ())
        if handshake.target in targets and servers_tried[handshake.client] == len(candidates) == 1:
            (virtual,) = candidates
            attempt = handshake.attempt_at(virtual[: PADDED_PORT.start], int.from_bytes(virtual[PORT]))
            chosen[attempt] = handshake
    return {attempt: chosen[attempt] for attempt in flows.without_entry(chosen)}


def _read_linux_clients(table: NamedTable, families: Iterable[Family]) -> dict[bytes, list[bytes]]:
    """Return the virtual addresses and ports to which each Linux client has just connected."""
    destinations = defaultdict[bytes, list[bytes]](list)
    for family in families:
        for element in table.keys(f"from_linux{DIGIT[family]}"):
            half = len(element) // 2
            destinations[element[:half]].append(element[half:])
    return destinations


class Resets:
    """Sends the resets, once for each attempt and at a limited rate."""

    def __init__(self) -> None:
        self._sent_at: dict[Attempt, float] = {}  # of the last second

    async def send(
        self,
        chosen: Mapping[Attempt, Handshake],
        namespace: str | None,
        still_wanted: Callable[[list[Handshake]], Collection[Handshake]],
    ) -> None:
        """Send the resets, the oldest client first. `still_wanted` filters the handshakes whose turn has
        come."""
        start = time.monotonic()
        self._sent_at = {attempt: moment for attempt, moment in self._sent_at.items() if moment > start - 1}
        attempts = {handshake: attempt for attempt, handshake in chosen.items() if _is_young(handshake)}
        by_turn = defaultdict[int, list[Handshake]](list)
        first = min((handshake.began_at for handshake in attempts), default=0.0)
        for handshake in attempts:
            by_turn[int((handshake.began_at - first) / SPEED / MIN_PAUSE)].append(handshake)
        with contextlib.suppress(KeepaliveError, OSError), contextlib.ExitStack() as stack:
            families = {handshake.target.mode.client_family for handshake in attempts}
            sockets = {family: stack.enter_context(_raw_socket(family, namespace)) for family in families}
            for turn, handshakes in sorted(by_turn.items()):
                await asyncio.sleep(start + turn * MIN_PAUSE - time.monotonic())
                room = MAX_RESETS - len(self._sent_at)
                if room <= 0:
                    return
                for handshake in filter(_is_young, still_wanted(handshakes[:room])):
                    self._send_one(sockets[handshake.target.mode.client_family], attempts[handshake])

    def _send_one(self, raw: socket.socket, attempt: Attempt) -> None:
        if attempt in self._sent_at:
            return
        self._sent_at[attempt] = time.monotonic()
        client_address, client_port, virtual_address, port = attempt
        client = Endpoint(ip_address(client_address), client_port)
        virtual = Endpoint(ip_address(virtual_address), port)
        with contextlib.suppress(OSError):  # no route to this client, or the firewall drops the reset
            raw.sendto(probes.segment(virtual, client, SEQUENCE, tcp.RST | tcp.ACK), (str(client.address), 0))


def _is_young(handshake: Handshake) -> bool:
    return time.monotonic() - handshake.began_at < HURRY_TIME


def _raw_socket(family: Family, namespace: str | None) -> socket.socket:
    return run_in(
        namespace, lambda: socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW)
    )
