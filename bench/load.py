"""Sustained load on one FULLNAT node, beside HAProxy and bare rules.

    python bench/load.py steady --rate 4000 --seconds 130 [--plot load.svg]
    python bench/load.py steady --programs growing --rate 6000 --questions 2000 --seconds 600
    python bench/load.py steady --programs haproxy haproxy-tuned --rate 4000 6000   # the rates that it holds
    python bench/load.py steady --programs replicated --rate 3000
    python bench/load.py cost
    python bench/load.py overload
    python bench/load.py sessions --count 1000000      # raises the host's nf_conntrack_max while it runs
    LIMIT=900 CLOCK=real tests/kernel/boot python bench/load.py steady --dataplane ipvs \
        --rate 400 --table 16384

It needs root, cc(1), nginx and haproxy, and the machine alone. The node has the services of the reference
system, with `redispatch`, TOA and a conntrack table that does not grow; only with `growing` it does, and the
host gets its settings back afterwards. Connections begin at a fixed rate, from 5,000
addresses. In 48.5 % the server closes first and in 40 % the client; 10 % come from one client that reuses
its ports; and 0.5 % each last for 150 s, stay half open, or lose their client. For every twenty there is a
UDP question, which HAProxy does not get. The exit status is 1 if keepalive-py misses a limit.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from isolated import isolate
from isolation import OUTSIDE
from lab.load import SERVERS, VIP, Counts, LoadSite, Mix, configuration, fill_table
from load_plot import draw
from sites import CPUCLOCK_SCHED, descendants

from keepalive_py.kernel.conntrack import read_number
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import link
from keepalive_py.lab.waiting import eventually

ADDRESSES = 15  # local ones
SETTINGS, TOA = ("redispatch", "conntrack_memory 0"), "toa {\ninsert {\n}\n}"
# The highest share of HAProxy's processor time, for a connection (0) and for a request (1).
COST_LIMITS = {("plain", 0): 0.5, ("plain", 1): 0.35, ("ours", 0): 0.9, ("ours", 1): 0.55}
TURNS = 8  # of each program in a round of `cost`
TURN_TIME = 0.25  # s; opening the connections of a turn must take only a small part of it
PROXIES = ("haproxy", "haproxy-tuned")  # with the settings of a new host, and with all ports and their reuse
HAPROXY = f"""global
    maxconn 9000
listen web
    bind {VIP}:80
    timeout connect 3s
    timeout client 60s
    timeout server 60s
