"""Give a VRRP pair with an application a random fault, and compare the doctors' verdicts with a real client.

    PYTHONPATH=tests python -m lab.generated_faults CASES --pairs [--first SEED] [--jobs N]

If the client fails, or both nodes have the address, some doctor must not exit 0. No doctor may name a cause
that the case does not have, and with a served client and one master none may be critical.
"""

from __future__ import annotations

import contextlib
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import LabError, eventually
from lab.daemons import PreloadedKeepalivePy
from lab.site import doctor
from lab.visitors import request, visiting
from lab.vrrp_pair import ADDRESS, Node, Pair

LIMIT = 60.0  # s
SETTLE_TIME = 7.0  # s in which a pair has elected its master, and a node in FAULT has missed the adverts
# These say what is wrong without a cause, so they are right wherever the pair shows it.
SYMPTOMS = {0: {"vrrp_no_master"}, 1: set(), 2: {"vrrp_second_master", "second_owner"}}  # by masters


class Result(NamedTuple):
    seed: int
    clients_fail: bool
    agrees: bool
    is_named: bool
    text: str
    is_exempt: bool = False


@dataclass
class Side:
    """The settings and the surroundings of one node."""

    priority: int
    interface: str = "eth0"
    number: int = 7
    password: str = "secret"
    source: str = ""
    peer: str = ""
    more: str = ""
    tracker: str | None = None  # the lines of its vrrp_script
    serves: bool = True
    commands: list[str] = field(default_factory=list)

    def text(self) -> str:
        lines = [
            f"interface {self.interface}",
            f"virtual_router_id {self.number}",
            f"priority {self.priority}",
        ]
        lines += [self.more]
        lines += [f"authentication {{;auth_type PASS;auth_pass {self.password};}}"] if self.password else []
        lines += [f"unicast_src_ip {self.source}"] if self.source else []
        lines += [f"unicast_peer {{;{self.peer};}}"] if self.peer else []
        lines += [f"virtual_ipaddress {{;{ADDRESS}/24 dev eth0;}}"]
        script = ""
        if self.tracker is not None:
            script = f"vrrp_script app {{;timeout 5;{self.tracker};TCP_CHECK {{;connect_port 80;}};}};"
            lines += ["track_script {;app;}"]
        return f"{script}vrrp_instance V {{;{';'.join(lines)};}};".replace(";", "\n")


def drop(hook: str, match: str) -> str:
    return f"nft 'table inet own {{ chain {hook} {{ type filter hook {hook} priority 0; {match} drop; }}; }}'"


def some(random: Random, sides: list[Side]) -> list[Side]:
    return random.choice((sides[:1], sides[1:], sides))


def unicast(sides: list[Side], network: int = 0) -> None:
    for side, own in zip(sides, (1, 2), strict=True):
        side.source, side.peer = f"10.0.{network}.{own}", f"10.0.{network}.{3 - own}"


# Each fault changes the sides, and returns the kinds of problems that are true of it.


def nothing(random, sides):
    return set()


def strict_mode(random, sides):
    accepts = random.random() < 0.5
    for side in sides:
        side.source = side.peer = side.password = ""  # strict mode has neither unicast nor passwords
        side.more = "version 3;strict_mode on" + ";accept" * accepts
    return set() if accepts else {"vrrp_no_accept"}


def dead_application(random, sides):
    for side in some(random, sides):
        side.serves = False
    return {"vrrp_no_listener", "vrrp_fault", "vrrp_tracker_failed"}


def filtered_adverts(random, sides):
    hook = random.choice(("input", "input", "output"))
    for side in some(random, sides):
        side.commands.append(drop(hook, "meta l4proto 112"))
    return {"vrrp_adverts_filtered" if hook == "input" else "vrrp_advert_not_sent"}


def filtered_port(random, sides):
    for side in some(random, sides):
        if random.random() < 0.5:
            side.commands.append(drop("input", "iifname eth0 tcp dport 80"))
        else:
            side.more = "no_accept"
    return {"vrrp_no_accept" if side.more else "no_answer" for side in sides if side.more or side.commands}


def wrong_peer(random, sides):
    unicast(sides)
    for side in some(random, sides):
        side.peer = random.choice((ADDRESS, "10.0.0.77", "10.0.0.9"))  # the last is the client
    return {"vrrp_wrong_peer", "vrrp_peer_silent"}


def wrong_password(random, sides):
    random.choice(sides).password = "other"
    return {"vrrp_advert_refused"}


def wrong_interface(random, sides):
    if random.random() < 0.5:
        unicast(sides, 1)
    else:
        for side in sides:
            side.source = side.peer = ""
        random.choice(sides).interface = "eth1"
    return {"vrrp_wrong_interface"}


