"""The limits of replication in the manual. Each waives one property for one connection, for a time."""

import enum
import math
import time
from collections import defaultdict

from keepalive_py.sessions.kernel import MAX_COPY_TIME

MAX_YOUTH = 0.6  # s: a connection that is older survives its node
MAX_UDP_YOUTH = 3.5  # s: conntrack waits 2 s and for the next datagram
REPORT_TIME = 0.6  # s for which only the node that saw an end knows of it
HEALING_TIME = 35.0  # s in which the members compare their tables


class Exemption(enum.Enum):
    SERVER_GONE = "lost: its server died or was removed"
    MOVED_YOUNG = "lost: it moved before it was copied"
    FAILED_YOUNG = "lost: its node failed before it was copied"
    OUTLIVED_SERVER = "no copy: it has outlived the removal of its server"
    DROPPED_BY_IPVS = "no copy for a moment: IPVS has dropped it"
    NO_END = "left: it was lost, and has no end"
    COPY_OF_REMOVED = "left: a copy of a removed server's connection"
    WITNESS_DIED = "left: it ended on a node that had failed, or did at once"
    RESET_UNKNOWN = "left: its reset met a node that could not fetch it"
    END_MISTAKEN = "left: it moved and was reset before it was copied"
    HEALING = "left until the next comparison: its node could not report the end"


class Exemptions:
    """Those for entries expire with the history of a port, when a lasting connection takes it."""

    def __init__(self, turns, moves):
        self._turns, self._moves, self._used = turns, moves, defaultdict(set)
        self.healed_at = 0.0  # when the last HEALING expires

    def use(self, exemption, connection):
        if exemption:
            self._used[exemption].add((connection.port, connection.began))
        return bool(exemption)

    def describe(self):
        return [f"{len(self._used[exemption]):5} {exemption.value}" for exemption in Exemption]

    def covers_loss(self, connection):
        return self.use(self._explain_loss(connection), connection)

    def covers_missing_copy(self, connection):
        is_recent = any(time.time() < turn.ended + HEALING_TIME for turn in self._removals(connection))
        return is_recent and self.use(Exemption.OUTLIVED_SERVER, connection)

    def covers_entry(self, connection, entry, now):
        is_copy = int(entry.split()[2]) <= MAX_COPY_TIME
        is_in_time = now < connection.ended + MAX_COPY_TIME
        return is_in_time and self.use(self._explain_entry(connection, is_copy, now), connection)

    def _removals(self, connection):
        """Yield the turns that took its server. That of a connection without an answer is unknown, but no
        attempt to connect may be refused, or get no answer."""
        for turn in self._turns:
            if connection.began < (turn.ended or math.inf) and turn.began < (connection.ended or math.inf):
                if connection.server:
                    is_hit = {connection.server, (connection.server, connection.kind)} & turn.lost_servers
                else:
                    is_hit = connection.is_connected and any(type(each) is int for each in turn.lost_servers)
                    is_hit = is_hit and connection.began > turn.began - MAX_YOUTH
                if is_hit:
                    yield turn

    def _has_moved(self, since, until):
        return any(since < at < until for at in self._moves)

    def _explain_loss(self, connection):
        began, youth = connection.began, MAX_UDP_YOUTH if connection.kind == "udp" else MAX_YOUTH
        if any(self._removals(connection)):
            return Exemption.SERVER_GONE
        for turn in self._turns:
            has_gone_on = connection.answered > turn.withdrawn_at + youth
            if turn.died_at and turn.died_at - youth < began < turn.withdrawn_at and not has_gone_on:
                return Exemption.FAILED_YOUNG
        # `began` is read after the handshake, which the move may have split.
        if connection.answered < began + youth and self._has_moved(began - 0.1, began + youth):
            return Exemption.MOVED_YOUNG
        return None

    def _explain_entry(self, connection, is_copy, now):
        if connection.error:
            return Exemption.NO_END
        if is_copy and any(self._removals(connection)):
            return Exemption.COPY_OF_REMOVED
        began, ended = connection.began, connection.ended
        if connection.ending == "reset" and ended < began + MAX_YOUTH and self._has_moved(began, ended):
            return Exemption.END_MISTAKEN
        for turn in self._turns:
            if not turn.misses_ends or not turn.began - REPORT_TIME < connection.ended < turn.ended:
                continue
            if turn.loses_table and turn.died_at - REPORT_TIME < connection.ended < turn.withdrawn_at:
                return Exemption.WITNESS_DIED
            if connection.ending == "reset" and self._has_moved(connection.answered, connection.ended):
                return Exemption.RESET_UNKNOWN
            if now < turn.ended + HEALING_TIME:
                self.healed_at = max(self.healed_at, turn.ended + HEALING_TIME)
                return Exemption.HEALING
        return None
