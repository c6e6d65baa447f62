"""The acceptance test of a dataplane (`keepalive-ctl lab accept`): one FULLNAT service, and real connections.

Each step begins and ends with healthy servers. It returns a line for the report, or raises LabError, which
ends the test. More steps are in `acceptance_promises`.

The `Subject` has the options of the command. The `Node` is the load balancer under test, and its `network`
has the client and the three SERVERS. LOCAL are the local addresses of FULLNAT.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from keepalive_py.errors import KeepaliveError
from keepalive_py.lab.acceptance_network import (
    BACK,
    BACK_LINK,
    CLIENT,
    FAR_CLIENT,
    LOCAL,
    NOT_ANNOUNCED,
    PORT,
    SERVERS,
    VIP,
    Reply,
    ask,
)
from keepalive_py.lab.acceptance_node import (
    SETTLE_TIMEOUT,
    Node,
    Subject,
    Weights,
    extra_ports,
    virtual_server,
)
from keepalive_py.lab.acceptance_promises import Promises, StepSkipped, require
from keepalive_py.lab.daemons import Daemon
from keepalive_py.lab.waiting import eventually
from keepalive_py.net import DPVS, IPVS

__all__ = ["Subject", "run"]

FIRST_WEIGHTS: Final = (1, 3, 2)  # before the reload
WEIGHTS: Final = (3, 1, 2)  # after it
# A multiple of the sum of every set of weights in use, so that weighted round robin gives exact shares.
REQUESTS: Final = 60
# Each worker of DPVS has its own round robin, and may stop in the middle of a round. So send more requests,
# and allow each server's count to be off by the tolerance.
DPVS_REQUESTS = 300
DPVS_TOLERANCE = 20
TAKEOVER_PAUSE: Final = 0.1  # s between two connections during a takeover, or while the doctor runs


class Acceptance:
    """The steps of the test, in the order of `steps`.

    Each builds on the state that the one before has left.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        self.network = node.network
        self.daemon = node.daemon
        self.subject = node.subject

    def steps(self) -> dict[str, Callable[[], str]]:
        return {
            "start": self.start,
            "weights": lambda: self.count(FIRST_WEIGHTS),
            "server fails": self.fail_server,
            "reload": self.reload,
            "drain": self.drain,
            "restart": self.restart,
            "withdrawal": self.withdraw,
            **Promises(self.node, WEIGHTS).steps(),
            "sessions": self.sessions,
            "doctor": self.doctor,
            "client address": self.client_address,
            "many services": self.many_services,
            "DPVS restarts": self.restart_dpvs,
            "stop": self.stop,
            "takeover": self.takeover,
        }

    def count(self, weights: Weights) -> str:
        """Wait until the table has these weights, and require that new connections are shared accordingly.

        With the weights 1:3:2, the servers must get 10, 30 and 20 of 60 connections. A server with weight 0
        must get none, even on DPVS. Return the counts as a text for the report.
        """
        self.node.wait_weights(weights)
        is_dpvs = self.node.dataplane == DPVS
        total = DPVS_REQUESTS if is_dpvs else REQUESTS
        tolerance = DPVS_TOLERANCE if is_dpvs else 0
        answers = Counter(self.network.request().server for _ in range(total))
        shares = ":".join(str(answers[server]) for server in SERVERS)
        text = f"{shares} connections for the weights {':'.join(map(str, weights))}"
        for server, weight in zip(SERVERS, weights, strict=True):
            expected = total * weight / sum(weights)
            allowed_error = tolerance if weight else 0
            require(abs(answers[server] - expected) <= allowed_error, text)
        return text

    @contextlib.contextmanager
    def open_connections(self) -> Iterator[None]:
        """Keep a connection to each real server open, and fail if one does not survive the block."""
        with contextlib.ExitStack() as stack:
            first_replies: dict[socket.socket, Reply] = {}
            # The scheduler chooses the server, so connect until each server has answered once.
            while {reply.server for reply in first_replies.values()} != set(SERVERS):
                require(len(first_replies) < REQUESTS, f"{REQUESTS} connections did not reach every server")
                connection = stack.enter_context(self.network.connect())
                first_replies[connection] = ask(connection)
            yield
            for connection, answer in first_replies.items():
                require(ask(connection) == answer, f"an open connection to {answer.server} has moved")

    def problems(self) -> list[str]:
        """Return the daemon's critical problems. Warnings may be about the host, such as the size of its
        tables.
        """
        problems = self.daemon.status()["problems"]
        return [" ".join(problem.values()) for problem in problems if problem["severity"] == "critical"]

    def wait_healthy(self) -> None:
        self.node.wait_announced()
        eventually(
            lambda: not self.problems(), within=SETTLE_TIMEOUT, what=lambda: f"the end of {self.problems()}"
        )

    # ------------------------------------------------------------ the steps

    def start(self) -> str:
        require(not self.node.table(), "the table is not empty: run this on a node without services")
        self.network.wire()  # creates links, addresses and routes, and starts the servers
        self.node.configure(FIRST_WEIGHTS)  # only writes the file, by default with two local addresses
        self.daemon.start_and_wait()
        self.node.wait_weights(FIRST_WEIGHTS)
        self.wait_healthy()
        peer = self.network.request().peer
        # A server sees a local address, or the client's own if it has a toa module.
        require(peer in (*LOCAL, CLIENT), f"a real server is called by {peer}, which is no local address")
        return f"from an empty table; {VIP} is announced, and a real server is called by {peer}"

    def fail_server(self) -> str:
        self.network.stop_servers(SERVERS[1:2])
        without = self.count((FIRST_WEIGHTS[0], 0, FIRST_WEIGHTS[2]))
        self.network.start_servers(SERVERS[1:2])
        return f"{without}; after its return {self.count(FIRST_WEIGHTS)}"

    def reload(self) -> str:
        with self.open_connections():
            self.node.configure(WEIGHTS, local=len(LOCAL))
            self.node.ctl("reload")
            shares = self.count(WEIGHTS)
        (entry,) = self.node.table().values()
        local = sorted(map(str, entry.local_addresses))
        require(local == list(LOCAL), f"the service has the local addresses {local}")
        return f"{shares}; one more local address; open connections go on"

    def drain(self) -> str:
        with self.open_connections():
            self.node.ctl("drain", SERVERS[0])
            shares = self.count((0, *WEIGHTS[1:]))
        self.node.ctl("undrain", SERVERS[0])
        self.count(WEIGHTS)
        return f"{shares}; open connections go on"

    def restart(self) -> str:
        with self.open_connections():
            self.daemon.kill()
            self.count(WEIGHTS)
            self.daemon.start_and_wait()
            require(self.node.is_announced(), f"{VIP} was withdrawn")
            self.count(WEIGHTS)
        writes = self.daemon.status()["table"]["sent_steps"]
        require(writes == 0, f"the new daemon sent {writes} changes of the table")
        return "after SIGKILL, with 0 writes; open connections go on"

    def withdraw(self) -> str:
        self.network.stop_servers(SERVERS)
        self.node.wait_announced(False)
        self.network.start_servers(SERVERS)
        self.node.wait_announced()
        self.count(WEIGHTS)
        return f"{VIP} is withdrawn without servers, and announced when they return"

    def sessions(self) -> str:
        if self.node.dataplane == DPVS:
            raise StepSkipped("the agent of DPVS lists no connections")
        with self.network.connect() as connection:
            server = ask(connection).server
            client = f"{CLIENT}:{connection.getsockname()[1]}"
            listed = self.node.ctl("sessions", "--client", client, "--state", "ESTABLISHED", "--json")
        rows = json.loads(listed)
        require([row["server"] for row in rows] == [f"{server}:{PORT}"], f"for {client} it lists {rows}")
        require(rows[0]["local"].partition(":")[0] in LOCAL, f"no local address in {rows}")
        return f"{client} is listed with {rows[0]['local']} and {server}"

    def doctor(self) -> str:
        if self.node.dataplane == DPVS:
            raise StepSkipped("its probes do not pass DPVS")
        with ThreadPoolExecutor(1) as pool:
            doctor = pool.submit(self.node.ctl, "doctor", "--timeout", "10", "--wait", "30")
            while not doctor.done():  # the doctor has to see a client get through
                self.network.request()
                time.sleep(TAKEOVER_PAUSE)
        doctor.result()
        return "finds no problem"

    def client_address(self) -> str:
        if not self.subject.modules:
            raise StepSkipped("needs --module")
        return "; ".join(self.with_module(*module) for module in self.subject.modules)

    def with_module(self, file: str, *parameters: str) -> str:
        """Load a toa or ttm module, and require that the servers then see the client's own address and
        port.
        """
        name = Path(file).name.partition(".")[0]
        state = f"--state-directory={self.node.home}/modules"
        self.node.ctl("toa", "load", name, state, f"--file={file}", *(f"--parameter={p}" for p in parameters))
        try:
            for _ in range(sum(WEIGHTS)):
                with self.network.connect() as connection:
                    _, peer, port = ask(connection)
                    require(
                        (peer, port) == connection.getsockname(), f"with {name}, a server is called by {peer}"
                    )
        finally:
            self.node.ctl("toa", "unload", name, state)
        return f"the servers see {CLIENT} with {name}"

    def many_services(self) -> str:
        total = self.subject.services
        for services in (total, 1):
            self.node.configure(WEIGHTS, local=len(LOCAL), services=services)
            self.node.ctl("reload")
            table = self.node.table()
            refusals = self.daemon.status()["table"]["refusals"]
            require(not refusals, f"refused: {refusals[:1]}")
            require(len(table) == services, f"the table has {len(table)} services, not {services}")
            for port in extra_ports(services):
                self.network.request(port)
        return f"a reload makes them {total}, each answers, and a reload removes them"

    def restart_dpvs(self) -> str:
        if self.node.dataplane != DPVS:
            raise StepSkipped("only with DPVS")
        if not self.subject.stop_dpvs:
            raise StepSkipped("needs --stop-dpvs and --start-dpvs")
        self.node.shell(self.subject.stop_dpvs)
        try:
            self.node.wait_announced(False)
        finally:
            self.node.shell(self.subject.start_dpvs)
        self.node.wait_announced()
        self.network.request(source=FAR_CLIENT)
        self.wait_healthy()
        return f"{VIP} is withdrawn until addresses and routes are back; then {self.count(WEIGHTS)}"

    def stop(self) -> str:
        status = self.daemon.stop()
        require(status == 0, f"the daemon ended with status {status}")
        require(not self.node.table(), "the table is not empty")
        require(not self.node.is_announced(), f"{VIP} is still announced")
        require(not any("Traceback" in line for line in self.daemon.lines()), "the log has a traceback")
        require("could not remove" not in self.daemon.tail(), "the log names services that are gone")
        return "the table is empty, and the address is withdrawn"

    def takeover(self) -> str:
        """Take over from keepalived, which has FULLNAT only with the kernel patches.

        Otherwise the step uses NAT, for which the servers need a route to the client.
        """
        if self.node.dataplane != IPVS:
            raise StepSkipped("only with IPVS")
        if not self.subject.keepalived:
            raise StepSkipped("needs --keepalived")
        node = self.node
        method = "FNAT" if self.node.has_fullnat_patches else "NAT"
        service = virtual_server(PORT, WEIGHTS, method, "delay_loop 3\nalpha")
        self.daemon.config.write_text(
            f"{node.local_addresses(2) if node.has_fullnat_patches else ''}\n{service}\n"
        )
        # keepalived does not run our announcer, so add the addresses by hand. Any interface will do.
        node.host.add_addresses(NOT_ANNOUNCED, VIP)
        if node.has_fullnat_patches:
            node.host.add_addresses(BACK_LINK, *LOCAL[:2])
        else:
            self.network.servers.route(f"{CLIENT}/32", BACK)
        with self.keepalived() as old:
            self.count(WEIGHTS)
            with self.open_connections(), ThreadPoolExecutor(1) as thread:
                options = ("-G", f"--control={self.daemon.control}", *node.own_options)  # -G: no syslog
                takeover = thread.submit(node.ctl, "takeover", "--", *options)
                requests = 0
                while not takeover.done():
                    self.network.request()
                    requests += 1
                    time.sleep(TAKEOVER_PAUSE)
                takeover.result()
            old.wait()
            self.count(WEIGHTS)
            writes = self.daemon.status()["table"]["sent_steps"]
        return (
            f"of {method} from keepalived, with {writes} writes; {requests} new and all open connections work"
        )

    @contextlib.contextmanager
    def keepalived(self) -> Iterator[Daemon]:
        """Run keepalived. At the end stop it, and the daemon that has replaced it."""
        old = _Keepalived(self.node.host, self.node.home)
        old.program = self.subject.keepalived
        old.start()
        try:
            yield old
        finally:
            old.stop()
            # The takeover has started our daemon with keepalived's options, so it has this pid file.
            pid_file = self.node.home / "p.pid"
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                os.kill(int(pid_file.read_text()), signal.SIGTERM)
            eventually(lambda: not self.node.table(), within=SETTLE_TIMEOUT, what="an empty table")
            eventually(lambda: not pid_file.exists(), within=SETTLE_TIMEOUT, what="the end of the daemon")