def other_settings(random, sides):
    if random.random() < 0.5:
        random.choice(sides).number = 8
    else:
        unicast(sides)
        side = random.choice(sides)
        side.source = side.peer = ""
    return {"vrrp_settings_differ", "vrrp_advert_refused"}


FAULTS = (
    dead_application, filtered_adverts, wrong_peer, wrong_password, wrong_interface, dead_application,
    other_settings, filtered_port, nothing, strict_mode,
)  # fmt: skip


def serve(node: Node, stack: contextlib.ExitStack) -> None:
    server = stack.enter_context(node.space.call(socket.create_server, ("", 80), backlog=1000))

    def answer() -> None:
        with contextlib.suppress(OSError):
            while True:
                with server.accept()[0] as client, contextlib.suppress(OSError):
                    client.sendall(client.recv(10))

    threading.Thread(target=answer, daemon=True).start()
    stack.callback(server.shutdown, socket.SHUT_RDWR)


def build(pair: Pair, sides: list[Side], stack: contextlib.ExitStack) -> Namespace:
    """Start the nodes, which also share a second network. Return the client."""
    client = stack.enter_context(contextlib.closing(Namespace("client")))
    link(client, "eth0", pair.switch, "client")
    client.ip("address add 10.0.0.9/24 dev eth0")
    pair.switch.ip("link set client master switch")
    link(pair.a.space, "eth1", pair.b.space, "eth1")
    for node, side in zip((pair.a, pair.b), sides, strict=True):
        node.space.ip(f"address add {node.address.replace('.0.0.', '.0.1.')}/24 dev eth1")
        node.space.sysctl("net.ipv4.ip_forward", 0)
        for command in side.commands:
            node.space.output(["sh", "-ec", command])
        if side.serves:
            serve(node, stack)
        node.configure(side.text())
        node.daemon.start_and_wait()
    return client


def wait_settled(nodes: tuple[Node, Node]) -> None:
    """Wait until both nodes have a state, and none has changed for a while."""
    changes: list[tuple[float, object]] = [(time.monotonic(), None)]

    def is_settled() -> bool:
        if (lines := [node.states() for node in nodes]) != changes[-1][1]:
            changes.append((time.monotonic(), lines))
        return all(lines) and time.monotonic() - changes[-1][0] > SETTLE_TIME

    eventually(is_settled, within=LIMIT, what="a steady pair", every=0.1)


def run_case(seed: int) -> Result:
    return run_fault(FAULTS[seed % len(FAULTS)], seed)


def run_fault(fault: Callable[[Random, list[Side]], set[str]], seed: int) -> Result:
    """The seed chooses the tracker, unicast or multicast, and the nodes that have the fault."""
    random, sides = Random(seed), [Side(101), Side(100)]
    random.shuffle(sides)
    tracker = random.choice((None, "", "weight -2", "weight 20"))
    for side in sides:
        side.tracker = tracker
    if random.random() < 0.5:
        unicast(sides)
    causes = fault(random, sides)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        start = PreloadedKeepalivePy
        pair = stack.enter_context(contextlib.closing(Pair(Path(directory), start, start)))
        client, nodes = build(pair, sides, stack), (pair.a, pair.b)
        wait_settled(nodes)
        with visiting(partial(request, client, ADDRESS)) as served:
            results = [
                doctor(node.space, "--control", str(node.daemon.control), "--wait", "3") for node in nodes
            ]
        masters = sum(f"{ADDRESS}/24 eth0" in node.addresses() for node in nodes)
        if tracebacks := [line for node in nodes for line in node.daemon.lines() if "Traceback" in line]:
            raise LabError(f"seed {seed}: {tracebacks[0]}")
    named = {
        problem["kind"]
        for result in results
        for problems in (
            result["daemon_problems"],
            *(step["problems"] for step in result["instances"][0]["steps"]),
        )
        for problem in problems
    }
    states, is_broken = [each["state"] for each in results], not all(served) or masters != 1
    is_noticed = set(states) != {"ok"} if is_broken else "critical" not in states
    true = causes | SYMPTOMS[masters]
    agrees = is_noticed and named <= true and (bool(causes) or states == ["ok", "ok"])
    text = f"seed {seed}, {fault.__name__}: {sides}\n    {sum(served)} of {len(served)} served"
    text += f", {masters} masters; {named}"
    text += "".join(f"\n    {each['state']}: {each['summary']}" for each in results)
    return Result(seed, is_broken, agrees, agrees and (not is_broken or bool(named & causes)), text)


def run_cases(seeds: range) -> list[Result]:
    return list(map(run_case, seeds))
