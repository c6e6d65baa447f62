"""A node that Ansible manages as public roles for keepalived do, with IPVS and real clients.

Such a role renders keepalived.conf, validates it, and reloads the unit. It retires a node by
rendering the file without variables. `playbook.yml` does the same.
"""

import json
import re
from pathlib import Path
from typing import NamedTuple

from keepalive_py.lab.waiting import equal
from lab.debian import ROOT
from lab.migrations.setups import Setup, accept_directly
from lab.migrations.site import LIMIT, SERVERS, VIP
from lab.systemd import UNITS

PLAYBOOK = Path(__file__).with_name("playbook.yml")
DEAD = "10.0.0.13"
NAMES = dict(zip(SERVERS, ("server1", "server2"), strict=True))


class Step(NamedTuple):
    """What the operator wants. `services` has the weights of the servers, by the port of the service."""

    name: str
    services: dict[int, dict[str, int]]
    has_address: bool = True


STEPS = (
    Step("deploy", {80: {SERVERS[0]: 1, SERVERS[1]: 1}}),
    Step("replace a server by a dead one, add a port", {80: {SERVERS[1]: 3, DEAD: 1}, 81: {SERVERS[0]: 1}}),
    Step("retire", {}, has_address=False),
)


class Result(NamedTuple):
    table: dict[int, dict[str, int]]
    has_address: bool
    answers: dict[int, set[str]]  # the servers that clients reach, by port


def expected(step):
    table = {
        port: {server: weight for server, weight in servers.items() if server != DEAD}
        for port, servers in step.services.items()
    }
    answers = {port: {NAMES[server] for server in servers} for port, servers in table.items()}
    return Result(table, step.has_address, answers)


class ManagedNode:
    """It runs Debian's keepalived, or with `is_ours` our two packages with their defaults."""

    def __init__(self, site, *, is_ours):
        self.site = site
        setup = Setup(site)
        for host in site.add_servers():
            accept_directly(host)
            for port in (80, 81):
                setup.serve(host, port, f"HTTP/1.0 200 OK\r\n\r\n{host.name}")
        self.node = site.add_node(1)
        if is_ours:
            self.install_links()

    def install_links(self):
        """Give the node the files of keepalive-py-keepalived, which tests/image really installs."""
        drop_ins = f"{UNITS}/keepalive-py.service.d"
        self.node.shell(f"""
            cp -r {ROOT}/packaging/links/usr/lib/systemd/system/. {UNITS}
            cp -r {ROOT}/packaging/links/usr/lib/keepalive-py-keepalived /usr/lib
            sed '/^{{#/d' {ROOT}/templates/script-rights.conf.j2 >{drop_ins}/00-script-rights.conf
            ln -sf keepalive-py.service {UNITS}/keepalived.service
            ln -sf /usr/local/bin/keepalive-py /usr/sbin/keepalived
            systemctl daemon-reload
        """)

    def play(self, step):
        """Return the exit status and the output of Ansible."""
        variables = {"address": VIP if step.has_address else "", "services": step.services}
        return self.run_playbook(PLAYBOOK, variables)

    def run_playbook(self, playbook, variables):
        self.node.write("/run/variables.json", json.dumps(variables))
        options = "--connection local --inventory localhost, --extra-vars @/run/variables.json"
        environment = "HOME=/root LC_ALL=C.UTF-8 ANSIBLE_PYTHON_INTERPRETER=/usr/bin/python3"
        return self.node.call(f"{environment} ansible-playbook {options} {playbook}")

    def read(self):
        table = {}
        for line in self.node.shell("ipvsadm --save --numeric").splitlines():
            servers = table.setdefault(int(re.search(rf"-t {VIP}:(\d+)", line)[1]), {})
            if server := re.search(r"-r ([\d.]+):.* -w (\d+)", line):
                servers[server[1]] = int(server[2])
        has_address = self.node.has_address()
        answers = {port: {self._ask(port) for _ in range(6)} for port in table if has_address}
        return Result(table, has_address, answers)

    def _ask(self, port):
        try:
            return self.site.get(port)
        except OSError as error:
            return repr(error)

    def wait_for(self, step):
        equal(self.read, expected(step), within=LIMIT / 2, what=step.name)
