"""The files of a site as people write them, for keepalived, HAProxy and the bundled template.

The main file includes one file for each service. Services differ in name, URL, interval, scheduler and size
(ten servers on average), and each server has a comment and a weight. Of 20 services, 8 check by HTTP, 5 by
TCP, 3 by TLS, 2 by a script, 1 by SMTP and 1 by DNS. One in four has notify scripts, and one HTTP service in
four the old keyword `nb_get_retry`. With `is_pair`, `@ID` lines give each of two nodes its name.

The checks are so rare that they do not count. Use the files only in a network namespace.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

KINDS = (
    "http", "tcp", "tls", "http", "misc", "tcp", "http", "http", "tcp", "tls",
    "smtp", "http", "tcp", "misc", "http", "dns", "http", "tls", "tcp", "http",
)  # fmt: skip
PORTS = {"http": 8080, "tcp": 5432, "tls": 8443, "misc": 6379, "smtp": 25, "dns": 53}
TEAMS = ("shop", "search", "login", "cart", "pay", "mail", "news", "video", "api", "maps", "chat")
PATHS = ("/health", "/healthz", "/status", "/actuator/health", "/ping", "/api/v1/ready")
INTERVALS = (72000, 86400, 86400, 144000)  # seconds


class Server(NamedTuple):
    address: str
    weight: int
    host: str


class Service(NamedTuple):
    number: int
    name: str
    vip: str
    kind: str
    path: str
    interval: int
    scheduler: str
    servers: list[Server]

    @property
    def port(self) -> int:
        return PORTS[self.kind]


def generate(servers: int) -> Iterator[Service]:
    dice = random.Random(1)
    size = 0
    for number in range(max(2, servers // 10)):
        name = f"{dice.choice(TEAMS)}-{number}"
        size = 20 - size if number % 2 else dice.choice((2, 3, 4, 4, 6, 8, 10))
        high, low = divmod(number, 250)
        pool = [
            Server(f"10.{1 + high}.{low}.{11 + n}", dice.choice((100, 100, 100, 50, 200)), f"{name}-{n:02}")
            for n in range(size if servers >= 20 else servers // 2)
        ]
        yield Service(
            number,
            name,
            f"198.18.{high}.{low + 1}",
            KINDS[number % len(KINDS)],
            f"/{name}{dice.choice(PATHS)}",
            dice.choice(INTERVALS),
            dice.choice(("wrr", "wlc", "wrr", "rr")),
            pool,
        )


class Files:
    """Writes the site into the new directory `home`, which script security must accept."""

    def __init__(self, home: Path, servers: int, *, is_pair: bool = False) -> None:
        self.home = home
        self.main = home / "keepalived.conf"
        self.services = list(generate(servers))
        (home / "conf.d").mkdir(parents=True)
        for name in ("check.sh", "notify.sh"):
            (home / name).write_text("#!/bin/sh\nexit 0\n")
            (home / name).chmod(0o755)
        names = "@lb1 router_id lb1\n@lb2 router_id lb2" if is_pair else "    router_id lb1"
        self.main.write_text(
            f"! Configuration File for keepalived\nglobal_defs {{\n{names}\n    script_user root\n"
            f"    enable_script_security\n}}\n\ninclude {home}/conf.d/*.conf\n"
        )
        for service in self.services:
            write(self.file_of(service), self._service(service))
        write(home / "haproxy.cfg", self._haproxy())
        write(home / "values.yaml", self._values())

    def file_of(self, service: Service) -> Path:
        return self.home / f"conf.d/{service.name}.conf"

    def change_weight(self, weight: int) -> None:
        """Give the first server another weight, by a rename as deployment tools do."""
        service = self.services[0]
        service.servers[0] = service.servers[0]._replace(weight=weight)
        write(self.home / "new", self._service(service))
        (self.home / "new").rename(self.file_of(service))

    def _service(self, service: Service) -> Iterator[str]:
        notify = f"{self.home}/notify.sh"
        changes = ("up", "down") if service.number % 4 == 1 else ()
        yield f"# {service.name}: managed by Ansible"
        yield f"virtual_server {service.vip} {service.port} {{"
        yield f"    delay_loop {service.interval}\n    lb_algo {service.scheduler}\n    lb_kind NAT"
        yield f"    protocol {'UDP' if service.kind == 'dns' else 'TCP'}"
        if service.number % 7 == 3:
            yield "    persistence_timeout 300   # sessions are local to a server"
        for change in changes:
            yield f'    quorum_{change} "{notify} quorum-{change} {service.vip}"'
        for server in service.servers:
            yield f"\n    # {server.host}\n    real_server {server.address} {service.port} {{"
            yield f"        weight {server.weight}"
            for change in changes:
                yield f'        notify_{change} "{notify} {change} {server.address}"'
            keyword, lines = self._check(service, server)
            yield f"        {keyword} {{"
            yield from (f"            {line}" for line in lines)
            yield "        }\n    }"
        yield "}"

    def _check(self, service: Service, server: Server) -> tuple[str, list[str]]:
        is_old = service.kind == "http" and service.number % 20 in (6, 14)
        timing = ["connect_timeout 3", "nb_get_retry 2" if is_old else "retry 2", "delay_before_retry 2"]
        web = ["url {", f"    path {service.path}", "    status_code 200", "}"]
        web.append(f"virtualhost {service.name}.example.com")
        script = f'misc_path "{self.home}/check.sh {server.address} {service.port}"'
        return {
            "http": ("HTTP_GET", [*web, *timing]),
            "tls": ("SSL_GET", [*web, "enable_sni", *timing]),
            "tcp": ("TCP_CHECK", [f"connect_port {service.port}", *timing]),
            "misc": ("MISC_CHECK", [script, "misc_timeout 5"]),
            "smtp": ("SMTP_CHECK", ["helo_name lb.example.com", *timing]),
            "dns": ("DNS_CHECK", ["type SOA", "name example.com", *timing]),
        }[service.kind]

    def _haproxy(self) -> Iterator[str]:
        yield f"global\n nbthread 1\n maxconn 100\n stats socket {self.home}/haproxy.sock level admin"
        yield " external-check\n insecure-fork-wanted"
        yield "defaults\n timeout connect 3s\n timeout client 9s\n timeout server 9s"
        yield "frontend metrics\n mode http\n bind 127.0.0.1:8405"
        yield " http-request use-service prometheus-exporter"
        for service in self.services:
            yield f"listen {service.name}\n bind {service.vip}:{service.port} transparent"
            if service.kind in ("http", "tls"):
                yield f" option httpchk GET {service.path}"
            if service.kind == "misc":
                yield f" option external-check\n external-check command {self.home}/check.sh"
            check = f"check inter {service.interval}s" + " check-ssl verify none" * (service.kind == "tls")
            for server in service.servers:
                yield f" server {server.host} {server.address}:{service.port} weight {server.weight} {check}"

    def _values(self) -> Iterator[str]:
        yield "method: NAT\nservices:"
        for service in self.services:
            yield f"  - name: {service.name}\n    vip: {service.vip}\n    port: {service.port}"
            yield f"    scheduler: {service.scheduler}\n    check:\n      interval: {service.interval}"
            yield (
                f"      kind: http\n      path: {service.path}"
                if service.kind == "http"
                else "      kind: tcp"
            )
            yield "    servers:"
            for server in service.servers:
                yield f"      - address: {server.address}  # {server.host}\n        weight: {server.weight}"


def write(path: Path, lines: Iterator[str]) -> None:
    path.write_text("\n".join(lines) + "\n")
