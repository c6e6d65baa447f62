"""One daemon in a network namespace of its own, with what it tracks."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import time
from collections import defaultdict
from pathlib import Path

from keepalive_py.kernel import namespaces
from lab.daemons import Keepalived
from lab.generated_files.frames import MAC, OWN_MACS, Neighbour
from lab.preload import run_daemon
from lab.reloads.host_state import Facts, fact_of, ipvs_facts
from lab.reloads.network import inside, run

LINKS = range(3)
SYSCTLS = ("arp_ignore", "arp_filter", "accept_local", "promote_secondaries", "rp_filter")
FAULT = 3  # in the dump
DUMP = signal.SIGRTMIN + 2
# Of keepalived.json. The kernel shows the lists, and the notify calls show the scripts.
DUMPED = re.compile(
    r"state|.*_priority(?<!master_priority)|garp_.*|.*_advert|adver_int|nopreempt|preempt_delay|version"
    r"|strict_mode|dont_track_primary|promote_secondaries|auth_type|smtp_alert"
)
# If two trackers change together, a state is reported before or after the other's weight. The dump has it.
PASSING_PRIORITY = re.compile(r"(?<=BACKUP) \d+|(?<=FAULT) \d+")


def mirrored(text: str) -> str:
    """Exchange the addresses of a node and of its peer."""
    other = {"1": "2", "2": "1", "11": "12"}
    return re.sub(r"(172\.16\.0\.|fd00::|fe80::)(11|1|2)(?![\d:])", lambda own: own[1] + other[own[2]], text)


class Node:
    """The other ends of its links are in the namespace `node`, which is that of the caller."""

    def __init__(self, name: str, text: str, *, is_peer: bool = False) -> None:
        self.name, self.home, self.pid = name, Path("/run", name), 0
        self.has_lvs = "virtual_server" in text
        self.home.mkdir()
        (self.home / "conf").write_text(text.replace("HOME", str(self.home)))
        for file in ("good", "group", "notes"):
            (self.home / file).touch()
        self._write_number("0")
        os.mkfifo(self.home / "fifo", 0o600)
        self._fifo = os.open(self.home / "fifo", os.O_RDWR | os.O_NONBLOCK)
        self._notes = os.open(self.home / "notes", os.O_RDONLY)
        self._told: defaultdict[str, list[str]] = defaultdict(list)  # in this step
        self.states: dict[str, str] = {}
        self._told_at = 0.0
        self._servers: dict[int, socket.socket] = {}
        self._rival = 0
        self._is_starting, self._has_init_fail = True, "init_fail" in text
        self._build_network(is_peer)
        self.neighbour = Neighbour([f"{name}{link}" for link in LINKS])

    def _build_network(self, is_peer: bool) -> None:
        outside = [f"netns add {self.name}"]
        own = ["link set lo up", "route add local fd02::/64 dev lo"]
        for link in LINKS:
            mac, end = (OWN_MACS + bytes((link,))).hex(":"), f"{self.name}{link}"
            mac = MAC.hex(":") if is_peer else mac
            outside += [f"link add {end} up type veth peer name eth{link} address {mac} netns {self.name}"]
            own += [f"link set eth{link} addrgenmode none", f"link set eth{link} up"]
            own += [
                f"address add 172.16.{link}.1/24 dev eth{link}",
                f"address add fe80::1/64 dev eth{link} nodad",
            ]
        own += ["address add 172.16.0.11/24 dev eth0", "address add fd00::1/64 dev eth0 nodad"]
        for peer in ("172.16.0.2", "172.16.0.3", "fd00::2", "fd00::3"):
            own += [f"neighbour add {peer} lladdr {MAC.hex(':')} dev eth0"]
        own += [f"neighbour add 172.16.1.2 lladdr {MAC.hex(':')} dev eth1"]
        if is_peer:
            own = [mirrored(line) for line in own if not line.startswith("neighbour")]
        run("ip -batch -", "\n".join(outside) + "\n")
        with inside(self.name):
            run("ip -batch -", "\n".join(own) + "\n")
        if self.has_lvs:
            self._listen(80)
            self._listen(81)

    def start_peer(self, text: str, priority: int) -> Node:
        """Start keepalived on a second host at eth0, with the same file but for addresses and priority."""
        text = re.sub(r"(?m)^priority.*", f"priority {priority}", text)
        peer = Node(f"{self.name}-peer", mirrored(text), is_peer=True)
        bridge = f"{self.name}-switch"
        ports = "".join(f"link set {each.name}0 master {bridge}\n" for each in (self, peer))
        run("ip -batch -", f"link add {bridge} up type bridge mcast_snooping 0\n{ports}")
        peer.take("start")
        return peer

    # ------------------------------------------------------------ steps

    def take(self, step: str) -> None:
        self._told.clear()
        self._is_starting = step == "start"
        self.neighbour.begin_step()
        match step.split():
            case ["start"]:
                self._start()
            case ["stop"]:
                os.kill(self.pid, signal.SIGTERM)
            case ["script", "fails", *group]:
                (self.home / ("group" if group else "good")).unlink()
            case ["script", "passes", *group]:
                (self.home / ("group" if group else "good")).touch()
            case ["file", number]:
                self._write_number(number)
            case ["servers", "refuse"]:
                self._servers.pop(80).close()
            case ["servers", "accept"]:
                self._listen(80)
            case ["rival", priority]:  # only a high one stays
                self._rival = int(priority) if int(priority) > 1 else 0
                self.neighbour.advertise(int(priority), only_one=priority == "1")
            case [link, state]:
                run(f"ip link set {self.name}{link[-1]} {state}")

    def _start(self) -> None:
        options = ["-n", "-l", "-D", "-G", "-f", f"{self.home}/conf", *([] if self.has_lvs else ["-P"])]
        options += [f"-{letter}{self.home}/{letter}.pid" for letter in "pcr"]
        log = os.open(self.home / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.environ["TMPDIR"] = str(self.home)
        if self.name != "ours":
            with inside(self.name):
                command = [Keepalived.program, *options]
                self._child = subprocess.Popen(command, stdout=log, stderr=log, process_group=0)
            self.pid = self._child.pid
        elif pid := os.fork():
            self.pid = pid
        else:
            os.dup2(log, 2)
            os.closerange(3, 1024)  # the servers of both nodes are among them
            network = os.open(namespaces.path_of(self.name), os.O_RDONLY)
            run_daemon(["keepalive-py", *options], network, 2, os.open(os.devnull, os.O_WRONLY))

    def _write_number(self, number: str) -> None:
        (self.home / "new").write_text(f"{number}\n")
        (self.home / "new").rename(self.home / "number")

    def _listen(self, port: int) -> None:
        with inside(self.name):
            server = socket.create_server(
                ("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=4096
            )
        self._servers[port] = server

    # ------------------------------------------------------------ facts

    @property
    def is_running(self) -> bool:
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None

    @property
    def changed_at(self) -> float:
        return max(self._told_at, self.neighbour.changed_at)

    def attend(self) -> None:
        """Call it several times a second."""
        self.neighbour.read()
        if self._rival:
            self.neighbour.advertise(self._rival)
        for line in self._lines(self._fifo):
            kind, name, state, *priority = line.split()
            if state.endswith("_PRIORITY"):
                if not self._is_starting:
                    self._told[f"FIFO priority {name}"] = priority
            else:
                self._note(f"FIFO {kind} {name}", " ".join((state, *priority)))
                if kind == "INSTANCE" and state.isalpha():
                    self.states[name] = state
        for line in self._lines(self._notes):
            script, _, arguments = line.partition(" ")
            self._note(f"script {script}", arguments)

    def _note(self, key: str, line: str) -> None:
        state = re.search("BACKUP|FAULT|$", f"{key} {line}".upper())[0]
        if state and self._is_starting and self._has_init_fail:
            return  # keepalived reports nothing before the first result
        if state == "BACKUP" and self.name == "theirs" and line in self._told[key][-1:]:
            return  # it may report that twice
        self._told[key].append(line)
        if key.startswith("script"):
            self._told[key].sort()  # keepalived runs them in parallel

    def _lines(self, descriptor: int) -> list[str]:
        with contextlib.suppress(BlockingIOError):
            if data := os.read(descriptor, 1 << 16):
                self._told_at = time.monotonic()
                return PASSING_PRIORITY.sub("", data.decode().replace("\0", "")).splitlines()
        return []

    def ask(self) -> None:
        """Ask for the answers and the dump that `facts` has."""
        self.neighbour.ask()
        if self.is_running and self.states:
            (self.home / "keepalived.json").unlink(missing_ok=True)
            os.kill(self.pid, DUMP)

    def facts(self) -> Facts:
        facts: Facts = {"runs": self.is_running, **self._told, **self.neighbour.facts()}
        with inside(self.name):
            facts |= _kernel_facts()
            if self.has_lvs:
                facts.update(ipvs_facts())
        with contextlib.suppress(FileNotFoundError, ValueError):  # the next look finds it
            for each in json.loads((self.home / "keepalived.json").read_text()) if self.is_running else ():
                data = each["data"]
                if data["state"] == FAULT:
                    del data["effective_priority"]  # keepalived keeps the weight of a file that is a fault
                facts |= {f"dump {data['iname']} {key}": data[key] for key in filter(DUMPED.fullmatch, data)}
        return facts


def _kernel_facts() -> Facts:
    facts: Facts = {}
    for line in run("ip -o -N -batch -", "link\naddress\nroute show table all\nrule\n").splitlines():
        if link := re.match(r"\d+: (\S+?)(@\S+)?: <(\S+)>.* group (\w+).*link/\S+ (\S+)", line):
            facts[f"link {link[1]}"] = link.group(3, 4, 5)
            for name in SYSCTLS:
                with (
                    contextlib.suppress(FileNotFoundError),
                    open(f"/proc/sys/net/ipv4/conf/{link[1]}/{name}") as file,
                ):
                    facts[f"sysctl {link[1]} {name}"] = file.read(20).strip()
        elif re.match(r"\d+: \S+ +inet", line):
            facts.update([fact_of("address", line)])
        elif " proto 2 " not in line:
            facts.update([fact_of("rule" if re.match(r"\d+:\t", line) else "route", line)])
    return facts
