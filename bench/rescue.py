"""What a dying server costs each client, and what `redispatch` costs a healthy pool, beside HAProxy.

    python bench/rescue.py
    LIMIT=3000 CLOCK=virtual tests/kernel/boot python bench/rescue.py --dataplane ipvs
    python bench/rescue.py --parts harm

It needs root. Each figure is the median of --runs. Checks run every 5 s, and the clients are Linux's, with
pauses of 1, 2 and 4 s between their SYNs. HAProxy has `option redispatch` and `timeout connect 1s`.
The test kernel is too slow for 100 clients a second, so there the clock stops while a program computes. Such
a run tests the design, and says nothing about the speed of a processor.

| part | the servers | figure |
|---|---|---|
| crash, silent | four fail in turn | median seconds to the answer, of the clients that meet one |
| impatient | four crash and return in turn, twice | clients that cannot connect within 1 s |
| two, three | so many of four crash together, eight times | the same |
| distant | 30 healthy ones are 120 ms away | the node's own SYNs for each client, without the checks |
| loss | lose 2 % of their packets, with NAT | packets that reach a client with a server's address |
| route | one of two cannot answer the local address | connections that fail from 5 s later on |

`harm` lets one or two servers fail behind each kind of front. It prints the longest wait of a client, with
the resets that hurry clients and without them. The exit status is 1 if keepalive-py misses a limit.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median

from deaths import DEFAULTS, start_haproxy
from isolated import isolate
from lab import rescue, slow_handshakes
from lab.deaths import CHECK_PORT, LOCAL, PORT, Pool, set_rules
from lab.pool_histories.history import Fault, History
from lab.pool_histories.real import Farm
from lab.topology import VIP

from keepalive_py.lab.waiting import eventually

HAPROXY = "haproxy"  # in place of a dataplane


@contextlib.contextmanager
def started(program: str, make: Callable[[Path, str], Pool], text: Callable[[Pool], str]) -> Iterator[Pool]:
    """Yield a pool behind keepalive-py with the dataplane `program`, or behind HAProxy with the same
    servers."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        pool = stack.enter_context(contextlib.closing(make(home, program)))
        rescue.use_old_syn_timing(pool)
        if program == HAPROXY:
            source = f"source {LOCAL[4]}" * (pool.method == "FNAT")
            check_port = CHECK_PORT if str(CHECK_PORT) in text(pool) else PORT
            interval = re.findall(r"delay_loop (\d+)", text(pool))[-1]
            lines = [
                DEFAULTS,
                f"default-server check port {check_port} inter {interval}s {source}",
                "listen web",
            ]
            lines.append(f"bind {VIP[4]}:{PORT}")
            lines += [f"server {each} {each}:{PORT}" for each in re.findall(r"real_server (\S+)", text(pool))]
            start_haproxy("\n".join(lines) + "\n", pool, home, stack)
        else:
            pool.run(text(pool))
        eventually(lambda: pool.ask(timeout=2).startswith("rs"), within=60, what="the service")
        yield pool


def pool_of(program: str, servers: int, method: str = "NAT") -> contextlib.AbstractContextManager[Pool]:
    return started(
        program,
        lambda home, dataplane: Pool(home, dataplane, method, servers=servers),
        lambda pool: pool.text("redispatch"),
    )


def wait_of_rescued(program: str, fault: str) -> float:
    """Each server notes the connections that it does not accept. So many clients, the slowest, were
    rescued."""
    source = "10.2.0.1" if program == HAPROXY else "10.1.0.2"
    table = f"""table ip met {{
        set s {{ type inet_service; flags dynamic; }}
        chain asked {{
            type filter hook prerouting priority -10
            ip saddr {source} tcp dport {PORT} tcp flags syn add @s {{ tcp sport }}
        }}
        chain accepted {{
            type filter hook output priority 0
            tcp flags syn,ack / syn,ack delete @s {{ tcp dport }}
        }}
    }}
    """
    waits = []
    with pool_of(program, 4) as pool:
        for host in pool.hosts:
            host.output(["nft", "-f", "-"], stdin=table)
            with pool.traffic(100, timeout=5) as results:
                time.sleep(0.5)
                pool.fail(host, fault)
                time.sleep(1.5)
            ports = re.findall(r"\d+", host.output(["nft", "list set ip met s"]).partition("elements")[2])
            waits += sorted((result.answered_after for result in results), reverse=True)[: len(ports)]
            pool.recover(host)
            time.sleep(1.5)
    return median(waits)


def impatient(program: str, together: int) -> float:
    """A client that a crashing server resets had connected already, and no load balancer can save it."""
    with pool_of(program, 4) as pool, pool.traffic(100, timeout=0.98) as results:
        hosts = itertools.cycle(pool.hosts)
        for _ in range(8):
            crashed = list(itertools.islice(hosts, together))
            time.sleep(1)
            for host in crashed:
                pool.fail(host, "crash")
            time.sleep(1.5)
            for host in crashed:
                pool.recover(host)
        time.sleep(1)
    return sum(result.answer in ("TimeoutError", "ConnectionRefusedError") for result in results)


