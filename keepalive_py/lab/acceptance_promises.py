"""The steps of the acceptance test for what the manual promises about traffic, on every dataplane.

Each step has a row in the table of `lab accept` in docs/commands.md, and returns a line for the report.

Where a dataplane cannot keep a promise, the daemon must refuse the change. The step then requires three
things: the refusal, that it has changed nothing, and that forcing the change does what the refusal says.

`Weights` are in the order of SERVERS, and a service has only as many servers as it has weights. `equal` and
`eventually` poll until a result is as expected, or true, and raise LabError after `within` seconds.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from keepalive_py.lab.acceptance_network import LOCAL, PORT, SERVERS, UDP_VIP, VIP, VIP6, ask
from keepalive_py.lab.acceptance_node import QUICK_CHECKS, SETTLE_TIMEOUT, Node, Weights, virtual_server
from keepalive_py.lab.waiting import LabError, equal, eventually
from keepalive_py.net import DPVS, IPVS, NFTABLES

__all__ = ["Promises", "StepSkipped", "require"]

STEP_PORT: Final = 81  # of the service that a step adds
EVEN: Final = (1, 1, 1)
PERSISTENT: Final = "persistence_timeout 300"
SAMPLE: Final = 12  # new connections that show who serves
ENDED: Final = "nobody"  # in place of a server's name, for a connection that was reset
UDP_WATCH: Final = 3.0  # s; longer than the daemon lets the flows of a drained server go on


class StepSkipped(Exception):
    """A step does not apply; the text says why."""


def require(condition: object, otherwise: str) -> None:
    if not condition:
        raise LabError(otherwise)


def answering_server(connection: socket.socket) -> str:
    """Return the server of an open connection, or ENDED. Raises TimeoutError if it hangs."""
    try:
        return ask(connection).server
    except (ConnectionError, LabError):
        return ENDED


class Promises:
    """The steps. Each adds a service of its own on STEP_PORT, which is removed after the step.

    The main service of the acceptance test stays all the time, with these `weights`.
    """

    def __init__(self, node: Node, weights: Weights) -> None:
        self.node = node
        self.network = node.network
        self._main_weights = weights
        self._is_dpvs = node.dataplane == DPVS
        self._sockets = contextlib.ExitStack()

    def steps(self) -> dict[str, Callable[[], str]]:
        steps = {
            "weight 0": self.weight_zero,
            "disable": self.disable,
            "UDP drain": self.drain_udp,
            "backup servers": self.backup,
            "hashed drain": self.drain_hashed,
            "persistence": self.persistence,
            "sticky drain": self.drain_persistent,
            "sticky weight 0": self.weight_zero_persistent,
            "sticky failure": self.fail_persistent,
            "reload servers": self.reload_servers,
            "reload settings": self.reload_settings,
            "reload weight 0": self.reload_weight_zero,
            "reload local": self.reload_local_addresses,
            "NAT64": self.nat64,
        }
        return {name: self._with_clean_up(step) for name, step in steps.items()}

    def _with_clean_up(self, step: Callable[[], str]) -> Callable[[], str]:
        def run() -> str:
            with self._sockets:
                result = step()
            self.reload(blocks="")
            return result

        return run

    # ------------------------------------------------------------ helpers

    def write(self, blocks: str) -> None:
        """Write the configuration with these further blocks, without a reload."""
        self.node.configure(self._main_weights, local=len(LOCAL), more=blocks)

    def reload(self, blocks: str) -> None:
        self.write(blocks)
        self.node.daemon.reload_and_wait()

    def serve(self, settings: str = "", weights: Weights = EVEN) -> None:
        """Reload with the step's own service, which has these settings and weights."""
        self.reload(virtual_server(STEP_PORT, weights, "FNAT", f"{QUICK_CHECKS}\n{settings}"))

    def wait_serving(self, servers: Sequence[str]) -> None:
        """Wait until exactly these servers have a weight."""
        equal(
            lambda: set(self.node.weights(STEP_PORT)),
            set(servers),
            within=SETTLE_TIMEOUT,
            what="those who serve",
        )

    def new_connections(self) -> set[str]:
        """Return the servers that answer new connections."""
        return {self.network.request(STEP_PORT).server for _ in range(SAMPLE)}

    def require_serving(self, servers: Sequence[str]) -> None:
        self.wait_serving(servers)
        answering = self.new_connections()
        require(answering == set(servers), f"new connections reach {sorted(answering)}, not {list(servers)}")

    def require_moved(self, server: str) -> None:
        """Require that the persistent client has one other server now."""
        self.wait_serving(_all_but(server))
        answering = self.new_connections()
        require(len(answering) == 1 and server not in answering, f"the client reaches {sorted(answering)}")

    def open_connection(self, server: str = "") -> tuple[socket.socket, str]:
        """Open a connection that stays open until the end of the step. Return it with its server.

        With `server`, open connections until one reaches that server.
        """
        for _ in range(10 * SAMPLE):
            connection = self._sockets.enter_context(self.network.connect(STEP_PORT))
            reached = ask(connection).server
            if not server or reached == server:
                return connection, reached
        raise LabError(f"no connection reaches {server}")

    def require_answer(self, connection: socket.socket, server: str) -> None:
        actual = answering_server(connection)
        require(actual == server, f"{actual} answers an open connection, not {server}")

    def require_refusal(self, words: Sequence[str], reason: str) -> None:
        """Require that keepalive-ctl fails with that reason, and leaves the table alone."""
        before = self.node.table()
        try:
            self.node.ctl(*words)
        except LabError as error:
            require(reason in str(error), f"the refusal does not say `{reason}`: {error}")
        else:
            raise LabError(f"`{words[0]}` was not refused")
        require(self.node.table() == before, f"the refused `{words[0]}` has changed the table")

    @contextlib.contextmanager
    def override(
        self, action: str, server: str, weight: int | None = None, refusal: str = "", address: str = VIP
    ) -> Iterator[None]:
        """Apply an override during the block. With `refusal`, DPVS must first refuse it with that text, and
        then accept it with --force.
        """
        service = f"{address}:{STEP_PORT}"
        if refusal and self._is_dpvs:
            words = [action, server]
            if weight is not None:
                words.append(str(weight))
            words.append(f"--service={service}")
            self.require_refusal(words, refusal)
            self.node.ctl(*words, "--force")
        else:
            self.node.daemon.override(action, server, service, weight)
        yield
        self.node.daemon.end_override(server, service)

    # ------------------------------------------------------------ overrides and failures

    def weight_zero(self) -> str:
        self.serve()
        connection, server = self.open_connection()
        if self._is_dpvs:
            # DPVS takes weights up to 32767, which --force cannot change.
            self.require_refusal(("weight", server, "40000", "--force"), "weights up to")
        with self.override("weight", server, 0):
            self.require_serving(_all_but(server))
            self.require_answer(connection, server)
        return "no new connections; an open one goes on"

    def disable(self) -> str:
        self.serve()
        connection, server = self.open_connection(SERVERS[0])
        bystander, other = self.open_connection(SERVERS[1])
        with self.override("disable", server, refusal="leaves open connections"):
            self.require_serving(_all_but(server))
            wanted = server if self._is_dpvs else ENDED
            equal(lambda: answering_server(connection), wanted, within=SETTLE_TIMEOUT, what="who answers")
            self.require_answer(bystander, other)
        if self._is_dpvs:
            return "refused; by force no new connections, and an open one goes on"
        return "no new connections; an open one is reset, and that of another server goes on"

    def drain_udp(self) -> str:
        self.reload(virtual_server(STEP_PORT, EVEN, "FNAT", check="", protocol="UDP", address=UDP_VIP))
        flow = self._sockets.enter_context(self.network.open_flow(STEP_PORT))
        server = eventually(
            lambda: _answering_udp_server(flow), within=SETTLE_TIMEOUT, what="an answer by UDP"
        )
        with self.override("drain", server, refusal="leaves flows of UDP", address=UDP_VIP):
            if self._is_dpvs:
                time.sleep(UDP_WATCH)
                self.require_answer(flow, server)
                return "refused; by force a flow stays with its server"
            eventually(
                lambda: _answering_udp_server(flow) in _all_but(server),
                within=SETTLE_TIMEOUT,
                what="the flow's move",
            )
        return "a flow moves to another server"

    def backup(self) -> str:
        primary, backup, _ = SERVERS
        text = virtual_server(STEP_PORT, (1, 1), "FNAT", QUICK_CHECKS)
        self.reload(text.replace(f"real_server {backup}", f"backup_real_server {backup}"))
        self.require_serving([primary])
        self.network.stop_servers([primary])
        self.require_serving([backup])
        connection, _ = self.open_connection()
        self.network.start_servers([primary])
        self.require_serving([primary])
        self.require_answer(connection, backup)
        self.node.wait_weights(self._main_weights)  # the main service has lost the stopped server too
        return "serve only while the primary is down; their open connections go on after its return"

    def drain_hashed(self) -> str:
        if self._is_dpvs:
            raise StepSkipped("DPVS has no `sh`")
        self.serve("lb_algo sh")
        self.wait_serving(SERVERS)
        connection, server = self.open_connection()
        with self.override("drain", server):
            self.require_moved(server)
            self.require_answer(connection, server)
        self.wait_serving(SERVERS)
        equal(self.new_connections, {server}, within=SETTLE_TIMEOUT, what="the client's server")
        return "with `sh`, the client moves to one other server, and returns; its open connection goes on"

    # ------------------------------------------------------------ persistence

    def persistence(self) -> str:
        self.serve(PERSISTENT)
        connection, server = self.open_connection()
        # Favour the other servers, so that only persistence can keep the client where it is.
        self.serve(PERSISTENT, [1 if address == server else 5 for address in SERVERS])
        require(self.new_connections() == {server}, f"the client has left {server}")
        self.require_answer(connection, server)
        return "a client stays with its server, also through a reload"

    def drain_persistent(self) -> str:
        self.serve(PERSISTENT)
        connection, server = self.open_connection()
        with self.override("drain", server, refusal="resets the open connections"):
            self.require_moved(server)
            self.require_answer(connection, ENDED if self._is_dpvs else server)
        if self._is_dpvs:
            return "refused; by force the client moves, and its open connection is reset"
        return "the client moves; its open connection goes on"

    def weight_zero_persistent(self) -> str:
        self.serve(PERSISTENT)
        connection, server = self.open_connection()
        with self.override("weight", server, 0, refusal="resets the open connections"):
            return self._check_weight_zero(connection, server)

    def _check_weight_zero(self, connection: socket.socket, server: str) -> str:
        """Check what weight 0 does to a persistent client of `server`, which differs for each dataplane."""
        if self.node.dataplane == IPVS:
            self.wait_serving(_all_but(server))
            require(self.new_connections() == {server}, f"the client has left {server}")
        else:
            self.require_moved(server)
        self.require_answer(connection, ENDED if self._is_dpvs else server)
        return {
            IPVS: "the client stays; its open connection goes on",
            NFTABLES: "the client moves; its open connection goes on",
            DPVS: "refused; by force the client moves, and its open connection is reset",
        }[self.node.dataplane]

    def fail_persistent(self) -> str:
        # Test without and with `inhibit_on_failure`. With it, IPVS moves clients only under `lvs_move_flows`.
        moving = "global_defs {\nlvs_move_flows\n}\n" if self.node.dataplane == IPVS else ""
        for head, line in (("", ""), (moving, "inhibit_on_failure")):
            self.reload(
                head + virtual_server(STEP_PORT, EVEN, "FNAT", f"{QUICK_CHECKS}\n{PERSISTENT}\n{line}")
            )
            self.wait_serving(SERVERS)
            server = self.network.request(STEP_PORT).server
            self.network.stop_servers([server])
            self.require_moved(server)
            self.network.start_servers([server])
            self.node.wait_weights(self._main_weights)
        needs = " and lvs_move_flows" if moving else ""
        return f"the client of a failed server moves, also with inhibit_on_failure{needs}"

    # ------------------------------------------------------------ reloads

    def reload_servers(self) -> str:
        self.serve(weights=(1,))
        connection, server = self.open_connection()
        for count in (3, 2):
            self.serve(weights=EVEN[:count])
            self.require_serving(SERVERS[:count])
            self.require_answer(connection, server)
        return "new servers get connections, and a removed one none; open ones to the others go on"

    def reload_settings(self) -> str:
        self.serve(weights=(100, 1, 1))
        connection, server = self.open_connection()
        # Plain round robin ignores the weights, so even a small sample now reaches all servers.
        self.serve("lb_algo rr", (100, 1, 1))
        self.require_serving(SERVERS)
        self.serve(PERSISTENT)
        require(len(self.new_connections()) == 1, "the new persistence has no effect")
        self.require_answer(connection, server)
        return "another scheduler and persistence take effect; an open connection goes on"

    def reload_weight_zero(self) -> str:
        self.serve(PERSISTENT)
        connection, server = self.open_connection()
        weights = [0 if address == server else 1 for address in SERVERS]
        self.write(virtual_server(STEP_PORT, weights, "FNAT", f"{QUICK_CHECKS}\n{PERSISTENT}"))
        if self._is_dpvs:
            self.require_refusal(["reload"], "resets the open connections")
            self.require_answer(connection, server)
            self.node.ctl("reload", "--confirm")
        else:
            self.node.daemon.reload_and_wait()
        return f"with persistence: {self._check_weight_zero(connection, server)}"

    def reload_local_addresses(self) -> str:
        service = virtual_server(STEP_PORT, EVEN, "FNAT", check="", group="own")
        self.reload(f"{self.node.local_addresses(count=2, name='own')}\n{service}")
        self.write(f"{self.node.local_addresses(count=1, name='own')}\n{service}")
        if self._is_dpvs:
            self.require_refusal(["reload"], f"cannot remove the local address {LOCAL[1]}")
            self.node.ctl("reload", "--confirm")
            self.require_serving(SERVERS)
            return "refused; with --confirm the service goes on"
        self.node.daemon.reload_and_wait()
        peers = {self.network.request(STEP_PORT).peer for _ in range(SAMPLE)}
        require(LOCAL[1] not in peers, f"new connections still come from {LOCAL[1]}")
        return "new connections do not use a removed local address"

    def nat64(self) -> str:
        service = virtual_server(PORT, EVEN, "FNAT", check="", address=VIP6)
        if not self._is_dpvs:
            self.write(service)
            self.require_refusal(["reload"], "is not of the virtual server's family")
            return "refused"
        self.reload(service)
        answers = [tuple(self.network.request(PORT, VIP6)) for _ in range(SAMPLE)]
        require({server for server, _, _ in answers} == set(SERVERS), f"IPv6 clients get {answers}")
        return f"clients of {VIP6} reach all IPv4 servers"


def _all_but(server: str) -> list[str]:
    return [address for address in SERVERS if address != server]


def _answering_udp_server(flow: socket.socket) -> str:
    """Return "" for a datagram that is lost, as the first may be when its flow moves."""
    try:
        return ask(flow).server
    except (TimeoutError, ConnectionError):
        return ""
