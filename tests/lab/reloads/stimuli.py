"""Things that happen to a settled host, for keywords that have no effect at rest.

`Case.stimulus` has the name of a method and its arguments. All stimuli of a configuration run at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import ssl
import struct
import time
from collections.abc import Callable
from itertools import groupby, pairwise
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

from lab.reloads.host_state import IPVS, Facts, Seconds, file_facts
from lab.reloads.network import LAB, LOG, NOTES, inside, run
from lab.reloads.wire import VRRP, bursts

if TYPE_CHECKING:
    from lab.reloads.host import Host

FAILING_PROBES, PROBES = "{ 0, 1, 4, 5 }", 9
LIMIT = 25.0  # s


async def until(condition: Callable[[], object], limit: float = LIMIT) -> bool:
    end = time.monotonic() + limit
    while not (result := condition()) and time.monotonic() < end:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    return bool(result)


class Stimuli:
    def __init__(self, host: Host) -> None:
        self.host, self.wire, self.facts = host, host.wire, {}
        self.began, self._log_start, self._notes_start = time.time(), LOG.stat().st_size, NOTES.stat().st_size
        self._afterwards: list[Callable[[], None]] = []

    async def run(self, stimuli: tuple[str, ...], patience: float) -> Facts:
        calls = [each.split() for stimulus in stimuli for each in stimulus.split(",")]
        calls = [list(each) for each in dict.fromkeys(map(tuple, calls))]
        if failing := [words[1] for words in calls if words[0] == "fail"]:
            rule = f"numgen inc mod 1000000 {FAILING_PROBES} goto refuse"
            rules = "".join(f"add rule ip failures probes ip daddr {each} {rule}\n" for each in failing)
            with inside("back"):
                run("nft -f -", f"flush chain ip failures probes\n{rules}")
        await asyncio.gather(*(getattr(self, name)(*arguments) for name, *arguments in calls))
        await self.host.wait_quiet(max(1.5, patience - 1))
        for describe in self._afterwards:
            describe()
        return self.facts | self.messages()

    def messages(self) -> Facts:
        """Return the calls of scripts, the lines of FIFOs, mails, webhooks and traps since the beginning."""
        facts: Facts = {f"note {line}": "" for line in NOTES.read_text()[self._notes_start :].splitlines()}
        for at, server, text in self.host.servers.requests:
            if at < self.began:
                continue
            if subject := re.search(r"Subject: (.*)\r", text):
                facts[f"mail {subject[1]}"] = server, text
            elif text.startswith("POST /hook"):
                head, _, body = text.partition("\r\n\r\n")
                for kind in re.findall(r'"kind": ?"(server_\w+)"', body):
                    facts[f"webhook {server} {kind}"] = head
            elif text == "trap":
                facts["trap"] = ""
        return facts

    def _losses(self, pattern: str) -> int:
        seen = self.host.watcher.since(self.began)
        return sum(not each.value and bool(re.match(pattern, each.key)) for each in seen)

    def _log(self) -> str:
        return LOG.read_bytes()[self._log_start :].decode()

    # ------------------------------------------------------------ checks

    async def fail(self, server: str) -> None:
        """Refuse two probes, answer two, and refuse two more."""
        number = server.rpartition(".")[2]
        if self.wire.since(self.began - 3, f"probe {server}"):
            await until(lambda: len(self.wire.since(self.began, f"probe {server}")) >= PROBES)

        def describe() -> None:
            times = [each.at for each in self.wire.since(self.began, f"probe {server}")]
            # The first probe may fail before the next advert, so that one is no start.
            adverts = self.wire.since(self.began - 0.5, f"advert vrid {number}")
            priorities = (each.fields["priority"] for each in adverts)
            weights = {
                each.value for each in self.host.watcher.since(self.began) if f"to {server} " in each.key
            }
            self.facts |= {
                f"departures of {server}": self._losses(rf"server .* to {server} "),
                f"withdrawals for {server}": self._losses(rf"address 10\.4\.0\.{number}/32 kavip"),
                f"priorities for {server}": [each for each, _ in groupby(priorities)],
                f"log lines about {server}": len(re.findall(rf"{server}\b", self._log())),
                f"starts slowly {server}": len(weights - {None, 0}) > 1,
            }  # fmt: skip
            if len(times) >= PROBES:  # two of the gaps are those before a retry
                gaps = sorted(after - before for before, after in pairwise(times[:PROBES]))
                self.facts[f"retry of {server}"] = Seconds(gaps[-2])

        self._afterwards.append(describe)

    # ------------------------------------------------------------ VRRP

    def _send_advert(self, vrid: int, priority: int, source: str = "172.16.0.2", *, alias: int = 0) -> float:
        """Send the node's last advert back, with another priority and without an HMAC. Return the time."""
        sent = self.wire.since(self.began - 3, f"advert vrid {vrid}")[-1].fields
        target = sent["to"] if sent["to"].startswith("224.") else sent["source"]
        advert = bytearray.fromhex(sent["content"])
        advert[1], advert[2], advert[6:8] = alias or vrid, priority, bytes(2)
        pseudo = socket.inet_aton(source) + socket.inet_aton(target) + struct.pack(">HH", VRRP, len(advert))
        counted = pseudo * (sent["version"] == 3) + advert
        advert[6:8] = (-int.from_bytes(counted) % 0xFFFF).to_bytes(2)
        with inside("front"), socket.socket(socket.AF_INET, socket.SOCK_RAW, VRRP) as peer:
            peer.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
            peer.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 255)
            peer.bind((source, 0))
            now = time.time()
            peer.sendto(advert, (target, 0))
        return now

    def _describe_gratuitous(self, vrid: str, start: float) -> None:
        for address in (f"10.3.0.{vrid}", f"fd03::{vrid}"):
            sent = self.wire.since(start, f"gratuitous {address}")
            if found := [each for each in bursts(sent) if each[0] < start + 3.5]:
                gaps = [after - before for before, after in pairwise(found[0])]
                self.facts[f"burst size {address}"] = len(found[0])
                self.facts[f"burst spacing {address}"] = Seconds(median(gaps or [0]))
                if len(found) > 1:
                    self.facts[f"burst delay {address}"] = Seconds(found[1][0] - found[0][0])

    async def lower(self, vrid: str) -> None:
        """Send a master one advert with a lower priority."""
        start = self._send_advert(int(vrid), 1)
        await asyncio.sleep(2)
        self._afterwards.append(lambda: self._describe_gratuitous(vrid, start))

    async def insist(self, vrid: str) -> None:
        """Send a master many adverts with a lower priority."""
        times = [self._send_advert(int(vrid), 1) for _ in range(10)]
        await asyncio.sleep(1)
        answers = [
            each for each in self.wire.since(times[0], f"advert vrid {vrid}") if each.at < times[-1] + 0.2
        ]
        self.facts[f"answers to lower adverts vrid {vrid}"] = len(answers) >= 10

    async def higher(self, vrid: str, source: str = "172.16.0.2", linger: str = "0") -> None:
        """Take over with one advert, and then send `linger` adverts with a lower priority."""
        start = self._send_advert(int(vrid), 255, source)
        for _ in range(int(linger)):
            await asyncio.sleep(0.1)
            last = self._send_advert(int(vrid), 1, source)
        await until(lambda: self.wire.since(start + 0.1, f"advert vrid {vrid}"))
        await asyncio.sleep(1.5)

        def describe() -> None:
            times = [each.at - start for each in self.wire.since(start, f"advert vrid {vrid}")]
            self.facts[f"yields vrid {vrid}"] = losses = self._losses(rf"address 10\.3\.[01]\.{vrid}/")
            back = next(each for each in times if each > 0.1)
            if losses and int(linger):
                self.facts[f"preempts vrid {vrid}"] = start + back < last
            elif losses:
                self.facts[f"returns after vrid {vrid}"] = Seconds(back)
                self._describe_gratuitous(vrid, start)
            if losses and source == "172.16.0.4":
                self.facts[f"answers to a higher advert vrid {vrid}"] = times[0] < 0.1

        self._afterwards.append(describe)

    async def stranger(self, vrid: str) -> None:
        """Send an advert of a virtual router that the node has not heard of."""
        self._send_advert(int(vrid), 1, alias=250 + self.host.steps)
        self._afterwards.append(lambda: self.facts.update({"logs strangers": "Unknown VRID" in self._log()}))

    async def unplug(self, vrid: str = "") -> None:
        """Take the carrier of eth4 away for a second and a half."""
        if vrid:
            key = f"losses by a link vrid {vrid}"
            self._afterwards.append(
                lambda: self.facts.update({key: self._losses(rf"address 10\.3\.0\.{vrid}/")})
            )
            return
        for state in ("down", "up"):
            await asyncio.to_thread(run, f"ip -n front link set far4 {state}")
            await asyncio.sleep(1.5)

    async def steal(self, address: str, vrid: str) -> None:
        """Remove a static address, if it is there."""
        with contextlib.suppress(RuntimeError):
            await asyncio.to_thread(run, f"ip address delete {address}/32 dev eth0")
        key, own = f"losses by {address}", rf"address 10\.3\.0\.{vrid}/"
        self._afterwards.append(lambda: self.facts.update({key: self._losses(own)}))

    # ------------------------------------------------------------ the daemon

    async def dump(self) -> None:
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGRTMIN + 2):
            os.kill(self.host.pid, number)

        def written() -> Facts:
            return {key: value for key, value in file_facts(self.began).items() if "/run/out/" in key}

        await until(lambda: any(key.endswith("json") and "_check" not in key for key in written()))

        def describe() -> None:
            for key, value in written().items():
                if (path := Path(key.split()[1])).is_file():
                    self.facts[f"dump {path}"] = value, path.read_text()[:1]

        self._afterwards.append(describe)

    async def tamper(self) -> None:
        """Remove the table of the nftables dataplane."""
        await asyncio.to_thread(run, "nft delete table inet keepalive_py_services")
        repairs = await until(lambda: any(each.value for each in self.host.watcher.since(self.began)), 4)
        self.facts["repairs the table"] = repairs

    async def intrude(self) -> None:
        """Add a service to the table of IPVS."""
        await asyncio.to_thread(run, "ipvsadm -A -t 10.1.9.9:80")
        self.facts["leaves a foreign service"] = not await until(
            lambda: "0A010909" not in IPVS.read_text(), 8
        )
        with contextlib.suppress(RuntimeError):
            await asyncio.to_thread(run, "ipvsadm -D -t 10.1.9.9:80")

    async def schedule(self) -> None:
        """Ask for a reload in two files. The daemon removes the one that it obeys."""
        files = [LAB / "time1", LAB / "time2"]
        for file in files:
            file.write_text(time.strftime("%Y-%m-%d %H:%M:%SZ\n", time.gmtime(time.time() + 2)))
        await until(lambda: "Reload complete" in self._log(), 8)
        for file in files:
            self.facts[f"reloads by {file.name}"] = not file.exists()
            file.unlink(missing_ok=True)

    async def etcd(self, server: str) -> None:
        """Wait for the next attempt to reach an etcd that never works."""

        def requests() -> list[str]:
            return [text for at, to, text in self.host.servers.requests if at > self.began and to == server]

        await until(requests)
        self.facts[f"asks etcd at {server}"] = [
            re.findall(r"Host: \S+|\"password.*", each) for each in requests()[:1]
        ]

    async def api(self) -> None:
        """Ask the API on TCP with each token."""

        def ask(port: int, token: str) -> tuple[str, bool]:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            with context.wrap_socket(socket.create_connection(("127.0.0.1", port), LIMIT)) as connection:
                head = f"GET /v1/status HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token * 32}"
                connection.sendall(f"{head}\r\n\r\n".encode())
                return connection.getpeercert(True)[-8:].hex(), connection.recv(12).endswith(b"200")

        for port in (8001, 8002, 8003):
            for token in "12":
                with contextlib.suppress(OSError):
                    certificate, is_accepted = await asyncio.to_thread(ask, port, token)
                    self.facts |= {"api certificate": certificate, f"api token {token}": is_accepted}

    async def bus(self) -> None:
        """List the names on the system bus, and the objects of the daemon."""
        send = "dbus-send --system --print-reply --dest="
        listed = await asyncio.to_thread(run, f"{send}org.freedesktop.DBus / org.freedesktop.DBus.ListNames")
        for name in re.findall(r'"(org\.(?!freedesktop).*)"', listed):
            ask = (
                f"{send}{name} /org/keepalived/Vrrp1/Instance org.freedesktop.DBus.Introspectable.Introspect"
            )
            self.facts[f"bus name {name}"] = ""
            self.facts["bus objects"] = sorted(
                re.findall(r'<node name="(\w+)"', await asyncio.to_thread(run, ask))
            )

    async def keys(self) -> None:
        """List the nodes in etcd."""
        listed = await asyncio.to_thread(run, "etcdctl get --prefix / -w fields")
        for key in map(json.loads, re.findall(r'"Key" : (.*)', listed)):
            if "/nodes/" in key:
                self.facts[f"etcd {key}"] = ""
