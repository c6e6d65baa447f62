"""What pools from DNS cost: connections during a deployment beside HAProxy, and processor time at rest.

    python bench/dns_pools.py replace                             # dnsmasq
    python bench/dns_pools.py replace --name-server consul        # or coredns; conda-forge has both
    CLOCK=real tests/kernel/boot python bench/dns_pools.py replace --dataplane ipvs
    python bench/dns_pools.py replace --no-hook
    python bench/dns_pools.py partial
    python bench/dns_pools.py rest

It needs root. `replace` exchanges 20 servers, two at a time and then all at once, under 50 short requests a
second and 40 long ones of 4 s. Both programs ask each second, and an old server closes its port 3 s after it
has left DNS. The exit status is 1 if keepalive-py loses a connection. With `--no-hook`, two or five servers
at a time close their port 3 s before they leave DNS, and the service has `redispatch`.

`partial` answers with a random 8 of 20 servers, and counts how many of 40 persistent clients change their
server in 30 s, without and with a hold time. The exit status is 1 if one does in spite of `hold_time`.

`rest` has 500 pools of 20 servers, and the same servers in a file as the control. It measures the processor
time of the daemon, and then the time from an answer with a new server until that has passed its check and has
a client. The exit status is 1 if the pools add 2 % of a processor, or if a change takes a second.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from isolated import isolate
from lab.chain import PORT, VIP
from lab.dns_farm import NEW, OLD, DnsFarm, service
from lab.dns_orders import server_of
from lab.name_servers import DNS_PORT, NAME, NAME_SERVERS, Dnsmasq, ScriptedNameServer

from keepalive_py.lab.waiting import equal, eventually

GRACE = 3.0  # s from the change of DNS to the shutdown of a server
HOLD_TIME = 60  # s
PARTIAL_ROUNDS = 30
MAX_SHOWN = 5  # failures
POOL_SIZE = 20
CHANGES = 10
BULK_PORT = 7001
SETTLING_TIME = 10.0  # s
MAX_SHARE = 2.0  # percent of a processor
MAX_DELAY = 1.0  # s

# Twice as many slots as servers, and TCP, so that neither limits it.
HAPROXY = f"""
resolvers names
    nameserver first tcp@127.0.0.1:{DNS_PORT}
    accepted_payload_size 8192
defaults
    timeout connect 1s
    timeout client 30s
    timeout server 30s
    retries 3
    option redispatch 1
listen web
    bind {VIP[4]}:80
    balance roundrobin
    server-template server 40 {NAME}:{PORT} check inter 1s resolvers names resolve-prefer ipv4 init-addr none
