"""How clients leave a server that is drained, disabled or dead: the same for each dataplane."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from keepalive_py.lab.waiting import equal, eventually
from lab.chain import CHECK, SERVERS, VIP, Chain, ask, service

MOVE_FLOWS = "global_defs {\n lvs_move_flows\n}\n"
WITHIN = 60.0  # s


def server_of(flow: socket.socket) -> str:
    """Return the server that answers a datagram, or "" if none does in a second."""
    flow.settimeout(1.0)
    with contextlib.suppress(OSError):
        return ask(flow)[0]
    return ""


def is_reset(connection: socket.socket) -> bool:
    try:
        ask(connection)
    except ConnectionResetError:
        return True
    return False


def by_server(chain: Chain, version: int, port: int, protocol: str) -> dict[str, socket.socket]:
    """Open one connection to each server of a service with round robin."""
    return {ask(each)[0]: each for each in (chain.connect(VIP[version], port, protocol) for _ in SERVERS)}


def new_servers(chain: Chain, port: int, clients: Iterable[str]) -> set[str]:
    """Return the servers of a new connection of each client. Raises OSError if one is refused."""
    names = set()
    for client in clients:
        with chain.connect(VIP[4], port, source=(client, 0)) as connection:
            names.add(ask(connection)[0])
    return names


def wait_until_out(chain: Chain, name: str, count: int) -> None:
    """Wait until the server is down in `count` services, and the table follows."""

    def is_out() -> bool:
        status = chain.daemon.status()
        down = status["servers"]["total"] - status["servers"]["alive"]
        return bool(down == count and status["table"]["in_sync"])

    eventually(is_out, within=WITHIN, what=f"{name} down in {count} services")


def check_drain_with_schedulers(chain: Chain, schedulers: Iterable[str], method: str) -> None:
    """No client is refused, and none returns: also with persistence, and once the server is stopped."""
    settings = [(scheduler, "") for scheduler in schedulers] + [("rr", "persistence_timeout 600")]
    ports = dict(enumerate(settings, 100))
    chain.run(
        *(
            service(4, port, "inhibit_on_failure", line, scheduler=scheduler, method=method, each=CHECK)
            for port, (scheduler, line) in ports.items()
        )
    )
    clients = chain.add_clients(4, range(10, 16))
    for name in SERVERS:
        for port in ports:
            new_servers(chain, port, clients)
        assert "no connections left" in chain.ctl("drain", SERVERS[name][4], "--wait", "60s")
        assert [ports[port] for port in ports if name in new_servers(chain, port, clients)] == []
        if name != "c":
            chain.ctl("undrain", SERVERS[name][4])
    chain.stop_server("c")
    wait_until_out(chain, "c", len(ports))
    assert [ports[port] for port in ports if "c" in new_servers(chain, port, clients)] == []
    assert "flows_not_moved" not in chain.problems()


def check_drain_and_disable(chain: Chain, version: int, method: str) -> None:
    """A drain moves UDP and keeps TCP. `disable` ends both, and leaves the other servers alone."""
    port = 80
    chain.run(*(service(version, port, scheduler="rr", method=method, protocol=p) for p in ("TCP", "UDP")))
    tcp, udp = (by_server(chain, version, port, protocol) for protocol in ("TCP", "UDP"))

    chain.ctl("drain", SERVERS["a"][version])
    words = ("--service", f"[{VIP[version]}]:udp:{port}", "--wait", "60s")
    assert "no connections left" in chain.ctl("drain", SERVERS["a"][version], *words)
    assert eventually(lambda: server_of(udp["a"]), within=WITHIN, what="a reply") != "a"
    assert ask(tcp["a"])[0] == "a"

    chain.ctl("disable", SERVERS["b"][version])
    eventually(lambda: is_reset(tcp["b"]), within=WITHIN, what="a reset")
    equal(lambda: server_of(udp["b"]), "c", within=WITHIN, what="the server of the flow")
    assert [ask(each)[0] for each in (tcp["a"], tcp["c"], udp["c"])] == ["a", "c", "c"]


def check_wait_for_flows(chain: Chain, method: str) -> None:
    """A flow that is sending stays until the end of `--wait`. A silent one does not make the command wait."""
    chain.run(service(4, 80, scheduler="rr", method=method, protocol="UDP"))
    flows = by_server(chain, 4, 80, "UDP")
    with ThreadPoolExecutor(1) as thread:
        draining = thread.submit(chain.ctl, "drain", SERVERS["a"][4], "--wait", "10s")
        while not draining.done():
            server_of(flows["a"])
            time.sleep(0.1)
    assert "no connections left, after cutting 1 UDP flow\n" in draining.result()
    assert eventually(lambda: server_of(flows["a"]), within=WITHIN, what="a reply") != "a"
    chain.ctl("undrain", SERVERS["a"][4])
    for flow in flows.values():
        flow.close()
    assert chain.ctl("drain", SERVERS["b"][4], "--wait", "1h").endswith("no connections left\n")


def check_move_flows(chain: Chain, method: str) -> None:
    """With the keyword all clients of a failed server move, with and without inhibit_on_failure."""
    inhibit = "inhibit_on_failure"

    def block(port: int, *lines: str, scheduler: str = "rr", protocol: str = "TCP") -> str:
        return service(4, port, *lines, scheduler=scheduler, method=method, protocol=protocol, each=CHECK)

    blocks = [block(80), block(80, protocol="UDP"), block(81, inhibit), block(81, inhibit, protocol="UDP")]
    blocks += [block(82, inhibit, "persistence_timeout 600")]
    blocks += [block(port, inhibit, scheduler=name) for port, name in enumerate(("sh", "mh", "dh"), 83)]
    chain.run(*blocks)
    chain.run(MOVE_FLOWS, *blocks)
    clients = chain.add_clients(4, range(10, 22))
    assert new_servers(chain, 82, clients) == set(SERVERS)
    (name,) = new_servers(chain, 85, clients)
    removed, inhibited = (by_server(chain, 4, port, "TCP")[name] for port in (80, 81))
    flows = [by_server(chain, 4, port, "UDP")[name] for port in (80, 81)]

    chain.stop_server(name)
    wait_until_out(chain, name, len(blocks))
    eventually(lambda: is_reset(removed), within=WITHIN, what="a reset")
    eventually(lambda: all(server_of(flow) not in ("", name) for flow in flows), within=WITHIN, what="UDP")
    assert ask(inhibited)[0] == name
    assert [port for port in range(82, 86) if name in new_servers(chain, port, clients)] == []
