"""Name servers for tests of `dns_pool`: one that a test scripts, and real programs in a namespace."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import urllib.request
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import dns.flags
import dns.message
import dns.rcode
import dns.rrset

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from lab.etcd import SETTINGS as GO_SETTINGS

NAME = "shop.service.consul"
DNS_PORT = 8600
CONSUL_API = "http://127.0.0.1:8500/v1"


class ScriptedNameServer:
    """Answers by TCP from lines of a zone file, in a new order each time, or fails as `failure` says."""

    def __init__(self) -> None:
        self.port = 0
        self.zone: list[str] = []
        self.failure = ""  # a cause as the status names it
        self.silent_names: set[str] = set()
        self.has_additionals = True
        self.max_records: int | None = None  # in an answer
        self.queries_per_connection = 100
        self.change_reply: Callable[[bytes], bytes] = bytes
        self.questions: list[str] = []
        self._random = random.Random(0)
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(self, port: int = 0) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        self._server.close()
        for writer in self._writers:
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with contextlib.suppress(EOFError, ConnectionError), contextlib.closing(writer):
            for _ in range(self.queries_per_connection):
                length = int.from_bytes(await reader.readexactly(2))
                query = dns.message.from_wire(await reader.readexactly(length))
                name = query.question[0].name.to_text(omit_final_dot=True)
                self.questions.append(name)
                if self.failure == "timeout" or name in self.silent_names:
                    await reader.read()
                    break
                reply = self.change_reply(self._reply_to(query).to_wire(max_size=65535))
                writer.write(len(reply).to_bytes(2) + reply)
        self._writers.discard(writer)

    def _reply_to(self, query: dns.message.Message) -> dns.message.Message:
        reply = dns.message.make_response(query)
        if self.failure in ("SERVFAIL", "NXDOMAIN", "REFUSED"):
            reply.set_rcode(dns.rcode.from_text(self.failure))
            return reply
        if self.failure == "empty":
            return reply
        question = query.question[0]
        name = question.name.to_text()
        for alias in self._find(name, "CNAME"):
            reply.answer.append(alias)
            name = alias[0].target.to_text()
        records = self._find(name, question.rdtype.name)[: self.max_records]
        if self.failure == "truncated":
            reply.flags |= dns.flags.TC
            records = records[:1]
        reply.answer += records
        if not any(line.split()[0] == name for line in self.zone):
            reply.set_rcode(dns.rcode.NXDOMAIN)
        if question.rdtype.name == "SRV" and self.has_additionals:
            for target in dict.fromkeys(record[0].target.to_text() for record in records):
                reply.additional += self._find(target, "A") + self._find(target, "AAAA")
        return reply

    def _find(self, name: str, kind: str) -> list[dns.rrset.RRset]:
        records = []
        for line in self.zone:
            owner, ttl, line_kind, data = line.split(maxsplit=3)
            if owner == name and line_kind == kind:
                records.append(dns.rrset.from_text(owner, int(ttl), "IN", kind, data))
        self._random.shuffle(records)
        return records


class NameServerProgram:
    """A real name server on the loopback of a namespace, which lists addresses under names."""

    def __init__(self, host: Namespace, directory: Path, program: str) -> None:
        self.host = host
        self.directory = directory
        self.hosts_file = directory / "hosts"
        self.hosts_file.write_text("")
        with open(directory / "name-server.log", "ab") as log:
            command = [program, *self.arguments()]
            self.process = host.call(
                subprocess.Popen, command, stdout=log, stderr=log, env=os.environ | GO_SETTINGS
            )
        eventually(self.is_ready, within=60, what=f"the start of {program}")

    def arguments(self) -> list[str]:
        raise NotImplementedError

    def is_ready(self) -> bool:
        with contextlib.suppress(OSError), self.host.call(socket.create_connection, ("127.0.0.1", DNS_PORT)):
            return True
        return False

    def publish(self, addresses: Collection[str], port: int) -> None:
        """List exactly these addresses under NAME."""
        self.publish_names({NAME: addresses}, port)

    def publish_names(self, records: Mapping[str, Collection[str]], port: int) -> None:
        self.write_hosts(
            [f"{address} {name}" for name, addresses in records.items() for address in addresses]
        )

    def write_hosts(self, lines: Collection[str]) -> None:
        draft = self.hosts_file.with_suffix(".new")
        draft.write_text("".join(f"{line}\n" for line in lines))
        draft.replace(self.hosts_file)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


class Dnsmasq(NameServerProgram):
    def __init__(self, host: Namespace, directory: Path, program: str = "dnsmasq", *options: str) -> None:
        self._options = options
        super().__init__(host, directory, program)

    def arguments(self) -> list[str]:
        return [
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--pid-file=",
            "--log-facility=-",
            "--user=root",
            "--no-resolv",
            "--no-hosts",
            "--local=/consul/local/",
            "--listen-address=127.0.0.1",
            f"--port={DNS_PORT}",
            f"--addn-hosts={self.hosts_file}",
            *self._options,
        ]

    def write_hosts(self, lines: Collection[str]) -> None:
        super().write_hosts(lines)
        self.process.send_signal(signal.SIGHUP)


class CoreDns(NameServerProgram):
    def arguments(self) -> list[str]:
        settings = self.directory / "Corefile"
        zone = self.directory / "zone"  # with it a missing name gets NXDOMAIN, as in Kubernetes
        zone.write_text("consul. 1 IN SOA ns.consul. root.consul. 1 3600 600 86400 1\n")
        hosts = f"hosts {self.hosts_file} {{\n ttl 1\n reload 100ms\n fallthrough\n}}\n file {zone} consul"
        settings.write_text(f".:{DNS_PORT} {{\n bind 127.0.0.1\n {hosts}\n}}\n")
        return ["-conf", str(settings)]


class Consul(NameServerProgram):
    """An agent in development mode, whose catalog has a service for each name."""

    def __init__(self, host: Namespace, directory: Path, program: str = "consul") -> None:
        self._registered: set[tuple[str, str]] = set()
        super().__init__(host, directory, program)

    def arguments(self) -> list[str]:
        return ["agent", "-dev", "-log-level=warn", "-hcl", "disable_update_check = true"]

    def is_ready(self) -> bool:
        with contextlib.suppress(OSError):
            return "consul" in self._request("GET", "catalog/services")
        return False

    def publish_names(self, records: Mapping[str, Collection[str]], port: int) -> None:
        wanted = {(name.partition(".")[0], address) for name in records for address in records[name]}
        for name, address in wanted - self._registered:
            service = {"ID": f"{name}-{address}", "Name": name, "Address": address, "Port": port}
            self._request("PUT", "agent/service/register", json.dumps(service).encode())
        for name, address in self._registered - wanted:
            self._request("PUT", f"agent/service/deregister/{name}-{address}")
        self._registered = wanted

    def _request(self, method: str, path: str, body: bytes | None = None) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        request = urllib.request.Request(f"{CONSUL_API}/{path}", body, method=method)
        with self.host.call(opener.open, request, timeout=10) as response:
            return response.read().decode()


NAME_SERVERS = {"dnsmasq": Dnsmasq, "coredns": CoreDns, "consul": Consul}