"""


@contextlib.contextmanager
def new_farm(dataplane: str) -> Iterator[tuple[DnsFarm, Path]]:
    with tempfile.TemporaryDirectory() as name, contextlib.closing(DnsFarm(Path(name), dataplane)) as farm:
        yield farm, Path(name)


def start_haproxy(farm: DnsFarm, directory: Path, stack: contextlib.ExitStack, text: str) -> None:
    (directory / "haproxy.cfg").write_text(text)
    command = ["haproxy", "-q", "-db", "-n", "2000", "-f", str(directory / "haproxy.cfg")]
    stack.callback(stack.enter_context(farm.node.call(subprocess.Popen, command)).kill)


def replace_servers(chosen: argparse.Namespace, program: str, at_a_time: int) -> DnsFarm:
    with new_farm(chosen.dataplane) as (farm, directory), contextlib.ExitStack() as stack:
        names = NAME_SERVERS[chosen.name_server](farm.node, directory, chosen.name_server)
        stack.callback(names.close)
        for address in OLD:
            farm.open_port(address)
        names.publish(OLD, PORT)
        if program == "haproxy":
            # dnsmasq keeps its old answers for as long as a TCP connection lasts, and HAProxy keeps one open.
            text = HAPROXY.replace("tcp@", "") if chosen.name_server == "dnsmasq" else HAPROXY
            start_haproxy(farm, directory, stack, text)
        else:
            is_srv = chosen.name_server == "consul"
            settings = "global_defs {\nredispatch\n}" if chosen.no_hook else ""
            farm.run(settings, service(port=None if is_srv else PORT, min_ttl=1))
            farm.wait_up(OLD)
        with farm.load():
            eventually(lambda: set(farm.served_by) == set(OLD), within=60, what="clients at all servers")
        farm.failures.clear()
        farm.completed.clear()
        with farm.load():
            time.sleep(GRACE)
            if chosen.no_hook:
                farm.replace_without_notice(names, at_a_time, GRACE)
            else:
                farm.replace_all(names, at_a_time, lambda listed: time.sleep(GRACE))
            time.sleep(2 * GRACE)
        return farm


def compare_replacements(chosen: argparse.Namespace) -> int:
    print("replaced    program       short   long  failed  new servers in use")
    status = 0
    for at_a_time in (2, 5 if chosen.no_hook else len(OLD)):
        for program in chosen.programs:
            farm = replace_servers(chosen, program, at_a_time)
            counts = f"{farm.completed['short']:7}{farm.completed['long']:7}{len(farm.failures):8}"
            in_use = len(set(farm.served_by) & set(NEW))
            print(f"{at_a_time:2} at once  {program:12}{counts}{in_use:20}", flush=True)
            for failure in farm.failures[:MAX_SHOWN]:
                print(f"    {failure}")
            if program == "keepalive-py" and farm.failures:
                status = 1
    return status


def servers_by_client(chosen: argparse.Namespace, program: str, hold_time: int) -> list[set[str]]:
    """Return the servers that each persistent client has reached. A failure counts as the server ""."""

    def ask(client: str) -> str:
        with contextlib.suppress(OSError), farm.connect(source=(client, 0)) as connection:
            return server_of(connection)
        return ""

    with new_farm(chosen.dataplane) as (farm, directory), contextlib.ExitStack() as stack:
        names = ScriptedNameServer()
        names.zone = [f"{NAME}. 1 A {address}" for address in OLD]
        names.max_records = 8
        farm.node.run(names.start(DNS_PORT))
        stack.callback(lambda: farm.node.run(names.stop()))
        for address in OLD:
            farm.open_port(address)
        if program == "haproxy":
            text = HAPROXY.replace("defaults", f"    hold obsolete {hold_time}s\ndefaults")
            text += "    stick-table type ip size 1k expire 10m\n    stick on src\n"
            start_haproxy(farm, directory, stack, text)
        else:
            text = service(min_ttl=1).replace("min_ttl", f"hold_time {hold_time}\nmin_ttl")
            farm.run(text.replace("delay_loop", "persistence_timeout 600\ndelay_loop"))
        time.sleep(SETTLING_TIME)
        reached: dict[str, set[str]] = {client: set() for client in farm.add_clients(4, range(10, 50))}
        for _ in range(PARTIAL_ROUNDS):
            for client, servers in reached.items():
                servers.add(ask(client))
            time.sleep(1)
        return list(reached.values())


def compare_partial_answers(chosen: argparse.Namespace) -> int:
    print("hold time  program       clients  moved  failed  servers used")
    status = 0
    for hold_time in (0, HOLD_TIME):
        for program in chosen.programs:
            reached = servers_by_client(chosen, program, hold_time)
            moved = sum(len(servers - {""}) > 1 for servers in reached)
            failed = sum("" in servers for servers in reached)
            used = len(set().union(*reached) - {""})
            print(f"{hold_time:7} s  {program:12}{len(reached):9}{moved:7}{failed:8}{used:14}", flush=True)
            if program == "keepalive-py" and hold_time and (moved or failed):
                status = 1
    return status


def members_of(pool: int) -> list[str]:
    return [f"10.{5 + pool // 256}.{pool % 256}.{number}" for number in range(1, POOL_SIZE + 1)]


def many_services(chosen: argparse.Namespace, *, is_static: bool) -> str:
    check = "TCP_CHECK {\n}" if chosen.checks else ""
    blocks = []
    for pool in range(chosen.pools):
        lines = [f"virtual_server {VIP[4]} {1000 + pool} {{", "protocol TCP", "lb_kind NAT", "lb_algo wrr"]
        if is_static:
            lines += [f"real_server {address} {BULK_PORT} {{\n{check}\n}}" for address in members_of(pool)]
        else:
            lines.append(f"dns_pool pool{pool}.consul {BULK_PORT} {{\nallowed_network 10.4.0.0/14")
            lines.append(f"nameserver 127.0.0.1 {DNS_PORT}\n{check}\n}}")
        blocks.append("\n".join([*lines, "}\n"]))
    return "".join(blocks)


def processor_share(farm: DnsFarm, seconds: float) -> float:
    """Return the percentage of a processor that the daemon uses."""

    def used() -> float:
        fields = Path(f"/proc/{farm.daemon.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    before = used()
    time.sleep(seconds)
    return 100 * (used() - before) / seconds


class AnswerWatch:
    """Relays one pool's questions to the name server, and notes when an answer has changed."""

    def __init__(self) -> None:
        self.changed_at = 0.0
        self._content = b""

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(EOFError), contextlib.closing(writer):
            query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", DNS_PORT)
            with contextlib.closing(server_writer):
                server_writer.write(len(query).to_bytes(2) + query)
                reply = await server_reader.readexactly(int.from_bytes(await server_reader.readexactly(2)))
            if reply[2:] != self._content:
                self._content = reply[2:]
                self.changed_at = time.monotonic()
            writer.write(len(reply).to_bytes(2) + reply)


