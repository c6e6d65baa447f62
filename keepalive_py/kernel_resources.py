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
# A trailing blank protects a table or set from saved rulesets. nft(8) lists the name "x " without quotes, so
# loading that listing creates a separate "x". An owned table needs this: the kernel would refuse the whole
# saved ruleset if that touched the table.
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
# These two are owned. After a ruleset flush, they keep the access lists and the open connections working.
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

    RELAY_ANSWER = _at(
        PREROUTING, -310, FILTER, RELAY_TABLE,
        "rewrites the source of a reply to a DR or TUN check to the server's address",
    )  # fmt: skip
    _at(PREROUTING, -200, FILTER, "", "connection tracking")
    LATE_ANSWERS = _at(
        PREROUTING, -180, FILTER, TIMEOUTS,
        "records slow servers, so that `redispatch` waits longer for them",
    )  # fmt: skip
    LOG_ENDS = _at(
        PREROUTING, -170, FILTER, CONNECTION_LOG_TABLE,
        "reports FINs and resets to the connection log",
    )  # fmt: skip
    LIMITS_EARLY = _at(
        PREROUTING, -161, FILTER, LIMITS_TABLE,
        "drops excess SYNs before the SYN proxy; stops counting a connection at an invalid FIN or reset",
    )  # fmt: skip
    PROXY_CHOICE = _at(PREROUTING, -160, FILTER, SYN_PROXY, "chooses the packets for the SYN proxy")
    SERVER_ENDS = _at(
        PREROUTING, -151, FILTER, REPLICATION_TABLE,
        "tells the daemon of a server's FIN or reset",
    )  # fmt: skip
    UNKNOWN_HELD = _at(
        PREROUTING, -150, FILTER, REPLICATION_TABLE,
        "drops packets of an unknown connection while the daemon asks other nodes for it",
    )  # fmt: skip
    LIMITS_REQUESTS = _at(PREROUTING, -102, FILTER, LIMITS_TABLE, "updates the count of open connections")
    ACCESS_EARLY = _at(
        PREROUTING, -101, FILTER, ACCESS_TABLE,
        "drops packets of denied clients, also on open connections",
    )  # fmt: skip
    TRACE_MARK = _at(PREROUTING, -101, FILTER, DOCTOR_TABLE, "traces a service by firewall mark")
    _at(PREROUTING, -100, FILTER, "", "destination NAT")
    ACCESS_PROXY = _at(PREROUTING, -111, NAT, ACCESS_TABLE, "drops denied clients before the SYN proxy")
    NOT_BALANCED = _at(
        PREROUTING, -110, NAT, SYN_PROXY,
        "exempts packets for the SYN proxy from balancing",
    )  # fmt: skip
    ARRIVED_TRACKED = _at(
        PREROUTING, -95, NAT, CLIENTS_TABLE,
        "counts each service's SYNs, with the nftables dataplane or if all services use FULLNAT",
    )  # fmt: skip
    ACCESS_BALANCE = _at(PREROUTING, -92, NAT, ACCESS_TABLE, "drops denied clients after the host's NAT")
    LIMITS_BALANCE = _at(PREROUTING, -91, NAT, LIMITS_TABLE, "drops new connections beyond a limit")
    BALANCE = _at(PREROUTING, -90, NAT, SERVICES_TABLE, "chooses the server")
    UNBALANCED = _at(
        PREROUTING, -89, NAT, FLUSH_GUARD,
        "drops new connections to a service that got no server, as after a ruleset flush",
    )  # fmt: skip
    ARRIVED = _at(
        PREROUTING, -95, FILTER, CLIENTS_TABLE,
        "counts each service's SYNs, if IPVS has services with NAT, DR or TUN",
    )  # fmt: skip

    PROXY_ACK_IN = _at(INPUT, -140, FILTER, SYN_PROXY, "validates the SYN cookie in an ACK")
    STRAY_IN = _at(
        INPUT, -20, FILTER, STRAY,
        "drops invalid TCP segments, which could provoke a reset",
    )  # fmt: skip
    NO_ACCEPT_IN = _at(INPUT, -1, FILTER, VRRP_TABLE, "drops packets to a VIP with `no_accept`")
    GROUP_MARKS = _at(
        INPUT, -1, FILTER, GROUPS_TABLE,
        "sets the firewall mark of a `virtual_server_group`; `nftables_ipvs_priority` sets the priority",
    )  # fmt: skip
    _at(INPUT, 0, FILTER, "", "the host's firewall")
    COUNT_IN = _at(INPUT, 80, FILTER, SERVICES_TABLE, "counts packets")
    ACCESS_IPVS = _at(INPUT, 90, FILTER, ACCESS_TABLE, "drops denied clients before IPVS")
    STRAY_PASSED = _at(
        INPUT, 90, FILTER, STRAY,
        "exempts invalid TCP segments of IPVS NAT from conntrack, which would change their port",
    )  # fmt: skip
    SHARED_IN = _at(
        INPUT, 90, FILTER, SHARED,
        "keeps IPVS from applying a shared server's FIN or reset to the wrong connection",
    )  # fmt: skip
    PROXY_SYN_IN = _at(INPUT, 95, FILTER, SYN_PROXY, "answers a SYN with a cookie")
    DIRECT_TIMEOUTS = _at(
        INPUT, 95, FILTER, TIMEOUTS,
        "expires conntrack entries of DR and TUN early, so that later packets do not count as invalid",
    )  # fmt: skip
    LIMITS_IPVS = _at(INPUT, 96, FILTER, LIMITS_TABLE, "drops new connections of IPVS beyond a limit")
    TRACE_MARK_IN = _at(INPUT, 97, FILTER, DOCTOR_TABLE, "traces a service by firewall mark")
    _at(INPUT, 98, FILTER, "", "IPVS takes requests, and sends them through `output`")
    _at(INPUT, 100, FILTER, "", "source NAT")
    OPENED_IN = _at(INPUT, 80, NAT, SERVICES_TABLE, "counts a connection to a server on the node")
    RESTORE_IN = _at(INPUT, 110, FILTER, SHARED, "sets the right VIP on a shared server's reply")

    PROXY_ACK = _at(FORWARD, -140, FILTER, SYN_PROXY, "validates the SYN cookie in an ACK")
    HANDSHAKES = _at(
        FORWARD, -50, FILTER, CLIENTS_TABLE,
        "counts handshakes; with `redispatch`, drops a server's refusal of a SYN, and its late answers",
    )  # fmt: skip
    STRAY_FORWARD = _at(
        FORWARD, -20, FILTER, STRAY,
        "drops invalid TCP segments, which could provoke a reset",
    )  # fmt: skip
    NO_SESSION = _at(
        FORWARD, -10, FILTER, LOCAL,
        "rejects or drops packets to a FULLNAT local address that belong to no connection",
    )  # fmt: skip
    _at(FORWARD, 0, FILTER, "", "the host's firewall")
    SHARED_FORWARD = _at(
        FORWARD, 90, FILTER, SHARED,
        "keeps IPVS from applying a shared server's FIN or reset to the wrong connection",
    )  # fmt: skip
    PROXY_SYN = _at(FORWARD, 95, FILTER, SYN_PROXY, "answers a SYN with a cookie")
    _at(FORWARD, 100, FILTER, "", "IPVS translates replies")
    RESTORE = _at(FORWARD, 110, FILTER, SHARED, "sets the right VIP on a shared server's reply")
    OFFLOAD = _at(FORWARD, 200, FILTER, FLOW_TABLE, "adds a connection to the flowtable")

    TRY_DELETION = _at(
        OUTPUT, -310, FILTER, DELETIONS_TABLE,
        "tests once whether deleting from an nftables set frees space",
    )  # fmt: skip
    _at(OUTPUT, -200, FILTER, "", "connection tracking")
    LOG_ENDS_OUT = _at(
        OUTPUT, -170, FILTER, CONNECTION_LOG_TABLE,
        "reports a local server's FIN or reset",
    )  # fmt: skip
    LIMITS_PROXIED = _at(
        OUTPUT, -103, FILTER, LIMITS_TABLE,
        "applies the limits to connections from the SYN proxy to IPVS",
    )  # fmt: skip
    LIMITS_REQUESTS_OUT = _at(
        OUTPUT, -102, FILTER, LIMITS_TABLE,
        "updates the count of open connections, for clients on the node",
    )  # fmt: skip
    _at(OUTPUT, -100, FILTER, "", "destination NAT")
    LIMITS_BALANCE_OUT = _at(
        OUTPUT, -91, NAT, LIMITS_TABLE,
        "applies the limits to connections from the SYN proxy or from clients on the node",
    )  # fmt: skip
    BALANCE_OUT = _at(OUTPUT, -90, NAT, SERVICES_TABLE, "chooses the server for a client on the node")
    UNBALANCED_OUT = _at(
        OUTPUT, -89, NAT, FLUSH_GUARD,
        "drops new connections to a service that got no server, for clients on the node",
    )  # fmt: skip
    CHECK_TIMEOUTS = _at(OUTPUT, -88, NAT, TIMEOUTS, "shortens conntrack timeouts of health checks")
    NO_ACCEPT_OUT = _at(OUTPUT, -1, FILTER, VRRP_TABLE, "drops packets from a virtual address or a VMAC")
    _at(OUTPUT, 0, FILTER, "", "the host's firewall")
    HANDSHAKES_OUT = _at(
        OUTPUT, 50, FILTER, CLIENTS_TABLE,
        "counts handshakes that IPVS forwards; receives the daemon's [heartbeats](#numbers)",
    )  # fmt: skip

    COUNT = _at(POSTROUTING, 80, FILTER, SERVICES_TABLE, "counts packets")
    COPY_CLIENTS = _at(
        POSTROUTING, 80, FILTER, FLUSH_GUARD,
        "saves each persistent client's server, to restore it after a ruleset flush",
    )  # fmt: skip
    CLIENT_RESETS = _at(
        POSTROUTING, 90, FILTER, SHARED,
        "forgets a connection to a shared server when the client resets it",
    )  # fmt: skip
    _at(POSTROUTING, 100, FILTER, "", "source NAT")
    SET_TIMEOUTS = _at(POSTROUTING, 70, NAT, TIMEOUTS, "sets a connection's conntrack timeouts")
    SYN_LEAVES = _at(POSTROUTING, 75, NAT, CLIENTS_TABLE, "counts the SYNs sent to each server")
    OPENED = _at(
        POSTROUTING, 80, NAT, SERVICES_TABLE,
        "counts a connection, and records a persistent client's server",
    )  # fmt: skip
    ESTABLISHED = _at(
        POSTROUTING, 90, NAT, REPLICATION_TABLE,
        "makes conntrack tell the daemon when the connection is established",
    )  # fmt: skip
    LOCAL_ADDRESS = _at(POSTROUTING, 100, NAT, FULLNAT_TABLE, "rewrites the source to a local address")
    UNTRANSLATED = _at(
        POSTROUTING, 101, NAT, FLUSH_GUARD,
        "drops new FULLNAT connections that got no local address, as after a ruleset flush",
    )  # fmt: skip
    CLIENT_ENDS = _at(
        POSTROUTING, 110, FILTER, REPLICATION_TABLE,
        "tells the daemon of a client's reset, or of a SYN that reuses a conntrack entry",
    )  # fmt: skip
    LIMITS_REPLIES = _at(
        POSTROUTING, 120, FILTER, LIMITS_TABLE,
        "stops counting a connection at the server's FIN or reset",
    )  # fmt: skip
    RELAY_REQUEST = _at(
        POSTROUTING, 400, FILTER, RELAY_TABLE,
        "rewrites the destination of a DR or TUN check to the VIP",
    )  # fmt: skip
    HIDE_RESET = _at(
        POSTROUTING, LAST - 2, FILTER, SYN_PROXY,
        "disguises a server's reset, to which the SYN proxy would give a wrong sequence number",
    )  # fmt: skip
    _at(POSTROUTING, LAST - 1, FILTER, "", "the SYN proxy adjusts packets")
    SHOW_RESET = _at(POSTROUTING, LAST, FILTER, SYN_PROXY, "restores the disguised reset")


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

# We use a single bit of the firewall mark, which the keyword `mark_bit` selects. It marks heartbeats, the
# probes from a local address, and the packets that the relay sends again. The rules compare no other bit, and
# also match other fields of a packet.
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
# Groups of interfaces. To delete many VMACs at once, VRRP moves them into the first one that has no member.
DELETION_GROUPS: Final = range(1_800_000_000, 1_800_001_000)
# The tc priority of our eBPF filters. They run after filters that ask to be first, and before filters with
# the default priority of 49152.
TC_PRIORITY: Final = 49
