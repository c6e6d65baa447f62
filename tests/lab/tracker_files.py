"""Generated files with trackers on instances and sync groups, run by keepalived and keepalive-py side by
side.

    cd tests; python -m lab.tracker_files [FILES [FIRST_SEED]]

A file has UNITS instances or groups that do not depend on each other, written as sloppily as real ones.
Scripts, files and a link fail in turn. After each step, both programs must advertise the same priorities.
"""

import random
import socket
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from isolation import isolate

from keepalive_py.lab.namespace import Namespace
from lab.daemons import Keepalived, KeepalivePy

UNITS = 20
# Whether the scripts pass, the number in the file, and the state of the link.
STEPS = [
    (True, 0, "up"),
    (False, 0, "up"),
    (True, 3, "up"),
    (True, 0, "down"),
    (False, -2, "down"),
    (True, 0, "up"),
]
UNTRACKED = """
vrrp_instance always {
interface eth0
virtual_router_id 100
advert_int 0.1
virtual_ipaddress {
192.0.2.100
}
}
"""
WINDOW = 1.0  # seconds; ten adverts
SETTLE_TIME, TIMEOUT = 2.5, 30.0


def unit(choose, number):
    """Return the text of an instance, or of a group of two. Their VRIDs are `number` and the next."""

    def sometimes(*texts, usual="", odds=3):
        return choose([*texts, *[usual] * (odds * len(texts))])

    def weight():
        tail = sometimes(";", "x", odds=4)
        return f"weight {choose([0, 1, 7, -20, 40])}{tail}{sometimes(' reverse')}"

    def tracks(script):
        """Group and members have different scripts: with the same one, keepalived 2.4.3 may never start
        them."""
        for kind, name in (("script", f"{script}{number}"), ("file", f"f{number}"), ("interface", "link0")):
            if choose([True, False]):
                line = f"{name} {sometimes('weight=5', 'weight', usual=choose(['', weight()]), odds=6)}"
                yield f"track_{kind} {{\n{line}\n{sometimes(f'{name} weight 3', odds=8)}\n}}\n"

    def instance(vrid):
        priority = choose([100, 100, 100, 10, 250, 255])
        head = f"vrrp_instance i{vrid} {{\ninterface eth0\nvirtual_router_id {vrid}\npriority {priority}\n"
        return f"{head}advert_int 0.1\nvirtual_ipaddress {{\n192.0.2.{vrid}\n}}\n{''.join(tracks('s'))}}}\n"

    command = 'script "/usr/bin/test -e HOME/good"'
    script = "".join(
        f"vrrp_script {name}{number} {{\n{command}\n{choose(['', weight()])}\n}}\n" for name in "st"
    )
    file = f"track_file f{number} {{\nfile HOME/number\n{choose(['', weight()])}\n}}\n"
    blocks = [instance(number)]
    if choose([True, False]):
        members = (
            f"group {{\ni{number}\ni{number + 1}\n}}\n{sometimes('sync_group_tracking_weight', odds=2)}\n"
        )
        group = f"vrrp_sync_group g{number} {{\n{members}{''.join(tracks('t'))}}}\n"
        blocks.insert(choose([0, 1]), group)
        blocks.append(instance(number + 1))
    return "".join(sometimes([*blocks, script, file], usual=[script, file, *blocks], odds=9))


class Node:
    def __init__(self, program, text, directory, stack):
        directory.mkdir()
        self.directory, self.space = directory, stack.enter_context(closing(Namespace(directory.name)))
        for name in ("eth", "link"):
            self.space.ip(f"link add {name}0 up type veth peer name {name}1", f"link set {name}1 up")
        self.space.ip("address add 10.0.0.1/24 dev eth0")
        self.tap = stack.enter_context(self.space.call(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM))
        self.space.call(self.tap.bind, ("eth1", 0x0800))
        self.tap.setsockopt(socket.SOL_SOCKET, 33, 1 << 22)  # SO_RCVBUFFORCE
        self.tap.setblocking(False)
        self.enter(*STEPS[0])
        self.daemon = program(self.space, directory, options=("-P",))
        self.daemon.config.write_text(text.replace("HOME", str(directory)))
        self.daemon.start()
        stack.callback(self.daemon.stop)

    def enter(self, is_good, number, link):
        good, new = self.directory / "good", self.directory / "new"
        good.touch() if is_good else good.unlink(missing_ok=True)
        new.write_text(f"{number}\n")
        new.rename(self.directory / "number")
        self.space.ip(f"link set link1 {link}")

    def take_priorities(self):
        """Return the last priority of each VRID that was advertised since the last call."""
        found = {}
        with suppress(BlockingIOError):
            while packet := self.tap.recv(2000):
                if packet[9] == 112:
                    found[packet[21]] = packet[22]
        return found


def settled(nodes):
    """Return what both advertise, as soon as that is equal for two windows, or else after TIMEOUT."""
    time.sleep(SETTLE_TIME)
    end, views, before = time.monotonic() + TIMEOUT, None, []
    while time.monotonic() < end and not (views == before and views[0] == views[1] and views[0]):
        time.sleep(WINDOW)
        before, views = views, [node.take_priorities() for node in nodes]
    return views


def differences(seed, directory):
    """Return a text for each unit that behaves differently in the first step with a difference."""
    choose = random.Random(seed).choice
    units = {number: unit(choose, number) for number in range(2, 2 * UNITS + 2, 2)}
    text = "global_defs {\nscript_user root\nvrrp_version 3\n}\n" + "".join(units.values()) + UNTRACKED
    with ExitStack() as stack:
        nodes = [Node(each, text, directory / each.__name__, stack) for each in (Keepalived, KeepalivePy)]
        for step in STEPS:
            for node in nodes:
                node.enter(*step)
            theirs, ours = settled(nodes)
            assert theirs, nodes[0].daemon.tail()
            if wrong := {vrid for vrid in {*theirs, *ours} if theirs.get(vrid) != ours.get(vrid)}:
                return [
                    f"seed {seed}, {step}, {vrid}: keepalived {theirs.get(vrid)}, ours {ours.get(vrid)}: "
                    + " | ".join(filter(None, units.get(vrid & ~1, UNTRACKED).splitlines()))
                    for vrid in sorted(wrong)
                ]
    return []


def main(files=100, first=0):
    failed = 0
    for seed in range(first, first + files):
        with tempfile.TemporaryDirectory() as directory:
            found = differences(seed, Path(directory))
        failed += bool(found)
        print("\n".join(found) or f"seed {seed}: equal", flush=True)
    print(f"{failed} of {files} files differ from keepalived {'.'.join(map(str, Keepalived.version()))}")
    return bool(failed)


if __name__ == "__main__":
    isolate()
    sys.exit(main(*map(int, sys.argv[1:])))
