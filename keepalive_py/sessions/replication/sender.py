"""Send connections and reports of their end to each member, in the messages that its release knows.

A *member* is another node of the replication. A *stamp* is the time at which a connection began, and a
*report* says that some connections have ended. Members "without stamps" run a release up to 0.3, and need the
messages of `earlier_releases`.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from keepalive_py.kernel.codecs.conntrack_changes import extract_ends
from keepalive_py.sessions.replication import earlier_releases
from keepalive_py.sessions.replication.entry_rules import PROTOCOL_BYTE, Stamped, keeps_copies
from keepalive_py.sessions.replication.journal import Journal, Report, group_reports
from keepalive_py.sessions.replication.messages import (
    END,
    Kind,
    Settings,
    encode,
    encode_records,
    encode_stamps,
    group_records,
    join_records,
)
from keepalive_py.sessions.replication.offsets import encode_offsets
from keepalive_py.sessions.replication.peer import Peer
from keepalive_py.sessions.replication.pending import LINGER_TIME
from keepalive_py.sessions.replication.table import ConnectionTable


class Sender:
    """Sends the replicator's messages to the members. `buddy` is the member that keeps this node's copies.

    A member that is not connected gets nothing, and catches up later.
    """

    def __init__(
        self, settings: Settings, table: ConnectionTable, journal: Journal, peers: Sequence[Peer]
    ) -> None:
        self.buddy: Peer | None = None
        self._settings = settings
        self._table = table
        self._journal = journal
        self._peers = peers

    def set_services(self, settings: Settings) -> None:
        self._settings = settings

    def broadcast(self, messages: Iterable[bytes]) -> None:
        listed = list(messages)
        if listed:
            for peer in self._peers:
                peer.send(listed)

    def copy(self, stamped: Stamped, audience: Container[Peer], *, are_new: bool) -> None:
        """Send connections to the members that keep copies, and for comparison to the others of `audience`.

        On members without stamps, connections that `are_new` replace any entry with the same ports.
        """
        for size, records in group_records(stamped):
            body = b"".join(records)
            protocol = body[PROTOCOL_BYTE]
            stamps = list(map(stamped.__getitem__, records))
            offsets = encode_offsets(self._table, self._settings, size, body)
            for peer in self._select(has_stamps=True):
                if keeps_copies(protocol, is_buddy=peer is self.buddy):
                    peer.send([*offsets, encode_stamps(stamps, peer.offset), encode(Kind.COPY, size, body)])
                elif peer in audience:
                    peer.send([encode_stamps(stamps, peer.offset), encode(Kind.HELD, size, body)])
            for peer in self._select(has_stamps=False):
                keeps = keeps_copies(protocol, is_buddy=peer is self.buddy)
                kind = Kind.OPENED if are_new and keeps and peer.has_welcomed else Kind.COPY
                if are_new and kind is Kind.COPY:  # only OPENED replaces entries, so end them explicitly
                    peer.send(encode_records(Kind.ENDED, extract_ends(records)))
                if keeps:
                    peer.send([*offsets, encode(kind, size, body)])

    def show(self, stamped: Stamped, audience: Container[Peer]) -> None:
        """Send connections to the members in `audience` for comparison only: they create no copies."""
        for size, records in group_records(stamped):
            message = encode(Kind.HELD, size, b"".join(records))
            stamps = [stamped[record] for record in records]
            for peer in self._select(has_stamps=True):
                if peer in audience:
                    peer.send([encode_stamps(stamps, peer.offset), message])

    def report(self, reports: Sequence[Report]) -> None:
        """Report ended connections to all members and to this node's journal: any node may have an entry."""
        for report in reports:
            self._journal.add(report)
        self._send_ends(reports, self._select(has_stamps=True))

    def _send_ends(self, reports: Iterable[Report], peers: Iterable[Peer]) -> None:
        messages: dict[Peer, list[bytes]] = {peer: [] for peer in peers}
        for report in reports:
            for size, body in join_records(report.ends):
                for peer, queued in messages.items():
                    end = END.pack(*(time + peer.offset for time in report.end), report.is_certain)
                    queued.append(encode(Kind.OVER, size, end + body))
        for peer, queued in messages.items():
            peer.send(queued)

    def report_late(self, report: Report) -> None:
        """Send a report of this node to the members without stamps, once it has waited for LINGER_TIME."""
        if report.is_own:
            for peer in self._select(has_stamps=False):
                self._report_without_stamps(peer, report)

    def catch_up(self, peer: Peer) -> None:
        """Make sure that a member learns which connections have ended while it was not connected."""
        if peer.has_stamps:
            # Send the recent reports directly. A copy of such a connection may still be on its way to the
            # member from a third node, and arrive after the comparison.
            self._send_ends(self._journal.recent(), [peer])
            peer.send([encode(Kind.COMPARE)])
            return
        for report in group_reports(self._journal.since(peer.away_since - LINGER_TIME)):
            self._report_without_stamps(peer, report)

    def _report_without_stamps(self, peer: Peer, report: Report) -> None:
        """Send a report without the 5-tuples that a later connection has reused."""
        ends = set(report.ends)
        age = self._table.now() - report.end.latest
        ends -= self._journal.select_reused(ends, report.end)
        peer.send(
            earlier_releases.encode_report(
                ends, age, is_certain=report.is_certain, has_welcomed=peer.has_welcomed
            )
        )

    def _select(self, *, has_stamps: bool) -> list[Peer]:
        """Return the connected members whose release has stamps, or those whose release has none."""
        return [peer for peer in self._peers if peer.is_connected and peer.has_stamps == has_stamps]
