"""What forwarding costs on each path, beside plain routing; and what a large table of nftables costs.

    LIMIT=1800 INSTRUCTIONS=1 tests/vm/boot python bench/forwarding.py packets [--sessions N] [--paths NAME]
    python bench/forwarding.py table [--services N]
    python bench/forwarding.py list

Without a word it does all. It needs root and gcc. The daemon sets up each path, and pump.c sends the
packets; the cost of the generator and of one veth is subtracted. A path that this kernel lacks is named, and
the exit status is 1. Debian's kernel in tests/vm/boot has all, and with INSTRUCTIONS=1 a nanosecond is one
instruction.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from isolated import isolate

from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.balancer.reload_changes import BATCH_SIZE
from keepalive_py.dataplane import choose
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.errors import KeepaliveError
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import LabError, eventually
from keepalive_py.net import Endpoint, Family, Protocol, parse_address
from keepalive_py.plan.steps import EditDestination
from keepalive_py.plan.table import Destination, Service, ServiceEntry, ServiceKey, Table
from keepalive_py.system.gc_control import gc_frozen_after

VIP = "192.0.2.1"
SERVERS = [f"10.3.0.{number}" for number in range(11, 21)]
NODE_MAC, OTHER_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02"
TOA, FLOWTABLE = "toa {\n insert {\n }\n}\n", "flowtable {\n}\n"
REDISPATCH = "global_defs {\n redispatch\n}\n"
LIST_SIZE = 100_000
# Every other entry is a prefix. None has a client, so each packet is looked for among all of them.
LIST = "deny_address_group bad {{\n{}}}\n".format(
    "".join(
        f"{11 + n // 65536}.{n // 256 % 256}.{n % 256}.{('1', '0/25')[n % 2]}\n" for n in range(LIST_SIZE)
    )
)
PATHS = {  # dataplane, method, further blocks
    "ipvs-nat": ("ipvs", "NAT", ""),
    "ipvs-nat-list": ("ipvs", "NAT", LIST),
    "ipvs-nat-list-sloppy": ("ipvs", "NAT", LIST),
    "ipvs-nat-redispatch": ("ipvs", "NAT", REDISPATCH),
    "ipvs-fullnat": ("ipvs", "FNAT", ""),
    "ipvs-fullnat-redispatch": ("ipvs", "FNAT", REDISPATCH),
    "ipvs-fullnat-toa": ("ipvs", "FNAT", TOA),
    "nftables-fullnat": ("nftables", "FNAT", ""),
    "nftables-fullnat-redispatch": ("nftables", "FNAT", REDISPATCH),
    "nftables-fullnat-list": ("nftables", "FNAT", LIST),
    "nftables-fullnat-toa": ("nftables", "FNAT", TOA),
    "nftables-fullnat-toa-flowtable": ("nftables", "FNAT", TOA + FLOWTABLE),
}
PERMANENT = 0x80  # NUD_PERMANENT


def configuration(method: str, blocks: str, sessions: int) -> str:
    servers = "".join(f" real_server {address} 80 {{\n }}\n" for address in SERVERS)
    pool = " laddr_group_name pool\n" if method == "FNAT" else ""
    pool += " daddr_group_name bad\n" if blocks == LIST else ""
    return (
        f"global_defs {{\n expected_sessions {sessions}\n}}\n"
        f"{blocks}local_address_group pool {{\n 10.200.0.1-10.200.0.4\n}}\n"
        f"virtual_server {VIP} 80 {{\n lvs_sched rr\n lvs_method {method}\n protocol TCP\n{pool}{servers}}}\n"
    )


def wire(node: Host, ends: Host) -> None:
    """The frames that leave the node are for another MAC address, so only the generator sees them."""
    for name, address, neighbours in (
        ("clients", "10.2.0.2", ["10.2.0.1"]),
        ("servers", "10.3.0.2", SERVERS),
    ):
        node.connect(name, ends, name)
        node.request("link", "set", index=node.index(name), address=NODE_MAC)
        node.add_addresses(name, f"{address}/24")
        for each in neighbours:
            node.request(
                "neigh", "add", dst=each, lladdr=OTHER_MAC, ifindex=node.index(name), state=PERMANENT
            )
    node.route("10.64.0.0/10", "10.2.0.1")
    node.sysctl("net.ipv4.ip_forward", 1)


@contextlib.contextmanager
def balancing(node: Host, path: str, sessions: int) -> Iterator[None]:
    """Raises LabError if the daemon cannot set up all of the path."""
    dataplane, method, blocks = PATHS[path]
    node.add_addresses("lo", VIP)
    if path.endswith("-sloppy"):  # then every packet is looked up
        subprocess.run(["modprobe", "ip_vs"], check=False)
        node.sysctl("net.ipv4.vs.sloppy_tcp", 1)
    with tempfile.TemporaryDirectory() as home:
        options = ("-G", "--dataplane", dataplane, "--state-directory", f"{home}/state")
        daemon = KeepalivePy(node, Path(home), options=options)
        daemon.config.write_text(configuration(method, blocks, sessions))
        daemon.start()
        try:
            eventually(
                lambda: "Startup complete" in daemon.lines() or daemon.exit_status() is not None,
                within=300, what=daemon.tail, every=0.5,
            )  # fmt: skip
            for line in daemon.lines():
                if any(
                    words in line for words in ("Can't", "error", "not sent", "not used", "does not work")
                ):
                    raise LabError(line)
            with contextlib.suppress(FileNotFoundError):
                node.sysctl("net.netfilter.nf_conntrack_checksum", 0)  # a network card verifies it
            yield
        finally:
            daemon.kill()


def measure(pump: Path, path: str, sessions: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        node, ends = (stack.enter_context(contextlib.closing(Host(name))) for name in ("node", "ends"))
        if path == "generator":
            ends.connect("clients", ends, "servers")
        else:
            wire(node, ends)
        if path == "routing":
            node.route(f"{VIP}/32", SERVERS[0])
        elif path in PATHS:
            stack.enter_context(balancing(node, path, sessions))
        done = ends.inside(lambda: subprocess.run([pump, str(sessions)], capture_output=True, text=True))
    time.sleep(1 + sessions / 50_000)  # the kernel frees the sessions
    if done.returncode:
        raise LabError(done.stderr.strip())
    return list(map(int, done.stdout.split()))


def packets(paths: list[str], counts: list[int]) -> int:
    status = 0
    with tempfile.TemporaryDirectory() as home:
        pump, source = Path(home, "pump"), Path(__file__).with_name("pump.c")
        subprocess.run(["gcc", "-O1", "-o", pump, source], check=True)
        base, routing = (measure(pump, path, 10_000) for path in ("generator", "routing"))
        print(f"Linux {os.uname().release}; in {'instructions' if os.environ.get('INSTRUCTIONS') else 'ns'}")
        print(f"{'path':32} sessions    packet x routing  connection x routing  bytes/session")
        for path, sessions in [("routing", 10_000), *((path, count) for path in paths for count in counts)]:
            try:
                found = routing if path == "routing" else measure(pump, path, sessions)
            except KeepaliveError as error:
                print(f"{path:32} NOT MEASURED: {error}", flush=True)
                status = 1
                continue
            costs = (
                f"{found[i] - base[i]:10} {(found[i] - base[i]) / (routing[i] - base[i]):9.2f}"
                for i in (0, 1)
            )
            print(f"{path:32}{sessions:9}{'  '.join(costs)}{max(0, found[2]):15}", flush=True)
    return status


def part_of_table(numbers: range) -> Table:
    local, table = tuple(parse_address("10.200.0.1") + each for each in range(4)), {}
    for number in numbers:
        key = ServiceKey(Family.INET, Protocol.TCP, Endpoint(parse_address("198.18.0.1") + number, 80))
        servers = (Endpoint(parse_address("10.0.0.1") + 10 * number + each, 80) for each in range(10))
        destinations = {server: Destination(server, Forwarding.FNAT) for server in servers}
        table[key] = ServiceEntry(Service(key, "wrr"), destinations, local)
    return table


async def table(services: int) -> None:
    """Load FULLNAT services with 10 servers each, by the writer of the daemon."""
    with contextlib.closing(Host("node")) as node:
        node.sysctl("net.ipv4.ip_forward", 1)
        plane, fresh = [await choose("nftables", namespace=str(node.path), warn=print) for _ in range(2)]
        with gc_frozen_after():
            parts = [
                part_of_table(range(services)[at : at + BATCH_SIZE]) for at in range(0, services, BATCH_SIZE)
            ]
            writer = TableWriter(plane, lambda _: iter(parts), lambda _: None, print, 0)
            plane.watch(writer.schedule_read)
            await writer.mirror.adopt()
            task = asyncio.create_task(writer.run())
            began = time.process_time()
            writer.mark_all_dirty()
            await writer.wait_synced()
            loaded = time.process_time()
            found = await fresh.read()
            read = time.process_time()
        assert found == {key: entry for part in parts for key, entry in part.items()}

        async def change(key: ServiceKey, weight: int) -> float:
            server = next(iter(found[key].destinations))
            began = time.process_time()
            assert not await plane.apply([EditDestination(key, Destination(server, Forwarding.FNAT, weight))])
            return (time.process_time() - began) * 1000

        keys = list(parts[0])[:10]
        usual = median([await change(key, weight) for weight in (0, 2, 3, 5, 1) for key in keys])
        longer = median([await change(key, 50) for key in keys])
        print(f"{services:8}{loaded - began:8.2f} s{read - loaded:8.2f} s{usual:13.2f} ms{longer:25.2f} ms")
        task.cancel()
        for each in (plane, fresh):
            await each.close()


def access_list() -> None:
    """Compare the processor time of a daemon's start with the list and without it."""
    seconds = []
    for path in ("nftables-fullnat", "nftables-fullnat-list"):
        before = sum(os.times()[2:4])
        with contextlib.closing(Host("node")) as node:
            node.sysctl("net.ipv4.ip_forward", 1)
            with balancing(node, path, 1000):
                pass
        seconds.append(sum(os.times()[2:4]) - before)
    print(f"a list of {LIST_SIZE} entries adds {seconds[1] - seconds[0]:.2f} s of processor time to a start")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", nargs="?", choices=["packets", "table", "list"])
    parser.add_argument("--sessions", type=int, nargs="+", default=[20_000])
    parser.add_argument("--paths", nargs="+", choices=PATHS, default=list(PATHS), metavar="NAME")
    parser.add_argument("--services", type=int, default=10_000)
    chosen = parser.parse_args()
    status = packets(chosen.paths, chosen.sessions) if chosen.part in (None, "packets") else 0
    if chosen.part in (None, "list"):
        access_list()
    if chosen.part in (None, "table"):
        print("nftables, processor time with that of the kernel")
        print("services      load      read   weight change   one that needs more slots")
        for services in (10, chosen.services):
            asyncio.run(table(services))
    return status


if __name__ == "__main__":
    isolate()
    sys.exit(main())
