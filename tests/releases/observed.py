"""The public names that a running daemon shows: fields of the API, of `--json` and of the log, and labels.

`full` adds the features that need root, IPVS, etcd and a network namespace of their own.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys

from lab.etcd import Etcd

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli import ctl
from keepalive_py.client.blocking import UnixConnection
from keepalive_py.config.build import language
from keepalive_py.control.resources import RESOURCES
from keepalive_py.lab.waiting import eventually

TIMEOUT = 120.0  # seconds
YEAR = 365 * 86400
HAS_CLUSTER = "cluster" in language(REGISTRY).top.keywords  # it came with VRRP and session replication
# The keys of these objects depend on the run or the host.
VARYING = (
    "transitions",
    "drift_counts",
    "internal_errors",
    "texts",
    "problems",
    "matches",
    "events",
    "counts",
)

SERVICES = """\
local_address_group local {{
    10.200.0.1 lo
}}
virtual_server 192.0.2.10 80 {{
    lb_algo wrr
    lb_kind NAT
    protocol TCP
    delay_loop 1
    warmup 0
    depool_threshold 1
    damping_half_life 60
    sorry_server 127.0.0.99 80
    real_server 127.0.0.11 80 {{
        weight {weight}
    }}
    real_server 127.0.0.12 80 {{
    }}
    real_server 127.0.0.1 {closed_port} {{
        TCP_CHECK {{
            retry 0
        }}
    }}
}}
webhook hook {{
    url http://127.0.0.1:{closed_port}/
    event quorum_lost
}}
"""
FULL = """\
virtual_server 192.0.2.11 80 {{
    lb_algo rr
    lb_kind FNAT
    protocol TCP
    laddr_group_name local
    real_server 10.2.0.50 80 {{
    }}
}}
bgp_announcer {{
    prefix 192.0.2.0/24
    state_directory {directory}/state
    uplink left {{
        interface left
    }}
}}
"""
CLUSTER = """\
include {directory}/shared.conf
toa {{
    insert {{
    }}
}}
vrrp_instance web {{
    interface left
    virtual_router_id 7
    priority 255
    use_vmac
    virtual_ipaddress {{
        10.2.0.100/24
    }}
}}
cluster {{
    name web
    node lvs1
    endpoint {etcd}
    config_file {directory}/shared.conf
    settle_time 0
}}
session_replication {{
    member_network 10.2.0.0/28
    local_range 10.200.0.0/16
    certificate {directory}/cluster.pem
    key {directory}/cluster.key
}}
"""
NETWORK = """\
link set lo up
link add left type veth peer name right
link set left up
link set right up
address add 10.2.0.1/24 dev left
"""
COMMANDS = (
    "status", "services", "servers", "checks", "why 127.0.0.1", "overrides", "events", "config status",
    "config history", "config show 1", "config check {config}", "config lint {config}",
    "weight 127.0.0.11 3 --reason test", "disable 127.0.0.11 --force --reason test",
    "enable 127.0.0.11 --reason test",
)  # fmt: skip
FULL_COMMANDS = ("table", "sessions", "local-addresses", "announcer status --state-directory {state}")
CLUSTER_COMMANDS = ("vrrp", "version", "cluster status", "cluster config history")


def field_paths(value, path=""):
    if isinstance(value, list):
        for item in value:
            yield from field_paths(item, f"{path}[]")
    elif isinstance(value, dict) and path.rpartition(".")[2] not in VARYING:
        for name, item in value.items():
            inner = f"{path}.{name if name.isidentifier() else '*'}"
            yield inner
            yield from field_paths(item, inner)


class Observation:
    """Runs a daemon in `directory`. Afterwards `stored` there has a copy of what the daemon stored."""

    def __init__(self, directory, *, full):
        self.directory, self.full = directory, full
        self.config, self.state = directory / "keepalived.conf", directory / "state"
        self.control, self.log = str(directory / "control.sock"), directory / "log"
        self.etcd = Etcd(directory) if full and HAS_CLUSTER else None
        self.names = set()

    def run(self):
        with contextlib.ExitStack() as self.stack:
            closed = self.stack.enter_context(socket.socket())
            closed.bind(("127.0.0.1", 0))
            self.closed_port = closed.getsockname()[1]
            self.start()
            self.operate()
            self.copy_stored()
            self.read_everything()
        for line in self.log.read_text().splitlines():
            if line.startswith("{") and '"check_failed"' in line:
                self.add("log", json.loads(line))
        return self.names

    def start(self):
        if self.full:
            subprocess.run(["sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv4.vs.conntrack=1"], check=True)
        if self.etcd:
            from keepalive_py.lab.cluster import create_certificate

            create_certificate(self.directory)
            (self.directory / "shared.conf").write_text("# shared\n")
            self.etcd.start()
            self.stack.callback(self.etcd.close)
            self.etcd.wait_ready()
        self.write_config(5)
        command = [
            sys.executable, "-P", "-m", "keepalive_py", "-nlG", "-f", self.config, "--log-format", "json",
            *(f"-{letter}{self.directory}/{letter}.pid" for letter in "pcr"), "--control", self.control,
            "--dataplane", "ipvs" if self.full else "memory", "--state-directory", self.state,
            "--max-removals", "10",
        ]  # fmt: skip
        with self.log.open("w") as log:
            self.daemon = subprocess.Popen(
                command, stderr=log, env={**os.environ, "TMPDIR": str(self.directory)}
            )
        self.stack.callback(self.daemon.wait, TIMEOUT)
        self.stack.callback(self.daemon.terminate)
        self.wait(lambda: all(text in self.log.read_text() for text in ("Startup complete", "check_failed")))
        self.wait(lambda: os.path.exists(self.control))

    def write_config(self, weight):
        text = SERVICES + (FULL if self.full else "") + (CLUSTER if self.etcd else "")
        etcd = self.etcd and self.etcd.urls[0]
        self.config.write_text(
            text.format(weight=weight, closed_port=self.closed_port, directory=self.directory, etcd=etcd)
        )

    def operate(self):
        if self.etcd:
            self.wait(lambda: self.ask("GET /v1/vrrp")["instances"][0]["state"] == "MASTER")
            self.etcd.control("put", "/keepalive_py/web/servers/pool/10.2.0.60:80", '{"weight": 4}')
            self.wait(lambda: "real servers are registered" in self.log.read_text())
            self.command("cluster config put --reason first --json")
            self.wait((self.state / "cluster_version.json").exists)
            self.as_master = {path.name: path.read_bytes() for path in self.state.glob("vrrp*.json")}
        if self.full:
            self.wait(lambda: self.ask("GET /v1/status", keep=False)["announcer"]["vips"] == {"announced": 2})
            client = self.stack.enter_context(socket.socket())  # a session to show
            client.setblocking(False)
            client.connect_ex(("192.0.2.11", 80))
            if any(resource.path == "/v1/handshakes" for resource in RESOURCES):
                # The daemon calls it stuck only after two samples of the connections.
                self.wait(lambda: self.ask("GET /v1/handshakes")["stuck"])
        self.write_config(99)
        self.ask("POST /v1/config/apply", {})
        self.ask("POST /v1/config/rollback", {"generation": 1})
        self.ask("POST /v1/config/apply", {})  # refused, with the hold
        self.ask("GET /v1/config")
        self.command("config status --json")
        self.ask("POST /v1/checks/run", {"server": "127.0.0.1"})
        for target in ("server=127.0.0.12", *(("vip=192.0.2.10", "node=true") if self.full else ())):
            name, _, value = target.partition("=")
            drain = {
                "action": "drain",
                name: name == "node" or value,
                "seconds": YEAR,
                "reason": "disk",
                "force": True,
            }
            self.ask("POST /v1/overrides", drain)
            self.ask(f"DELETE /v1/overrides?{target}&reason=disk")
            self.ask("POST /v1/overrides", drain)

    def copy_stored(self):
        health = self.state / "health.json"
        self.wait(lambda: health.exists() and "DOWN" in health.read_text())
        if self.full:
            self.wait(lambda: "all" in json.loads((self.state / "status.json").read_text())["drains"])
        stored = self.directory / "stored"
        shutil.copytree(self.state, stored / "state", ignore=shutil.ignore_patterns(".*", "*.sock"))
        if self.etcd:
            for name, content in self.as_master.items():  # the drain has emptied them
                (stored / "state" / name).write_bytes(content)
            lines = self.etcd.control("get", "--prefix", "/").stdout.splitlines()
            (stored / "etcd.json").write_text(
                json.dumps(dict(zip(lines[::2], lines[1::2], strict=True)), indent=1) + "\n"
            )

    def read_everything(self):
        self.command("config export {config}")
        self.write_config(5)
        self.ask("POST /v1/config/apply", {})  # ends the hold
        self.config.write_text(self.config.read_text().replace("192.0.2.10 80", "192.0.2.10 81"))
        self.ask("POST /v1/config/apply", {})  # waits for confirmation
        for resource in RESOURCES:
            is_data = resource.type == "application/json" and not re.search("[{.]", resource.path)
            if resource.method == "GET" and is_data and (self.etcd or "cluster" not in resource.path):
                self.ask(f"GET {resource.path}")
        self.ask("GET /v1/config/history/1")
        self.ask("GET /v1/events?follow=false")
        for name, labels in re.findall(r"^(\w+)(\{.*\})? ", self.ask("GET /metrics"), re.MULTILINE):
            self.names |= {
                f"series {name}",
                *(f"series {name} {each}" for each in re.findall(r'(\w+)="', labels)),
            }
        for words in (
            *COMMANDS,
            *(FULL_COMMANDS if self.full else ()),
            *(CLUSTER_COMMANDS if self.etcd else ()),
        ):
            self.command(f"{words} --json")
        dump = self.directory / "keepalived_check.json"
        self.daemon.send_signal(signal.SIGRTMIN + 2)
        self.wait(dump.exists)
        self.add("dump", json.loads(dump.read_text()))

    def ask(self, request, body=None, *, keep=True):
        with contextlib.closing(UnixConnection(self.control, TIMEOUT)) as connection:
            connection.request(
                *request.split(),
                None if body is None else json.dumps(body),
                {"Content-Type": "application/json"},
            )
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status == 200, f"{request}: {text}"
        if response.headers.get_content_type() != "application/json":
            return text
        if keep:
            self.add(request.partition("?")[0], json.loads(text))
        return json.loads(text)

    def command(self, words):
        with contextlib.redirect_stdout(io.StringIO()) as output:
            ctl.main(["--control", self.control, *words.format(config=self.config, state=self.state).split()])
        name, rest = re.match(r"[a-z-]+( [a-z]+)*", words)[0], output.getvalue().strip()
        while rest:
            value, end = json.JSONDecoder().raw_decode(rest)
            self.add(f"keepalive-ctl {name}", value)
            rest = rest[end:].strip()

    def add(self, source, value):
        counts_by_state = re.compile(r"\.vips\.[a-z]")
        self.names |= {
            f"field {source} {path}" for path in field_paths(value) if not counts_by_state.search(path)
        }

    def wait(self, condition):
        eventually(
            lambda: self.daemon.poll() is not None or condition(), within=TIMEOUT, what=self.log.read_text
        )
        assert self.daemon.poll() is None, self.log.read_text()


if __name__ == "__main__":
    from pathlib import Path

    is_full = sys.argv[2:] == ["full"]
    if is_full:
        subprocess.run(["ip", "-batch", "-"], input=NETWORK, text=True, check=True)
    print("\n".join(sorted(Observation(Path(sys.argv[1]), full=is_full).run())))