def distant(program: str) -> float:
    history = History(tuple(range(30)), 60, 15, (Fault(0, 99, "slow", tuple(range(30))),))
    slow_handshakes.DELAY = 0.12

    def own_syns(pool: Pool) -> int:
        names, values = (line.split() for line in pool.node.proc_net("snmp").splitlines() if "Tcp:" in line)
        return int(values[names.index("ActiveOpens")])

    def text(_: Pool) -> str:
        return history.text("redispatch").replace("delay_loop 5", "delay_loop 3000\nwarmup 3000")

    with started(program, lambda home, dataplane: Farm(home, dataplane, history), text) as pool:
        pool.apply_faults(0)
        with pool.traffic(60) as results:
            time.sleep(5)
            before, clients = own_syns(pool), len(results)
            time.sleep(15)
            clients = len(results) - clients
            forwarded = clients if program == HAPROXY else 0  # a proxy opens a connection for each client
            return max(0, own_syns(pool) - before - forwarded) / clients


def loss(program: str) -> float:
    with pool_of(program, 4) as pool:
        seen = rescue.Seen(pool)
        lost = "numgen random mod 100 < 2 drop"
        set_rules(pool.node, f"tcp sport {PORT} {lost}", priority=-400)
        for host in pool.hosts:
            set_rules(host, f"tcp dport {PORT} {lost}")
        with pool.traffic(100, timeout=5):
            time.sleep(12)
        time.sleep(4)
        return seen.untranslated


def route(program: str) -> float:
    with pool_of(program, 2, "FNAT") as pool, pool.traffic(20, timeout=3) as results:
        time.sleep(2)
        pool.hosts[0].ip(f"route add blackhole {LOCAL[4]}")
        counts_from = time.monotonic() + 5
        time.sleep(20)
    return sum(result.has_failed for result in results if result.began > counts_from)


PARTS: dict[str, tuple[Callable[[str], float], float]] = {
    "crash": (lambda program: wait_of_rescued(program, "crash"), 0.15),
    "silent": (lambda program: wait_of_rescued(program, "silent"), 0.5),
    "impatient": (lambda program: impatient(program, together=1), 0),
    "two": (lambda program: impatient(program, together=2), 0),
    "three": (lambda program: impatient(program, together=3), 0),
    "distant": (distant, 0.1),
    "loss": (loss, 0),
    "route": (route, 0),
}


def longest_waits(dataplane: str, front: str) -> Iterator[tuple[str, float, float]]:
    """Yield each fault, with the longest wait of twelve clients with and without the resets."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        pool = stack.enter_context(contextlib.closing(Pool(home, dataplane, servers=4)))
        rescue.use_old_syn_timing(pool)
        lines = "redispatch", "delay_loop 3000\nwarmup 3000"
        if front:
            stack.enter_context(rescue.in_front(pool, front, home, dataplane))
        pool.run(rescue.text_behind(pool, front, *lines) if front else pool.text(*lines))
        for fault, count in itertools.product(("crash", "silent"), (1, 2)):
            waits = []
            for rules in ((), (f"{rescue.IS_EARLY_RESET} drop",)):
                set_rules(pool.node, *rules, hook="output")
                for host in pool.hosts[:count]:
                    pool.fail(host, fault)
                waits.append(max(each.answered_after for each in rescue.come_together(pool, 12, timeout=9)))
                for host in pool.hosts[:count]:
                    pool.recover(host)
                time.sleep(2.5)
            yield f"{count} {fault}", waits[0], waits[1]


def harm(dataplane: str) -> bool:
    print("in front       servers    with resets  without")
    is_good = True
    for front in ("", *rescue.FRONTS):
        for fault, hurried, usual in longest_waits(dataplane, front):
            is_later = hurried > usual + 0.2  # the client's timer is that coarse
            print(
                f"{front or 'nothing':15}{fault:11}{hurried:9.2f} s{usual:7.2f} s",
                "LATER" * is_later,
                flush=True,
            )
            is_good &= not is_later
    return is_good


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--dataplane", choices=["nftables", "ipvs"], default="nftables")
    parser.add_argument("--parts", nargs="+", choices=[*PARTS, "harm"], default=list(PARTS))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--alone", action="store_true", help="leave HAProxy out")
    chosen = parser.parse_args()
    is_good = True
    print(f"{'part':11}{chosen.dataplane:>9}{'limit':>7}{HAPROXY:>9}  runs")
    for name in chosen.parts:
        if name == "harm":
            is_good &= harm(chosen.dataplane)
            continue
        measure, limit = PARTS[name]
        ours = [measure(chosen.dataplane) for _ in range(chosen.runs)]
        peer = "" if chosen.alone else f"{median(measure(HAPROXY) for _ in range(chosen.runs)):.3g}"
        runs = " ".join(f"{each:.3g}" for each in ours)
        is_above = median(ours) > limit
        print(
            f"{name:11}{median(ours):9.3g}{limit:7}{peer:>9}  {runs}",
            "ABOVE THE LIMIT" * is_above,
            flush=True,
        )
        is_good &= not is_above
    return int(not is_good)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
