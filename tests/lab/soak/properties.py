"""What must hold after each operation. The functions yield what does not."""

import re
import time
from collections import Counter

from lab.soak.exemptions import Exemption
from lab.soak.guide import NODES, SWITCHES
from lab.soak.operations import OPERATIONS, WITNESS
from lab.soak.site import LOG, RANGE, SHOP, STATE, VIP

FORGET_TIME = 5.0  # s after its end by which no node has a connection
RENEWAL_TIME = 0.6  # s until a copy is back that IPVS has dropped with the last use of its port
COPY_TIME = 10.0  # s for which a node that is connected to all members may say that copies are missing
MAX_GROWTH = 1.05  # of memory, between the second and the last quarter of a run
ETCD_ACCESS = (
    "--endpoints https://127.0.0.1:2379"
    " --cacert /etc/etcd/etcd.pem --cert /etc/etcd/etcd.pem --key /etc/etcd/etcd.key"
)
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


def lacks_copies(site, n):
    replication = site.status(n).get("session_replication")
    members = replication["members"].values() if replication else ()
    return bool(members) and all(each["is_connected"] for each in members) and not replication["can_stop"]


def wrong_entries(site, traffic, exemptions):
    """Each open connection is on two nodes with the same server, and a closed one on none."""
    before, connections = time.time(), dict(traffic.latest)
    held = {n: site.established(n) for n in NODES}
    for port, each in connections.items():
        entries = {n: held[n][port] for n in NODES if port in held[n]}
        if each is not traffic.latest[port] or each.kind in ("udp", "unused") or each.error:
            continue
        if not each.ended and each.began < before - FORGET_TIME and each.answered > before - 1:
            astray = [n for n in entries if server_of(entries[n]) != each.server]
            yield from (f"node{n} would send the open {each} to {entries[n]}" for n in astray)
            if len(entries) < 2 and not exemptions.covers_missing_copy(each):
                if site.dataplane == "ipvs":
                    time.sleep(RENEWAL_TIME)
                    entries = [n for n in NODES if port in site.established(n)]
                if len(entries) < 2 and not each.ended:
                    yield f"only {list(entries)} hold the open {each}"
                else:
                    exemptions.use(Exemption.DROPPED_BY_IPVS, each)
        elif 0 < each.ended < before - FORGET_TIME:
            for n, entry in entries.items():
                uses = [use for use in traffic.history[port] if use.server in (0, server_of(entry))]
                if not any(exemptions.covers_entry(use, entry, before) for use in uses):
                    yield f"node{n} holds {entry} after {'; '.join(map(str, traffic.history[port]))}"


def server_of(entry):
    return int(re.search(r"src=10\.3\.0\.1(\d)", entry)[1])


def wrong_verdicts(site, n, address):
    verdict = site.node[n].shell(f"keepalive-ctl doctor {address}:80 2>&1 || true")
    if not verdict.startswith("OK"):
        yield f"the doctor on node{n} says {verdict}"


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
    keys = node.shell(f"etcdctl {ETCD_ACCESS} get --prefix / --keys-only").split()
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
