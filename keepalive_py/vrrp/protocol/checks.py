"""Validate received adverts: length, TTL, version, authentication, checksum and source. Pure.

The checks and their order are those of keepalived. Like keepalived after version 2.2.7, we accept an advert
whose addresses differ from ours.

A backup ignores refused adverts and takes over, which can make two masters. So each refusal has a reason,
which the status and the log show. The second argument of `RefusedAdvert` names the counter to increase in the
router's statistics. `error=` names a kind of refusal that SNMP counts only for all routers together.

A *trailer* is the signature that `auth_hmac` appends to an advert.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keepalive_py.errors import WireError
from keepalive_py.net import Address, Family
from keepalive_py.vrrp.protocol.settings import Authentication, RouterSettings
from keepalive_py.vrrp.protocol.states import RefusedAdvert
from keepalive_py.vrrp.protocol.trailers import verify_trailer
from keepalive_py.wire import vrrp
from keepalive_py.wire.vrrp import Advert
from keepalive_py.wire.vrrp_hmac import TRAILER_LENGTH

__all__ = ["AdvertReader", "Packet", "RefusedAdvert"]

MULTICAST_TTL: Final = 255
IPV4_PROTOCOL_OFFSET: Final = 9
SHORTEST_ETHERNET_PAYLOAD: Final = 46  # bytes; shorter packets are padded


@dataclass(frozen=True, slots=True)
class Packet:
    """A received datagram. `header` is the IPv4 header, b"" for IPv6; `content` what follows the IP
    header."""

    source: Address
    destination: Address
    ttl: int
    header: bytes
    content: bytes

    @property
    def is_multicast(self) -> bool:
        return self.destination.is_multicast


class AdvertReader:
    """The validator of the adverts for one router.

    `notes` has notes on the last accepted advert, for the log. `uses_old_checksum` becomes true once a peer
    is seen to use the checksum of keepalived up to 1.3.6.
    """

    def __init__(self, settings: RouterSettings) -> None:
        self.settings = settings
        # The last sequence numbers, against replays.
        self.sequence = 0  # of the authentication header
        self.sequences: dict[Address, int] = {}  # of the trailer, by sender; `verify_trailer` updates them
        self.uses_old_checksum = bool(settings.old_unicast_checksum)
        self.notes: tuple[str, ...] = ()

    def read(self, packet: Packet, clock: float) -> Advert:
        """Return the advert; raise RefusedAdvert. `clock` is the time of day."""
        content = self._check_authentication_header(packet)
        try:
            advert = vrrp.decode(content, 4 if self.settings.family is Family.INET else 6)
        except WireError as error:
            raise RefusedAdvert(f"vrrp {error} from {packet.source}", "packet_len_err") from None
        content, trailer = self._split_trailer(advert, content)
        self._check_length(packet, advert, content, trailer)
        if packet.is_multicast and packet.ttl != MULTICAST_TTL:
            text = f"invalid TTL/HL from {packet.source}. Received {packet.ttl} and expect {MULTICAST_TTL}"
            raise RefusedAdvert(text, "ip_ttl_err")
        if advert.version != self.settings.version:
            raise RefusedAdvert(
                f"wrong VRRP version from {packet.source}. Received {advert.version} "
                f"and expect {self.settings.version}",
                error="version_err",
            )
        clock_notes = self._check_trailer(packet, content, trailer, clock)
        if advert.version == 2:
            self._check_version_2(packet, advert)
        if advert.type != vrrp.TYPE_ADVERTISEMENT:
            text = f"Invalid packet type from {packet.source}. {advert.type} and expect 1"
            raise RefusedAdvert(text, "invalid_type_rcvd")
        self._check_checksum(packet, advert, content)
        self._check_source(packet, has_trailer=bool(trailer))
        self.notes = (*clock_notes, *self._tolerated_differences(packet, advert))
        return advert

    def _check_authentication_header(self, packet: Packet) -> bytes:
        """Verify the IPsec authentication header (AH), if any, and return the VRRP packet without it."""
        expected = self.settings.authentication is Authentication.AH
        present = bool(packet.header) and packet.header[IPV4_PROTOCOL_OFFSET] == vrrp.PROTOCOL_AH
        if expected != present:
            state = "without" if expected else "with unexpected"
            raise RefusedAdvert(f"advert {state} AH header from {packet.source}", "authtype_mismatch")
        if not present:
            return packet.content
        try:
            sequence, content = vrrp.read_authentication_header(
                packet.header, packet.content, self.settings.password
            )
        except WireError as error:
            raise RefusedAdvert(f"{error} from {packet.source}", "auth_failure") from None
        if sequence <= self.sequence:
            text = f"AH sequence number {sequence} from {packet.source} is not above {self.sequence}"
            raise RefusedAdvert(text, "auth_failure")
        self.sequence = sequence
        return content

    def _split_trailer(self, advert: Advert, content: bytes) -> tuple[bytes, bytes]:
        """Split the content into the VRRP packet and the trailer of `auth_hmac`, which is b"" if absent.

        The length alone identifies a trailer, because Ethernet padding is never that long.
        """
        length = vrrp.length_of(advert, 4 if self.settings.family is Family.INET else 6)
        has_trailer = self.settings.hmac is not None and len(content) == length + TRAILER_LENGTH
        return (content[:length], content[length:]) if has_trailer else (content, b"")

    def _check_trailer(self, packet: Packet, content: bytes, trailer: bytes, clock: float) -> tuple[str, ...]:
        """Verify the HMAC trailer. Return a note if the sender's clock is off by over half the limit."""
        hmac = self.settings.hmac
        if hmac is None:
            return ()
        if not trailer:
            if hmac.is_required:
                raise RefusedAdvert(f"advert without auth_hmac from {packet.source}", "auth_ext_missing")
            return ()
        behind = verify_trailer(hmac, self.sequences, content, trailer, packet.source, clock)
        if not hmac.window or abs(behind) <= hmac.window // 2:
            return ()
        text = (
            f"clock of {packet.source} differs by {behind} s; above {hmac.window} s its adverts are refused"
        )
        return (text,)

    def _check_length(self, packet: Packet, advert: Advert, content: bytes, trailer: bytes) -> None:
        expected = vrrp.length_of(advert, 4 if self.settings.family is Family.INET else 6) + len(trailer)
        length = len(content) + len(trailer)
        excess = length - expected
        # Extra bytes are allowed only as Ethernet's padding to 46 bytes. An advert with its IP header is a
        # multiple of 4 long, so padding leaves a remainder of 2: 40 bytes get 6 more, and 32 bytes get 14.
        is_padding = len(packet.header) + expected < SHORTEST_ETHERNET_PAYLOAD and excess % 4 == 2
        if excess and not is_padding:
            text = f"vrrp packet from {packet.source} too long, length {length} and expect {expected}"
            raise RefusedAdvert(text, "packet_len_err")

    def _check_version_2(self, packet: Packet, advert: Advert) -> None:
        settings = self.settings
        source = packet.source
        kind = advert.authentication
        if kind not in (0, 1, 2):  # none, password, AH
            raise RefusedAdvert(f"Invalid auth type {kind} from {source}", "invalid_authtype")
        if kind != settings.authentication:
            text = f"received a {kind} auth from {source}, expecting {int(settings.authentication)}!"
            raise RefusedAdvert(text, "authtype_mismatch")
        if kind == Authentication.PASS and advert.password != settings.password.ljust(8, b"\0"):
            raise RefusedAdvert(f"received an invalid passwd from {source}!", "auth_failure")
        if advert.interval != int(settings.advert_interval):
            text = (
                f"advertisement interval mismatch with {source} mine={int(settings.advert_interval)} sec "
                f"rcv'd={advert.interval} sec"
            )
            raise RefusedAdvert(text, "advert_interval_err")

    def _check_checksum(self, packet: Packet, advert: Advert, content: bytes) -> None:
        """Verify the checksum of an IPv4 advert. The kernel verifies that of IPv6."""
        if self.settings.family is not Family.INET:
            return
        is_plain = advert.version == 2 or self.settings.checksum_without_pseudo_header
        if is_plain and vrrp.checksum(content) == 0:
            return
        if advert.version == 3:
            pseudo = vrrp.pseudo_header(packet.source, packet.destination, len(content))
            if vrrp.checksum(pseudo + content) == 0:
                return
            if self._has_old_checksum(packet, content):
                self.uses_old_checksum = True
                return
        raise RefusedAdvert(
            f"Invalid VRRPv{advert.version} checksum from {packet.source}", error="checksum_err"
        )

    def _has_old_checksum(self, packet: Packet, content: bytes) -> bool:
        """Recognize keepalived up to 1.3.6, which sums the multicast group for unicast packets."""
        # The setting has three values. False: never accept this checksum. None: accept it in unicast packets.
        # True: always accept it.
        choice = self.settings.old_unicast_checksum
        if choice is False or (packet.is_multicast and not choice):
            return False
        group = self.settings.old_checksum_group or vrrp.GROUP_IPV4
        pseudo = vrrp.pseudo_header(packet.source, group, len(content))
        return vrrp.checksum(pseudo + content) == 0

    def _check_source(self, packet: Packet, *, has_trailer: bool) -> None:
        settings = self.settings
        source = packet.source
        if packet.is_multicast != (settings.group is not None):  # a unicast router has no multicast group
            received = "multicast" if packet.is_multicast else "unicast"
            expected = "unicast" if packet.is_multicast else "multicast"
            raise RefusedAdvert(f"Expected {expected} packet but received {received} packet from {source}")
        # `checks_source` is set by check_unicast_src, or by a limit on the TTL of a peer.
        if (settings.checks_source or has_trailer) and not packet.is_multicast:
            peers = [peer for peer in settings.peers if peer.address == source]
            if not peers:
                raise RefusedAdvert(f"unicast source address {source} not a unicast peer")
            if not peers[0].min_ttl <= packet.ttl <= peers[0].max_ttl:
                text = f"TTL {packet.ttl} of {source} is not in {peers[0].min_ttl}..{peers[0].max_ttl}"
                raise RefusedAdvert(text, "ip_ttl_err")

    def _tolerated_differences(self, packet: Packet, advert: Advert) -> tuple[str, ...]:
        """Return notes on differences from our settings for which the advert is not refused.

        Keepalived 2.2.7 does refuse adverts with other addresses: then both nodes are masters.
        """
        settings = self.settings
        source = packet.source
        notes = []
        interval = round(settings.advert_interval * 100)
        if advert.version == 3 and advert.interval != interval:
            notes.append(
                f"advertisement interval mismatch ours = {interval} centi-sec "
                f"rcv'd={advert.interval} centi-sec from {source}"
            )
        count = len(advert.addresses)
        if count != len(settings.addresses):
            notes.append(f"expected {len(settings.addresses)} VIPs but received {count} from {source}")
        missing = set(settings.addresses).difference(advert.addresses)
        notes += [
            f"ip address associated with VRID {settings.virtual_router_id} not present in advert "
            f"from {source}: {address}"
            for address in sorted(missing, key=int)
        ]
        return tuple(notes)
