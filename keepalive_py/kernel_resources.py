"""The kernel resources that the daemon shares with the host, all in one place.

These are nftables tables, netfilter hook priorities, marks, conntrack labels, log groups and queues. No other
file names a table or has the priority of a hook. The removal of leftovers, the `clean-up` command, the test
for collisions and the tables of docs/kernel.md all derive from this file.

An *owned* table belongs to the process that has created it: the kernel removes it when that process ends, and
`nft flush ruleset` leaves it alone. The descriptions below mention these parts of the daemon:

- The *relay* (`observer/relay.py`) redirects health checks to the virtual address of a DR or TUN server.
- The *observer* (`observer/`) counts the handshakes of clients.
- The *doctor* (`diagnosis/`) traces packets to find out why clients do not get through.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

# ---------------------------------------------------------------- tables

# The start of every name that the configuration does not choose.
PREFIX: Final = "keepalive_py"
# A trailing blank, for the names of tables and sets that a saved ruleset must not refer to. nft(8) lists
# names without quotes, so the blank is lost when the listing is loaded again, and the listing then means
# another object. An owned table needs this: the kernel would refuse the whole saved ruleset if that touched
# the table.
PRIVATE: Final = " "


class Use(enum.Enum):
    """The feature that needs a table. The table is a leftover if the configuration lacks that feature."""

    ACCESS = "access lists"
    LIMITS = "`max_connections`, `max_connection_rate`"
    SERVICES = "the nftables dataplane"
    FLOWTABLE = "`flowtable`"
    FULLNAT = "FULLNAT"
    SESSIONS = "FULLNAT, or the nftables dataplane"
    REPLICATION = "`session_replication`"
    OBSERVING = "`observe_clients`"
    RELAYING = "`check_via_service` or `observe_clients`, with DR or TUN"
    GROUPS = "`nftables_ipvs`"
    VRRP = "`no_accept`, `use_vmac`"
    DOCTOR = "`doctor`"
    CONNECTION_LOG = "`sessions --follow`"


# Filled by `_register_table`, in the order in which the tables are repaired.
TABLES: Final[dict[str, Use]] = {}


def _register_table(name: str, use: Use) -> str:
    """Register a table in `TABLES`, and return its name."""
    TABLES[name] = use
    return name


ACCESS_TABLE: Final = _register_table(f"{PREFIX}_access", Use.ACCESS)
ACCESS_COPY: Final = _register_table(f"{PREFIX}_access_owned{PRIVATE}", Use.ACCESS)
FLUSH_GUARD: Final = _register_table(f"{PREFIX}_flush_guard{PRIVATE}", Use.SESSIONS)
SERVICES_TABLE: Final = _register_table(f"{PREFIX}_services", Use.SERVICES)
FULLNAT_TABLE: Final = _register_table(PREFIX, Use.FULLNAT)
RELAY_TABLE: Final = _register_table(f"{PREFIX}_relay", Use.RELAYING)
STRAY: Final = _register_table(f"{PREFIX}_stray", Use.SESSIONS)
SHARED: Final = _register_table(f"{PREFIX}_shared", Use.SESSIONS)
TIMEOUTS: Final = _register_table(f"{PREFIX}_timeouts", Use.SESSIONS)
LOCAL: Final = _register_table(f"{PREFIX}_local", Use.SESSIONS)
SYN_PROXY: Final = _register_table(f"{PREFIX}_syn_proxy", Use.SESSIONS)
LIMITS_TABLE: Final = _register_table(f"{PREFIX}_limits", Use.LIMITS)
DELETIONS_TABLE: Final = _register_table(
    f"{PREFIX}_deletions", Use.LIMITS
)  # exists briefly, to test the kernel
CLIENTS_TABLE: Final = _register_table(f"{PREFIX}_clients", Use.OBSERVING)
FLOW_TABLE: Final = _register_table(f"{PREFIX}_flowtable", Use.FLOWTABLE)
REPLICATION_TABLE: Final = _register_table(f"{PREFIX}_replication", Use.REPLICATION)
# These two tables are owned, and their names get a random suffix.
DOCTOR_TABLE: Final = _register_table(f"{PREFIX}_doctor", Use.DOCTOR)
CONNECTION_LOG_TABLE: Final = _register_table(f"{PREFIX}_log", Use.CONNECTION_LOG)
# Release 0.5.0 chose local ports itself, in this table. The name is only needed to remove the table.
FORMER_PORTS_TABLE: Final = f"{PREFIX}_ports"
# For testing whether the kernel accepts certain rules. The transaction is never committed.
TRIAL_TABLE: Final = f"{PREFIX}_trial"
# The configuration can rename the next two tables, so they are recognized by the names of their chains. Each
# exists once for IPv4 and once for IPv6.
GROUPS_TABLE: Final = _register_table("keepalived_ipvs", Use.GROUPS)
GROUPS_CHAINS: Final = frozenset({"in"})
VRRP_TABLE: Final = _register_table("keepalived", Use.VRRP)
VRRP_CHAINS: Final = frozenset({"in", "out", "vmac_reports"})

# ---------------------------------------------------------------- hooks

PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING, INGRESS = range(6)
FILTER: Final = "filter"
NAT: Final = "nat"
# The lowest and the highest possible priority. The doctor has a chain with each of them at every hook.
FIRST: Final = -(1 << 31)
LAST: Final = (1 << 31) - 1


class Hook(NamedTuple):
    """Where a base chain is attached: its type (FILTER or NAT), the netfilter hook and the priority."""

    type: str
    number: int
    priority: int
    device: str = ""  # of INGRESS


class Stage(NamedTuple):
    """One stage on the path of a packet. Without a `table`, it is a stage of the kernel itself, or the usual
    position of a firewall."""

    hook: Hook
    table: str
    what: str


PACKET_PATH: Final[list[Stage]] = []  # filled by `_at`, in the order of `Hooks`


def _at(number: int, priority: int, kind: str, table: str, what: str) -> Hook:
    """Record a stage, and return its hook. `what` describes the stage in docs/kernel.md."""
    hook = Hook(kind, number, priority)
    PACKET_PATH.append(Stage(hook, table, what))
    return hook


class Hooks:
    """The hooks of all our chains, in the order in which a packet passes them.

    A call of `_at` without a name records a stage that is not ours, to show where our chains lie relative to
    it.

    Chains of the type NAT run together at the priority of the kernel's NAT. Their own priorities only order
    them among each other, which is why the numbers below do not always ascend. They see only the first packet
    of a connection, and once a chain has translated the packet, the later NAT chains do not run."""

    RELAY_ANSWER = _at(PREROUTING, -310, FILTER, RELAY_TABLE, "gives an answer the address of its server")
    _at(PREROUTING, -200, FILTER, "", "connection tracking")
    LATE_ANSWERS = _at(PREROUTING, -180, FILTER, TIMEOUTS, "notes a server that answers a SYN too late")
    LOG_ENDS = _at(PREROUTING, -170, FILTER, CONNECTION_LOG_TABLE, "reports the end of a connection")
    LIMITS_EARLY = _at(PREROUTING, -161, FILTER, LIMITS_TABLE, "drops SYNs at a limit, notes stray ends")
    PROXY_CHOICE = _at(PREROUTING, -160, FILTER, SYN_PROXY, "chooses the packets for the SYN proxy")
    SERVER_ENDS = _at(PREROUTING, -151, FILTER, REPLICATION_TABLE, "reports that a server ends a connection")
    UNKNOWN_HELD = _at(PREROUTING, -150, FILTER, REPLICATION_TABLE, "holds packets of unknown connections")
    LIMITS_REQUESTS = _at(PREROUTING, -102, FILTER, LIMITS_TABLE, "follows the open connections")
    ACCESS_EARLY = _at(PREROUTING, -101, FILTER, ACCESS_TABLE, "denies clients, also on open connections")
    TRACE_MARK = _at(PREROUTING, -101, FILTER, DOCTOR_TABLE, "traces a service by firewall mark")
    _at(PREROUTING, -100, FILTER, "", "destination NAT")
    ACCESS_PROXY = _at(PREROUTING, -111, NAT, ACCESS_TABLE, "denies clients from the SYN proxy")
    NOT_BALANCED = _at(PREROUTING, -110, NAT, SYN_PROXY, "keeps the proxy's packets from being balanced")
    ARRIVED_TRACKED = _at(PREROUTING, -95, NAT, CLIENTS_TABLE, "counts SYNs, if all services are tracked")
    ACCESS_BALANCE = _at(PREROUTING, -92, NAT, ACCESS_TABLE, "denies clients, after the host's own NAT")
    LIMITS_BALANCE = _at(PREROUTING, -91, NAT, LIMITS_TABLE, "drops new connections beyond a limit")
    BALANCE = _at(PREROUTING, -90, NAT, SERVICES_TABLE, "chooses the server")
    UNBALANCED = _at(PREROUTING, -89, NAT, FLUSH_GUARD, "drops what no service has taken")
    ARRIVED = _at(PREROUTING, -95, FILTER, CLIENTS_TABLE, "counts SYNs otherwise")

    PROXY_ACK_IN = _at(INPUT, -140, FILTER, SYN_PROXY, "tests the cookie of an ACK")
    STRAY_IN = _at(INPUT, -20, FILTER, STRAY, "drops invalid segments, which a firewall may reject")
    NO_ACCEPT_IN = _at(INPUT, -1, FILTER, VRRP_TABLE, "drops packets for a virtual address")
    GROUP_MARKS = _at(INPUT, -1, FILTER, GROUPS_TABLE, "marks groups; `nftables_ipvs_priority` moves it")
    _at(INPUT, 0, FILTER, "", "the host's firewall")
    COUNT_IN = _at(INPUT, 80, FILTER, SERVICES_TABLE, "counts packets")
    ACCESS_IPVS = _at(INPUT, 90, FILTER, ACCESS_TABLE, "denies clients from IPVS")
    STRAY_PASSED = _at(INPUT, 90, FILTER, STRAY, "untracks invalid segments of NAT")
    SHARED_IN = _at(INPUT, 90, FILTER, SHARED, "follows replies to a client on the node")
    PROXY_SYN_IN = _at(INPUT, 95, FILTER, SYN_PROXY, "answers a SYN with a cookie")
    DIRECT_TIMEOUTS = _at(INPUT, 95, FILTER, TIMEOUTS, "lets the entries of DR and TUN expire")
    LIMITS_IPVS = _at(INPUT, 96, FILTER, LIMITS_TABLE, "drops new connections of IPVS beyond a limit")
    TRACE_MARK_IN = _at(INPUT, 97, FILTER, DOCTOR_TABLE, "traces a service by firewall mark")
    _at(INPUT, 98, FILTER, "", "IPVS takes requests, and sends them through `output`")
    _at(INPUT, 100, FILTER, "", "source NAT")
    OPENED_IN = _at(INPUT, 80, NAT, SERVICES_TABLE, "counts a connection to a server on the node")
    RESTORE_IN = _at(INPUT, 110, FILTER, SHARED, "gives a reply the source of its connection")

    PROXY_ACK = _at(FORWARD, -140, FILTER, SYN_PROXY, "tests the cookie of an ACK")
    HANDSHAKES = _at(FORWARD, -50, FILTER, CLIENTS_TABLE, "follows handshakes, and holds refusals back")
    STRAY_FORWARD = _at(FORWARD, -20, FILTER, STRAY, "drops invalid segments, which a firewall may reject")
    NO_SESSION = _at(FORWARD, -10, FILTER, LOCAL, "refuses packets for a local address without a session")
    _at(FORWARD, 0, FILTER, "", "the host's firewall")
    SHARED_FORWARD = _at(FORWARD, 90, FILTER, SHARED, "follows the replies of servers of several services")
    PROXY_SYN = _at(FORWARD, 95, FILTER, SYN_PROXY, "answers a SYN with a cookie")
    _at(FORWARD, 100, FILTER, "", "IPVS translates replies")
    RESTORE = _at(FORWARD, 110, FILTER, SHARED, "gives a reply the source of its connection")
    OFFLOAD = _at(FORWARD, 200, FILTER, FLOW_TABLE, "adds a connection to the flowtable")

    TRY_DELETION = _at(OUTPUT, -310, FILTER, DELETIONS_TABLE, "tries once whether the kernel frees slots")
    _at(OUTPUT, -200, FILTER, "", "connection tracking")
    LOG_ENDS_OUT = _at(OUTPUT, -170, FILTER, CONNECTION_LOG_TABLE, "reports an end by a local server")
    LIMITS_PROXIED = _at(OUTPUT, -103, FILTER, LIMITS_TABLE, "limits what the SYN proxy sends to IPVS")
    LIMITS_REQUESTS_OUT = _at(OUTPUT, -102, FILTER, LIMITS_TABLE, "follows the node's own connections")
    _at(OUTPUT, -100, FILTER, "", "destination NAT")
    LIMITS_BALANCE_OUT = _at(OUTPUT, -91, NAT, LIMITS_TABLE, "limits the SYN proxy and clients on the node")
    BALANCE_OUT = _at(OUTPUT, -90, NAT, SERVICES_TABLE, "chooses the server for a client on the node")
    UNBALANCED_OUT = _at(OUTPUT, -89, NAT, FLUSH_GUARD, "drops what no service has taken")
    CHECK_TIMEOUTS = _at(OUTPUT, -88, NAT, TIMEOUTS, "gives a health check its timeouts")
    NO_ACCEPT_OUT = _at(OUTPUT, -1, FILTER, VRRP_TABLE, "drops packets from a virtual address or a VMAC")
    _at(OUTPUT, 0, FILTER, "", "the host's firewall")
    HANDSHAKES_OUT = _at(OUTPUT, 50, FILTER, CLIENTS_TABLE, "follows the requests of IPVS, takes heartbeats")

    COUNT = _at(POSTROUTING, 80, FILTER, SERVICES_TABLE, "counts packets")
    COPY_CLIENTS = _at(POSTROUTING, 80, FILTER, FLUSH_GUARD, "copies persistent clients")
    CLIENT_RESETS = _at(POSTROUTING, 90, FILTER, SHARED, "forgets a connection that its client resets")
    _at(POSTROUTING, 100, FILTER, "", "source NAT")
    SET_TIMEOUTS = _at(POSTROUTING, 70, NAT, TIMEOUTS, "gives a connection its timeouts")
    SYN_LEAVES = _at(POSTROUTING, 75, NAT, CLIENTS_TABLE, "counts the SYNs of each server")
    OPENED = _at(POSTROUTING, 80, NAT, SERVICES_TABLE, "counts a connection, keeps a persistent client")
    ESTABLISHED = _at(POSTROUTING, 90, NAT, REPLICATION_TABLE, "asks for the events of a connection")
    LOCAL_ADDRESS = _at(POSTROUTING, 100, NAT, FULLNAT_TABLE, "gives a connection a local address and port")
    UNTRANSLATED = _at(POSTROUTING, 101, NAT, FLUSH_GUARD, "drops what has got no local address")
    CLIENT_ENDS = _at(POSTROUTING, 110, FILTER, REPLICATION_TABLE, "reports a client's reset or new SYN")
    LIMITS_REPLIES = _at(POSTROUTING, 120, FILTER, LIMITS_TABLE, "notes that a server ends a connection")
    RELAY_REQUEST = _at(POSTROUTING, 400, FILTER, RELAY_TABLE, "sends a check to the virtual address")
    HIDE_RESET = _at(POSTROUTING, LAST - 2, FILTER, SYN_PROXY, "hides a server's reset from the SYN proxy")
    _at(POSTROUTING, LAST - 1, FILTER, "", "the SYN proxy adjusts packets")
    SHOW_RESET = _at(POSTROUTING, LAST, FILTER, SYN_PROXY, "makes it a reset again")


# The kernel runs chains of equal priority in any order. These are the only hooks at which several chains may
# share a priority, each with the reason why their order does not matter. A test enforces this.
UNORDERED: Final = {
    Hooks.ACCESS_EARLY: "the doctor changes no packet",
    Hooks.GROUP_MARKS: "these are keepalived's, and the drop does not depend on the mark",
    Hooks.ACCESS_IPVS: "the lists read nothing that the others change in a request",
    Hooks.PROXY_SYN_IN: "the proxy has no service with DR or TUN",
    Hooks.COUNT: "neither changes a packet",
}

# ---------------------------------------------------------------- numbers

# We use a single bit of the firewall mark, which the keyword `mark_bit` selects. It marks heartbeats, and the
# packets that the relay sends again. The rules compare no other bit, and also match the endpoints of a
# packet.
MARK_BIT: Final = 30
# A check that must go through the relay sets this SO_PRIORITY. The value needs no privilege, changes no
# route, and results from no IP type of service. The relay's rule resets it.
RELAYED_PRIORITY: Final = 5
# A UDP port on loopback. The observer sends its heartbeat packets there, and a check sends the token
# ("ticket") by which it asks for the relay.
DISCARD_PORT: Final = 9
# The conntrack mark that the SYN proxy uses. An entry with this mark never gets into the conntrack table.
PROXIED: Final = 0x6B707953
LABELS: Final = range(32, 128)  # conntrack labels: the expiry and the timestamp of a replicated connection
LOG_GROUPS: Final = range(4784, 4789)  # of nfnetlink_log, for session replication
CONNECTION_LOG_GROUPS: Final = range(4792, 4800)  # each `sessions --follow` takes the first free one
QUEUES: Final = range(47840, 47856)  # the relay takes the first free one
# The tc priority of our eBPF filters. They run after filters that ask to be first, and before filters with
# the default priority of 49152.
TC_PRIORITY: Final = 49