""" + "".join(f"    server {each} {each}:80 check\n" for each in SERVERS)
BARE_RULES = f"""table ip bare {{
    chain there {{
        type nat hook prerouting priority -100
        ip daddr {VIP} dnat to numgen inc mod 2 map {{ 0 : {SERVERS[0]}, 1 : {SERVERS[1]} }}
    }}
    chain source {{
        type nat hook postrouting priority 100
        ct status dnat snat to 10.200.0.1-10.200.0.{ADDRESSES}
    }}
}}
"""


@contextlib.contextmanager
def host_setting(name: str, value: int) -> Iterator[None]:
    """Change a setting of conntrack that all namespaces share. 0 leaves it."""
    path = Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}")
    home = os.environ.get(OUTSIDE)  # the namespace in which this program was started
    before = run_in(home, path.read_text) if value else ""
    try:
        if value:
            run_in(home, lambda: path.write_text(str(value)))
        yield
    finally:
        if value:
            run_in(home, lambda: path.write_text(before))


@contextlib.contextmanager
def restored_table() -> Iterator[None]:
    """Give conntrack the size again that it has now."""
    with host_setting("max", read_number("max")), host_setting("buckets", read_number("buckets")):
        yield


def start_pair(site: LoadSite) -> None:
    """A second node keeps the copies."""
    buddy, (certificate, key) = site.add_host("buddy"), create_certificate(site.home)
    link(site.node, "buddy", buddy, "eth0")
    site.node.ip("addr add 10.3.0.1/24 dev buddy")
    buddy.ip("addr add 10.3.0.2/24 dev eth0", "route add default via 10.3.0.1")
    buddy.sysctl("net.ipv4.ip_forward", 1)
    blocks = f"{TOA}\nsession_replication {{\nmember 10.3.0.1\nmember 10.3.0.2\nlocal_range 10.200.0.0/16\n"
    blocks += f"certificate {certificate}\nkey {key}\n}}"
    (home := site.home / "buddy").mkdir()
    daemon = KeepalivePy(buddy, home, options=(*site.daemon.options[:-1], str(home / "state")))
    daemon.config.write_text(configuration(*SETTINGS, blocks=blocks, addresses=ADDRESSES, first="10.200.1.1"))
    daemon.start_and_wait()
    site.stack.callback(daemon.stop)
    site.run(configuration(*SETTINGS, blocks=blocks, addresses=ADDRESSES))
    eventually(lambda: site.daemon.status()["session_replication"]["can_stop"], within=60, what="copies")


@contextlib.contextmanager
def node_of(program: str, dataplane: str, addresses: int = ADDRESSES) -> Iterator[LoadSite]:
    with tempfile.TemporaryDirectory() as home, contextlib.closing(LoadSite(Path(home), dataplane)) as site:
        if program == "haproxy-tuned":  # else it runs out of ports
            site.node.sysctl("net.ipv4.ip_local_port_range", "1024 65535")
            site.node.sysctl("net.ipv4.tcp_tw_reuse", 1)
        if program in PROXIES:
            (site.home / "haproxy.cfg").write_text(HAPROXY)
            site.spawn(site.node, "haproxy", "-q", "-db", "-f", site.home / "haproxy.cfg")
        elif program == "rules":
            site.node.output(["nft", "-f", "-"], stdin=BARE_RULES)
        elif program == "replicated":
            start_pair(site)
        elif program == "plain":
            site.run(configuration("conntrack_memory 0", addresses=addresses))
        elif program == "growing":
            site.stack.enter_context(restored_table())
            site.run(configuration("redispatch", blocks=TOA, addresses=addresses))
        elif program == "ours":
            site.run(configuration(*SETTINGS, blocks=TOA, addresses=addresses))
        if program != "routed":
            eventually(site.answers, within=60, what=program)
        yield site


def machine_time() -> float:
    """Return the seconds for which any processor was busy."""
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def daemon_time(site: LoadSite) -> float:
    pids = descendants(site.daemon.pid) if site.daemon.child else ()
    return sum(time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED) for pid in pids)


def watch_pauses(site: LoadSite, seconds: int) -> list[subprocess.Popen[str]]:
    """Start a program on each processor that prints the longest time for which packets stood still."""
    watchers = []
    for processor in os.sched_getaffinity(0):
        urgent = ["taskset", "-c", str(processor), "chrt", "--fifo", "50"]
        command = [*urgent, site.program, "pauses", VIP, str(seconds)]
        watchers.append(site.spawn(site.client, *command, stdout=subprocess.PIPE, text=True))
    return watchers


def steady(chosen: argparse.Namespace) -> bool:
    print(
        "program        rate     good    slow  failed  broken  unanswered  entries  machine  daemon"
        "   pause  problems (first second)"
    )
    curves, is_good = {}, True
    for rate in chosen.rate:
        for program in chosen.programs or ["ours", "haproxy", "rules"]:
            with node_of(program, chosen.dataplane) as site:
                seconds, before = [], (machine_time(), daemon_time(site))
                kinds: dict[str, int] = {}
                watchers = watch_pauses(site, chosen.seconds)
                questions = 0 if program in PROXIES else chosen.questions or rate // 20
                processes = len(os.sched_getaffinity(0))
                for counts in site.load(
                    chosen.seconds, rate, Mix(), questions=questions, processes=processes
                ):
                    seconds.append((counts, site.entries()))
                    if site.daemon.child and len(seconds) % 5 == 0:
                        for kind, problem in site.problems().items():
                            kinds.setdefault(f"{kind} ({problem['severity']})", len(seconds))
                pause = max(float(watcher.communicate()[0]) for watcher in watchers)
                machine, daemon = machine_time() - before[0], daemon_time(site) - before[1]
            total = Counts.total(each for each, _ in seconds)
            print(
                f"{program:13}{rate:6}{total.good:9}{total.slow:8}{total.failed:8}{total.broken:8}"
                f"{total.asked - total.answered:12}{max(each for _, each in seconds):9}"
                f"{machine / rate / chosen.seconds * 1e6:6.0f} us{daemon / chosen.seconds:8.1%}"
                f"{pause * 1000:5.0f} ms ",
                *(f"{kind} {second}" for kind, second in kinds.items()), flush=True,
            )  # fmt: skip
            curves[f"{program} at {rate:,}"] = [
                (each.good, each.slow + each.failed, n) for each, n in seconds
            ]
            answered = total.good + total.slow
            if program == "growing":
                holds = not total.failed + total.broken and total.slow < answered / 1000 and pause <= 0.1
            else:  # a table that cannot grow may delay clients
                holds = not total.broken and total.failed <= answered / 1000
            is_good &= program in (*PROXIES, "rules") or (holds and answered > 0.98 * rate * chosen.seconds)
    if chosen.plot:
        chosen.plot.write_text(draw(curves))
    return is_good


def microseconds_of_one(site: LoadSite, address: str, keeps: int) -> float:
    """Return the time of a request, with its own connection unless the client `keeps` one."""
    rate = site.client.output([str(site.program), "closed", address, str(TURN_TIME), str(keeps)])
    return 1e6 / float(rate)


def cost(chosen: argparse.Namespace) -> bool:
    """Client, node and servers share one processor, so the time of a connection is their processor time."""
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    programs = ["routed", "rules", "plain", "ours", "haproxy-tuned"]
    times: dict[tuple[str, int], list[float]] = {(each, keeps): [] for each in programs for keeps in (0, 1)}
    with contextlib.ExitStack() as stack:
        sites = {each: stack.enter_context(node_of(each, chosen.dataplane)) for each in programs}
        for _ in range(chosen.rounds):
            # The speed of a machine drifts, so the programs take many short turns in each round.
            turns: dict[tuple[str, int], list[float]] = {key: [] for key in times}
            for _ in range(TURNS):
                for program, keeps in times:
                    address = SERVERS[0] if program == "routed" else VIP
                    turns[program, keeps].append(microseconds_of_one(sites[program], address, keeps))
            for key in times:
                times[key].append(median(turns[key]))
    added = {
        (program, keeps): median(own - base for own, base in zip(found, times["routed", keeps], strict=True))
        for (program, keeps), found in times.items()
    }
    peer = [added["haproxy-tuned", keeps] for keeps in (0, 1)]
    print("microseconds that the node adds    connection  x HAProxy   request  x HAProxy")
    titles = {
        "plain": "ours",
        "ours": "ours with redispatch and TOA",
        "rules": "bare rules",
        "haproxy-tuned": "HAProxy",
    }
    for program in programs[1:]:
        cells = (f"{added[program, n]:10.1f} {added[program, n] / peer[n]:10.2f}" for n in (0, 1))
        print(f"{titles[program]:35}", *cells, sep="")
    return all(
        added[program, keeps] <= limit * peer[keeps] for (program, keeps), limit in COST_LIMITS.items()
    )


def overload(chosen: argparse.Namespace) -> bool:
    """UDP questions want twice the entries, or twice the ports, while lasting connections keep asking."""
    print("resource     questions  unanswered  evicted  broken  recovery  problems")
    is_good = True
    for resource, addresses in (("conntrack", ADDRESSES), ("local_ports", 1)):
        with node_of("ours", chosen.dataplane, addresses) as site:
            room = {each["resource"]: each["limit"] for each in site.daemon.status()["capacity"]["resources"]}
            wanted = 2 * (room["conntrack"] if resource == "conntrack" else 64_512 * len(SERVERS))
            seconds, kinds = wanted // chosen.rate[0], set[str]()
            busy = site.load(seconds + 15, 1, Mix(0, 1000, 0, 0, 0), lasting=9999)
            lasting = [next(busy)]
            flood = site.load(seconds, 100, Mix(0, 1000 // seconds, 0, 0, 0), questions=chosen.rate[0])
            counts = []
            for _, each in zip(range(seconds), flood, strict=False):
                counts.append(each)
                kinds.update(f"{kind} ({row['severity']})" for kind, row in site.problems().items())
            ended = time.monotonic()
            eventually(
                lambda: site.answers() and "critical" not in str(site.problems()),
                within=60, what="the recovery",
            )  # fmt: skip
            recovery, total = time.monotonic() - ended, Counts.total([*counts, *flood, *lasting, *busy])
            evicted = sum(site.daemon.status()["capacity"]["evicted_sessions"].values())
            is_good &= not total.broken and recovery <= 10
            is_good &= not any(
                "Removing service" in line or "Ejecting" in line for line in site.daemon.lines()
            )
        row = f"{resource:12}{total.asked:10}{total.asked - total.answered:12}{evicted:9}{total.broken:8}"
        print(f"{row}{recovery:8.1f} s ", *sorted(kinds), flush=True)
    return is_good


def sessions(chosen: argparse.Namespace) -> bool:
    """The sessions are idle. 500 connections a second meet a reload, a drain and the death of a server."""
    print(" sessions  scraped each 5 s  failed and slow: reload   drain   death")
    rows = []
    for count in (0, chosen.count):
        with (
            host_setting("max", 3 * count), host_setting("buckets", 2 * count),
            node_of("ours", chosen.dataplane) as site,
        ):  # fmt: skip
            fill_table(site.node, count, addresses=ADDRESSES)
            time.sleep(15 + count / 30_000)
            before = daemon_time(site)
            for _ in range(12):
                site.daemon._request("GET", "/metrics")
                time.sleep(5)
            share, lost = (daemon_time(site) - before) / 60, []
            ctl = [str(Path(site.daemon.program).with_name("keepalive-ctl"))]
            ctl = ["env", f"KEEPALIVE_CONTROL={site.daemon.control}", *ctl]

            def drain(site: LoadSite = site, ctl: list[str] = ctl) -> None:
                for word in ("drain", "undrain"):
                    site.node.output([*ctl, word, SERVERS[0]])
                    time.sleep(3)

            for action in (site.daemon.reload_and_wait, drain, site.nginx[SERVERS[1]].kill):
                (timer := threading.Timer(3, action)).start()
                lost.append(Counts.total(site.load(25 if len(lost) == 2 else 12, 500)))
                timer.join()
        rows.append((share, [each.failed for each in lost]))
        print(
            f"{count:9}{share:18.1%}{'':17}",
            *(f"{f'{each.failed}, {each.slow}':>7}" for each in lost),
            flush=True,
        )
    (_, empty), (share, full) = rows
    return share < 0.05 and all(
        with_sessions <= without for with_sessions, without in zip(full, empty, strict=True)
    )


def main() -> int:
    parts = {each.__name__: each for each in (steady, cost, overload, sessions)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--dataplane", choices=["nftables", "ipvs"], default="nftables")
    parser.add_argument("--programs", nargs="+", choices=["ours", "growing", "replicated", *PROXIES, "rules"])
    parser.add_argument(
        "--rate", nargs="+", type=int, default=[4000], help="connections or questions a second"
    )
    parser.add_argument("--questions", type=int, help="UDP questions a second in `steady`")
    parser.add_argument("--seconds", type=int, default=130)
    parser.add_argument("--table", type=int, default=0, help="set the host's nf_conntrack_max meanwhile")
    parser.add_argument("--rounds", type=int, default=5, help="of `cost`")
    parser.add_argument("--count", type=int, default=1_000_000, help="of `sessions`")
    parser.add_argument("--plot", type=Path, help="an SVG file to write")
    chosen = parser.parse_args()
    with host_setting("max", chosen.table):
        is_good = parts[chosen.part](chosen)
    print("within the limits" if is_good else "ABOVE THE LIMIT")
    return int(not is_good)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
