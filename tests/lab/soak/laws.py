"""What must hold after each operation. The functions yield what does not."""

import math
import re
import time
from collections import Counter

from keepalive_py.sessions.kernel import MAX_COPY_TIME
from lab.soak.guide import NODES, SWITCHES
from lab.soak.operations import OPERATIONS, WITNESS
from lab.soak.site import LOG, RANGE, SHOP, STATE, VIP

MAX_YOUTH = 0.6  # s: a connection that is older survives its node
MAX_UDP_YOUTH = 3.5  # s: conntrack waits 2 s and for the next datagram
MAX_UDP_PAUSE = 0.65  # s between two datagrams
FORGET_TIME = 5.0  # s after its end by which no node has a connection
LINGER_TIME = 3.0  # s for which only the node that saw an end knows of it
CLOSE_TIME = 10.0  # s for which conntrack keeps an entry after a reset
RENEWAL_TIME = 0.6  # s until a copy is back that a late report about the port's last use has deleted
MAX_GROWTH = 1.05  # of memory, between the second and the last quarter of a run
VERSIONS, MAX_VERSION_KEYS = "/keepalive_py_versions/", 100  # the history in etcd: two keys for each of 50


def unsettled(site):
    """The status says that all is well, and it is."""
    for n in NODES:
        if not (status := site.status(n)):
            yield f"node{n} does not answer"
            continue
        yield from (f"node{n} has the problem {each}" for each in status["problems"])
        replication = status["session_replication"]
        if not replication["can_stop"] or not all(m["is_connected"] for m in replication["members"].values()):
            yield f"node{n} has no copies: {replication}"
    for s in SWITCHES:
        routes = site.routes(s)
        wanted = {prefix: set(NODES) for prefix in (VIP, SHOP, RANGE)} | {f"10.200.{n}.1": {n} for n in NODES}
        yield from (f"switch{s} sends {p} to {routes.get(p)}" for p in wanted if routes.get(p) != wanted[p])
    for n in NODES:
        if (found := site.kernel_services(n)) != site.services():
            yield f"node{n} has {found} in the kernel, not {site.services()}"


def wrong_holdings(site, traffic, turns):
    """Each open connection is on two nodes, and a closed one on none."""
    before, connections = time.time(), dict(traffic.latest)
    held = {n: site.established(n) for n in NODES}
    for port, each in connections.items():
        entries = {n: held[n][port] for n in NODES if port in held[n]}
        if each is not traffic.latest[port] or each.kind in ("udp", "unused") or each.error:
            continue
        is_busy = not each.ended and each.began < before - FORGET_TIME and each.answered > before - 1
        if is_busy and len(entries) < 2 and not any(has_ended_it(turn, each) for turn in turns[-5:]):
            time.sleep(RENEWAL_TIME)
            holders = [n for n in NODES if port in site.established(n)]
            if len(holders) < 2 and not each.ended:
                yield f"only {holders} hold the open {each}"
        for n, entry in entries.items() if 0 < each.ended < before - FORGET_TIME else ():
            history = traffic.history[port]
            next_uses = [*(later.began for later in history[1:]), math.inf]
            if not any(may_be_left(*pair, entry, turns) for pair in zip(history, next_uses, strict=False)):
                yield f"node{n} holds the closed {each} {entry}"


def has_ended_it(turn, connection):
    """A connection can outlive the removal of its server, by a copy on a node that removes it later."""
    has_met_it = connection.began < turn.ended and turn.began < (connection.ended or math.inf)
    return (has_met_it and connection.server in turn.lost_servers) or may_cost(turn, connection)