class _Keepalived(Daemon):
    def command(self) -> list[str]:
        """Leave out the pid file of BFD, which versions with the FULLNAT patches do not know."""
        return [word for word in super().command() if not word.startswith("-b")]


def run(subject: Subject, say: Callable[[str], None]) -> bool:
    """Run the steps, report each, and return whether none failed. Raises KeepaliveError, OSError."""
    with tempfile.TemporaryDirectory(prefix="keepalive-accept.") as home:
        node = Node(subject, Path(home))
        with contextlib.closing(node.network):
            try:
                say(f"Testing {node}")
                steps = Acceptance(node).steps()
                has_passed = all(_run_step(name, step, node, say) for name, step in steps.items())
                delay = ", which can take two minutes on this kernel" if node.has_fullnat_patches else ""
                say(f"The test has {'passed' if has_passed else 'failed'}. Removing its network{delay}.")
                return has_passed
            finally:
                if node.daemon.child is not None:  # it has been started
                    node.daemon.stop()


def _run_step(name: str, step: Callable[[], str], node: Node, say: Callable[[str], None]) -> bool:
    try:
        say(f"passed    {name:<16}{step()}")
    except StepSkipped as reason:
        say(f"left out  {name:<16}{reason}")
    except (KeepaliveError, OSError) as error:
        say(f"FAILED    {name:<16}{error or type(error).__name__}")
        log = node.daemon.tail()
        if log and log not in str(error):  # a wait for the daemon quotes it
            say(f"The end of the log:\n{log}")
        return False
    return True
