"""Leads keepalived and keepalive-py through the steps of a file, and compares their facts after each."""

from __future__ import annotations

import os
import re
import shutil
import time
from pathlib import Path

from lab.generated_files.files import File
from lab.generated_files.node import Node
from lab.generated_files.values import BROKEN_SCRIPTS
from lab.reloads.network import enter_own_namespaces, mount, run

TICK = 0.25  # s
TIMEOUT = 10.0  # s for which a difference must last
TAKEOVER = 5.5  # s in which each backup of a generated file becomes master
SECOND_BURST = 1.4  # s
# The seconds in which a daemon notices a step, by its first word.
REACTIONS = {"start": 2.5, "script": 2.5, "servers": 6.0, "rival": 1.0}
NOTE = '#!/bin/sh\nhome=$1\nshift\necho "$*" >>"$home/notes"\n'
# What docs/differences.md lists: patterns for `STEP: FACT`, by who has the fact.
ONLY_KEEPALIVED = (
    r".*: route (fd06:\d::/64 via|10\.6\.\d\.0/24 (dev|proto 18 nexthop)) "  # not removed
    r"|stop: route (\S+ )?10\.9\.0\.0/"
    r"|stop: ipvs -A "
    r"|.*: protocol \d+ on eth\d from "  # the kernel's own frames from a VMAC
)
ONLY_HERE = r".*: own address |eth\d up: gratuitous "
BOTH = r"stop: sysctl "


def is_intended(step: str, key: str, in_theirs: bool, in_ours: bool) -> bool:
    pattern = BOTH if in_theirs and in_ours else ONLY_KEEPALIVED if in_theirs else ONLY_HERE
    return bool(re.match(pattern, f"{step}: {key}"))


def differences(file: File, keep: Path | None = None) -> list[str]:
    """Return those of the first step that has any.

    Call it in a process of its own, without threads."""
    os.setsid()  # the scheduler may share the processors among sessions first
    enter_own_namespaces()
    for directory in ("/run", "/var/lib"):
        mount("none", directory, "tmpfs", options="mode=755")
    Path("/run/bin").mkdir()
    Path("/run/bin/note").write_text(NOTE)
    Path("/run/bin/note").chmod(0o755)
    Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
    run(f"ip netns attach node {os.getpid()}")
    for name, (text, mode) in BROKEN_SCRIPTS.items():
        Path("/run/bin", name).write_text(text)
        Path("/run/bin", name).chmod(mode)
    nodes = Node("theirs", file.text), Node("ours", file.text)
    for step in file.steps:
        is_election = step.startswith("elect")
        for node in () if is_election else nodes:
            node.take(step)
        found = (
            _elect(nodes, file, int(step.split()[1])) if is_election else _lasting_differences(nodes, step)
        )
        if "Traceback" in (nodes[1].home / "log").read_text(errors="replace"):
            found.append("the log has a traceback")
        if found:
            for log in Path("/run").glob("*/log") if keep else ():
                keep.mkdir(parents=True, exist_ok=True)
                shutil.copy(log, keep / f"{log.parent.name}.log")
                (keep / "keepalived.conf").write_text(file.text)
            for node in nodes:  # a user-mode kernel panics if a process is killed while it forks
                node.take("stop")
            _settle(nodes, "stop", time.monotonic())
            return [f"{step}: {each}" for each in found]
    return []


def _elect(nodes: tuple[Node, Node], file: File, priority: int) -> list[str]:
    """Give each node a keepalived as its peer. Both pairs must end with the same roles."""
    hosts = [(node, node.start_peer(file.text, priority)) for node in nodes]
    end, before = time.monotonic() + 2 * TAKEOVER + TIMEOUT, None
    while True:
        _wait((*hosts[0], *hosts[1]), TAKEOVER)
        theirs, ours = (
            {name: [each.states.get(name) == "MASTER" for each in pair] for name in nodes[0].states}
            for pair in hosts
        )
        if not all(peer.is_running for _, peer in hosts):
            return ["the peer has ended"]
        if theirs == ours == before:
            return []
        if time.monotonic() > end:
            return [f"node and peer are master: keepalived {theirs}, here {ours}"] * (theirs != ours)
        before = ours


def _wait(nodes: tuple[Node, ...], seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(TICK)
        for node in nodes:
            node.attend()


def _is_busy(node: Node, step: str, began: float) -> bool:
    now = time.monotonic()
    if step == "stop":
        return node.is_running and now < began + 60
    if step == "start" and node.is_running and not node.states:
        return now < began + 60
    if (
        "BACKUP" in node.states.values()
        and step != "rival 254"
        and now < max(node.changed_at, began) + TAKEOVER
    ):
        return True
    return now < node.neighbour.announced_at + SECOND_BURST and now < began + 60


def _settle(nodes: tuple[Node, Node], step: str, began: float) -> None:
    while any(_is_busy(node, step, began) for node in nodes):
        _wait(nodes, TICK)


def _lasting_differences(nodes: tuple[Node, Node], step: str) -> list[str]:
    began = time.monotonic()
    _wait(nodes, REACTIONS.get(step.split()[0], 0.75))
    end = None
    while True:
        _settle(nodes, step, began)
        for node in nodes:
            node.ask()
        _wait(nodes, TICK if end is None else 2.0)
        theirs, ours = (node.facts() for node in nodes)
        if "Adding service" in (nodes[0].home / "log").read_text(errors="replace"):
            # A server that enters late gets its place of the file only here, so the order does not count.
            for facts in (theirs, ours):
                facts |= {key: sorted(facts[key]) for key in facts if key.startswith("hashed clients")}
        found = [
            f"{key}: keepalived {theirs.get(key)!r}, here {ours.get(key)!r}"
            for key in sorted({*theirs, *ours})
            if theirs.get(key) != ours.get(key) and not is_intended(step, key, key in theirs, key in ours)
        ]
        if step == "start" and not theirs["runs"]:
            return ["keepalived has ended"]
        end = end or time.monotonic() + TIMEOUT
        if not found or time.monotonic() > end:
            return found
