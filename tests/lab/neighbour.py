"""A restless neighbour for the generators: a service whose pool changes, flaps and is drained all the time.

Every property that holds without this service must also hold beside it. One of its servers always works, so
the service keeps its quorum.
"""

import asyncio
import contextlib
import itertools
import threading
import time

from keepalive_py.errors import KeepaliveError
from lab.name_servers import DNS_PORT, ScriptedNameServer

NAME = "neighbour"
PORT = 7900
TURN_TIME = 1.0  # s
SETTLE_TIME = 4.0  # s for the last drain and check
MAX_TURNS = 20_000


class Neighbour(contextlib.ExitStack):
    """Its servers are `prefix` with 231 to 235, as in "10.3.0."."""

    def __init__(self, prefix):
        super().__init__()
        self.turn_time = TURN_TIME
        self._servers = [f"{prefix}{number}" for number in range(231, 236)]
        self._drained, self._flapping = self._servers[1:3]
        self._is_ipv6 = ":" in prefix
        self._network = f"{prefix}0/{64 if self._is_ipv6 else 24}"
        self._name_servers = []
        self._listeners = {}
        self._turn = threading.Lock()

    def text(self, address, *lines):
        """Return its virtual server. The `lines` give it a method."""
        settings = "\n".join(lines)
        return f"""
            virtual_server {address} {PORT} {{
                name {NAME}
                protocol TCP
                lvs_sched wrr
                delay_loop 0.5
                drain_timeout 0.5
                check_via_service off
                {settings}
                dns_pool {NAME}.example {PORT} {{
                    allowed_network {self._network}
                    nameserver 127.0.0.1 {DNS_PORT}
                    min_ttl 0.5
                    TCP_CHECK {{
                        retry 0
                        connect_timeout 5
                    }}
                }}
            }}
        """

    def start(self, host, interface, nodes, set_drain):
        """Run its servers on a host, and a name server on each node. Call `set_drain(server, is_drained)`."""
        self._host = host
        for server in self._servers:
            host.ip(f"address add {server} dev {interface}{' nodad preferred_lft 0' * self._is_ipv6}")
            self._toggle(server)
        self.callback(lambda: [self._toggle(server) for server in list(self._listeners)])
        for node in nodes:
            names = ScriptedNameServer()
            node.run(names.start(DNS_PORT))
            self.callback(lambda node=node, names=names: node.run(names.stop()))
            self._name_servers.append(names)
        self._publish(0)
        is_over = threading.Event()
        thread = threading.Thread(target=self._stir, args=(set_drain, is_over))
        thread.start()
        self.callback(thread.join)
        self.callback(is_over.set)

    @contextlib.contextmanager
    def resting(self, settle_time=SETTLE_TIME):
        """For a comparison of the whole node."""
        with self._turn:
            time.sleep(settle_time)
            yield

    def _toggle(self, server):
        if server in self._listeners:
            self._host.call(self._listeners.pop(server).close)
        else:
            listening = self._host.loop.create_server(asyncio.Protocol, server, PORT)
            self._listeners[server] = self._host.run(listening)

    def _publish(self, turn):
        listed = (*self._servers[:3], self._servers[3 + turn // 2 % 2])
        kind = "AAAA" if self._is_ipv6 else "A"
        for names in self._name_servers:
            names.zone = [f"{NAME}.example. 0 {kind} {server}" for server in listed]

    def _stir(self, set_drain, is_over):
        for turn in itertools.takewhile(lambda _: not is_over.wait(self.turn_time), range(MAX_TURNS)):
            with self._turn:
                self._publish(turn)
                if turn % 4 < 2:
                    self._toggle(self._flapping)
                with contextlib.suppress(KeepaliveError, OSError):  # the daemon does not run all the time
                    set_drain(self._drained, turn % 2 == 0)


def drain_on(daemons):
    """Return a `set_drain` for a collection of `KeepalivePy`."""

    def set_drain(server, is_drained):
        for daemon in list(daemons):
            if is_drained:
                daemon.override("drain", server, NAME)
            else:
                daemon.end_override(server, NAME)

    return set_drain


def require_unrest(log):
    """Fail unless a daemon's log shows all three kinds of change."""
    lines = [line for line in log.splitlines() if f":{PORT}" in line]
    for words in ("has left its source", "failed", "Override"):
        assert any(words in line for line in lines), f"the neighbour has caused no line with `{words}`"