def measure_at_rest(chosen: argparse.Namespace) -> int:
    with many_pools(chosen, is_static=True) as (farm, names):
        control = processor_share(farm, chosen.seconds)
    with many_pools(chosen, is_static=False) as (farm, names):
        share = processor_share(farm, chosen.seconds)
        delays = measure_delays(chosen, farm, names)
    print(f"{chosen.pools * POOL_SIZE} servers in a file: {control:.2f} % of a processor")
    print(f"{chosen.pools} pools from DNS: {share:.2f} %")
    print(
        f"from an answer to a client: median {statistics.median(delays):.2f} s, longest {max(delays):.2f} s"
    )
    return int(share - control >= MAX_SHARE or max(delays) >= MAX_DELAY)


def bulk_hosts(chosen: argparse.Namespace) -> list[str]:
    return [f"{address} pool{pool}.consul" for pool in range(chosen.pools) for address in members_of(pool)]


@contextlib.contextmanager
def many_pools(chosen: argparse.Namespace, *, is_static: bool) -> Iterator[tuple[DnsFarm, Dnsmasq]]:
    with new_farm(chosen.dataplane) as (farm, directory), contextlib.ExitStack() as stack:
        farm.back.route("10.4.0.0/14", "10.4.0.2")
        farm.server.ip("route add local 10.5.0.0/16 dev lo", "route add local 10.6.0.0/16 dev lo")
        accept = asyncio.start_server(
            lambda reader, writer: writer.close(), "0.0.0.0", BULK_PORT, backlog=4096
        )
        farm.server.run(accept)
        names = stack.enter_context(contextlib.closing(Dnsmasq(farm.node, directory)))
        names.write_hosts(bulk_hosts(chosen))
        farm.run(many_services(chosen, is_static=is_static))
        while farm.daemon.status()["servers"]["alive"] < chosen.pools * POOL_SIZE:
            time.sleep(2)
        time.sleep(SETTLING_TIME)
        yield farm, names


def measure_delays(chosen: argparse.Namespace, farm: DnsFarm, names: Dnsmasq) -> list[float]:
    """Replace the only server of a further pool, and see when a client reaches the new one."""

    def server_of_a_client() -> str:
        with contextlib.suppress(OSError), farm.connect() as connection:
            connection.send(b"?\n")
            return connection.recv(100).decode().strip()
        return ""

    watch = AnswerWatch()
    farm.node.run(asyncio.start_server(watch.relay, "127.0.0.1", DNS_PORT + 1))
    watched = service(method="NAT", min_ttl=1).replace(str(DNS_PORT), str(DNS_PORT + 1))
    farm.run(many_services(chosen, is_static=False), watched)
    delays = []
    for address in NEW[: CHANGES + 1]:
        farm.open_port(address)
        names.write_hosts([*bulk_hosts(chosen), f"{address} {NAME}"])
        equal(server_of_a_client, address, within=60, what="a client at the new server")
        delays.append(time.monotonic() - watch.changed_at)
        time.sleep(GRACE)
    return delays[1:]  # the first came with the reload


MEASUREMENTS = {"replace": compare_replacements, "partial": compare_partial_answers, "rest": measure_at_rest}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("measurement", choices=MEASUREMENTS)
    parser.add_argument("--no-hook", action="store_true", help="servers stop before they leave DNS")
    parser.add_argument("--dataplane", choices=("nftables", "ipvs"), default="nftables")
    parser.add_argument("--name-server", choices=NAME_SERVERS, default="dnsmasq")
    parser.add_argument("--programs", nargs="+", default=("keepalive-py", "haproxy"))
    parser.add_argument("--pools", type=int, default=500)
    parser.add_argument("--seconds", type=float, default=60, help="for which `rest` measures")
    parser.add_argument("--checks", action="store_true", help="give each server a TCP_CHECK every 60 s")
    chosen = parser.parse_args()
    isolate()
    return MEASUREMENTS[chosen.measurement](chosen)


if __name__ == "__main__":
    sys.exit(main())