def may_be_left(connection, next_use, entry, turns):
    """A lost connection has no end, and an end is lost with a node that has not told the others yet. Its next
    daemon finds the end in the kernel, unless the port was used again by then."""
    is_copy = int(entry.split()[2]) <= MAX_COPY_TIME
    removals = (turn for turn in turns if turn.lost_servers)
    if connection.error or (is_copy and any(has_ended_it(turn, connection) for turn in removals)):
        return True  # a client that only sends its reset does not notice the loss of its server
    is_delayed = any(turn.delays_ends and turn.began < connection.ended < turn.ended for turn in turns)
    if is_delayed and time.time() < connection.ended + CLOSE_TIME + FORGET_TIME:
        return True
    return any(
        (turn.died_at or (turn.misses_ends and (is_copy or next_use < turn.ended)))
        and turn.began - LINGER_TIME < connection.ended < turn.ended
        for turn in turns
    )


def wrong_verdicts(site, n, address):
    verdict = site.node[n].shell(f"keepalive-ctl doctor {address}:80 2>&1 || true")
    if not verdict.startswith("OK"):
        yield f"the doctor on node{n} says {verdict}"


def may_cost(turn, connection):
    """Return whether an operation has to lose this connection."""
    silent_since = connection.answered or connection.began
    if turn.began > (connection.ended or time.time()) or (turn.ended and turn.ended < silent_since):
        return False
    if {connection.server, (connection.server, connection.kind)} & turn.lost_servers:
        return True
    if (
        turn.spares_new
        and connection.kind != "udp"
        and re.search("Refused|Errno 11[13]|Timeout", connection.error)
    ):
        return False
    if turn.lost_servers and not connection.server and "Connect call failed" in connection.error:
        return True  # by the dead server
    youth = MAX_UDP_YOUTH if connection.kind == "udp" else MAX_YOUTH
    if turn.died_at and connection.began > turn.died_at - youth:
        return True
    if turn.lost_servers or turn.moves:
        # A flow notices the loss only when a datagram is answered again.
        lost_at = connection.answered + MAX_UDP_PAUSE if connection.kind == "udp" else connection.ended
        is_young = not connection.server or (connection.ended and lost_at < connection.began + youth)
        return is_young and connection.began > turn.began - youth
    return False


def wrong_logs(site):
    """The servers log the client that a request names, and no daemon has a bug to report."""
    for server in site.server.values():
        requests = re.findall(
            r"(?m)^(\S+) .*client=(\S+)", server.path("/var/log/nginx/access.log").read_text()
        )
        if strangers := [each for each in requests if each[0] != each[1]]:
            yield f"{server.name} has not seen the client of {len(strangers)} requests: {strangers[:3]}"
    for node in site.node.values():
        lines = re.findall("(?mi)^.*(?:Traceback|internal error).*", node.path(LOG).read_text())
        yield from (f"{node.name}: {line}" for line in lines)


def resources(site):
    """Return what the witness uses."""
    node, status, used = site.node[WITNESS], site.status(WITNESS), Counter()
    for pid in (status["pid"], status["session_replication"]["pid"]):
        used["memory in kB"] += 4 * int(node.path(f"/proc/{pid}/statm").read_text().split()[1])
        used["descriptors"] += len(list(node.path(f"/proc/{pid}/fd").iterdir()))
    lines = node.namespace.output(["sh", "-c", "nft --terse list ruleset; ip -o address; ip route; tc qdisc"])
    used["kernel objects"] = len(lines.splitlines())
    used["state files"] = sum(1 for _ in node.path(STATE).rglob("*"))
    keys = node.shell("etcdctl get --prefix / --keys-only").split()
    used["etcd keys"] = sum(VERSIONS not in key for key in keys)
    used["etcd keys of the history"] = len(keys) - used["etcd keys"]
    return used


def growth(samples):
    """The least of the last quarter is not above the most of the second. The first fills caches and
    histories, so each needs all kinds of operation."""
    quarter = len(samples) // 4
    for name in samples[0] if quarter >= len(OPERATIONS) else ():
        early = max(sample[name] for sample in samples[quarter : 2 * quarter])
        late = min(sample[name] for sample in samples[-quarter:])
        limit = {"memory in kB": early * MAX_GROWTH, "etcd keys of the history": MAX_VERSION_KEYS}.get(
            name, early
        )
        if late > limit:
            yield f"{name} grew from {early} to {late}"
