"""The node of the acceptance test: its configuration, its daemon and its table.

ANNOUNCED, DRAINING and NOT_ANNOUNCED are the interfaces on which the announcer puts an address in each of
these states. BACK_LINK is the interface towards the servers. DPVS_NETWORK has lines of the `dpvs` block, with
the addresses and routes of its device.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.dataplane import choose
from keepalive_py.dataplane.fullnat.patched_kernel import SENDS_TOA
from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.dataplane.ipvs_socket import IpvsSocket
from keepalive_py.errors import FeatureMissing
from keepalive_py.lab.acceptance_network import (
    ANNOUNCED,
    BACK_LINK,
    DPVS_NETWORK,
    DRAINING,
    LOCAL,
    NOT_ANNOUNCED,
    PORT,
    SERVERS,
    VIP,
    VIP_PREFIX,
    Network,
)
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import LabError, equal, eventually
from keepalive_py.net import AUTO, DPVS, IPVS, NFTABLES
from keepalive_py.plan.table import Table

SETTLE_TIMEOUT: Final = 120.0  # s for the daemon to follow a change
COMMAND_LIMIT: Final = 300.0  # s; longer than a takeover waits for the new daemon
FIRST_EXTRA_PORT: Final = 1001
CHECK: Final = "TCP_CHECK {\nconnect_timeout 10\n}\n"
QUICK_CHECKS: Final = "delay_loop 0.3\nwarmup 0\nretry 1\ndelay_before_retry 0.1"

Weights = Sequence[int]  # of SERVERS


@dataclass(frozen=True, kw_only=True)
class Subject:
    """What is tested, from the options of `keepalive-ctl lab accept`.

    - `agent`, `interface`: for DPVS, its agent, and an interface of Linux on the same link as its device.
    - `services`: how many services the step "many services" loads.
    - `keepalived`: the program to take over from, or "".
    - `modules`: toa modules to test, each as its file followed by its parameters.
    - `stop_dpvs`, `start_dpvs`: shell commands for the step that restarts DPVS.
    """

    dataplane: str = AUTO
    agent: DpvsAgent | None = None
    interface: str = ""
    services: int = 300
    keepalived: str = ""
    modules: Sequence[Sequence[str]] = ()
    stop_dpvs: str = ""
    start_dpvs: str = ""


async def _has_ipvs() -> bool:
    with contextlib.closing(IpvsSocket()) as ipvs:
        try:
            await ipvs.open()
        except FeatureMissing:
            return False
    return True


class Node:
    """The load balancer under test. The methods raise KeepaliveError and OSError."""

    def __init__(self, subject: Subject, home: Path) -> None:
        self.subject = subject
        self.home = home
        has_ipvs = subject.dataplane in (AUTO, IPVS) and asyncio.run(_has_ipvs())
        self.dataplane = subject.dataplane
        if self.dataplane == AUTO:
            self.dataplane = IPVS if has_ipvs else NFTABLES
        # Only a kernel with the FULLNAT patches has this sysctl.
        self.has_fullnat_patches = has_ipvs and read_sysctl(SENDS_TOA) != ""
        # These two dataplanes send the client's address by themselves, without `toa { insert }`. They also
        # exist only once on a machine, so the node cannot have a namespace of its own.
        self.sends_toa = self.has_fullnat_patches or self.dataplane == DPVS
        self.network = Network(
            is_isolated=not self.sends_toa, agent=subject.agent, interface=subject.interface
        )
        self.host = self.network.node  # the network namespace in which the node's commands run
        self.own_options = ("--dataplane", self.dataplane, "--state-directory", str(home / "state"))
        # -G turns syslog off.
        self.daemon = KeepalivePy(self.host, home, options=("-G", "--strict", *self.own_options))

    def __str__(self) -> str:
        patches = " with the FULLNAT patches" if self.has_fullnat_patches else ""
        return f"the {self.dataplane} dataplane on Linux {os.uname().release}{patches}"

    def configure(self, weights: Weights, *, local: int = 2, services: int = 1, more: str = "") -> None:
        """Write the configuration, without a reload.

        `local` and `services` are the numbers of local addresses and of services. `more` has further blocks.
        """
        blocks = [
            self.local_addresses(local),
            virtual_server(PORT, weights, "FNAT", QUICK_CHECKS),
            more,
            *(virtual_server(port, weights, "FNAT", check="") for port in extra_ports(services)),
            f"bgp_announcer {{\nprefix {VIP_PREFIX}\nannounce_after 0\nhold_down 0",
            f'drain_quiet 0.1\nstate_directory "{self.home}"',
            f"interface {ANNOUNCED}\ndrain_interface {DRAINING}\nnot_announced_interface {NOT_ANNOUNCED}\n}}",
        ]
        if agent := self.subject.agent:
            blocks.append(f"dpvs {{\nagent {agent.agent}\ndevice {agent.device}\n{DPVS_NETWORK}\n}}")
        if self.subject.modules and not self.sends_toa:
            blocks.append("toa {\ninsert {\n}\n}")
        self.daemon.config.write_text("\n".join(blocks) + "\n")

    def local_addresses(self, count: int, name: str = "local") -> str:
        """Return a `local_address_group` block with the first `count` addresses of LOCAL."""
        interface = "" if self.subject.agent else BACK_LINK
        lines = "".join(f"{address} {interface}\n" for address in LOCAL[:count])
        return f"local_address_group {name} {{\n{lines}}}"

    def ctl(self, *words: str) -> str:
        """Run keepalive-ctl on the node, and return its output. Raises LabError if it fails."""
        program = str(Path(self.daemon.program).with_name("keepalive-ctl"))
        control = f"KEEPALIVE_CONTROL={self.daemon.control}"
        return self.host.output(["env", control, program, *words], limit=COMMAND_LIMIT)

    def shell(self, command: str) -> None:
        """Run a shell command that the operator has given. Raises LabError if it fails.

        Its output goes to a file, because a daemon that it starts would keep a pipe open forever.
        """
        with (self.home / "command.log").open("w+") as log:
            try:
                status = subprocess.call(
                    command,
                    shell=True,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    timeout=COMMAND_LIMIT,
                )
            except subprocess.TimeoutExpired:
                raise LabError(f"`{command}` did not end within {COMMAND_LIMIT:g} s") from None
            log.seek(0)
            if status:
                raise LabError(f"`{command}` ended with status {status}\n{log.read()}")

    def table(self) -> Table:
        """Read the table from the dataplane itself, without asking the daemon."""

        async def read() -> Table:
            dataplane = await choose(self.dataplane, warn=print, agent=self.subject.agent)
            try:
                return await dataplane.read()
            finally:
                await dataplane.close()

        return self.host.run(read(), limit=SETTLE_TIMEOUT)

    def weights(self, port: int = PORT) -> dict[str, int]:
        """Return the servers of a service that get new connections."""
        weights = {}
        for key, entry in self.table().items():
            if not key.endpoint or key.endpoint.port != port:
                continue
            for server, destination in entry.destinations.items():
                if destination.weight:
                    weights[str(server.address)] = destination.weight
        return weights

    def wait_weights(self, weights: Weights) -> None:
        wanted = {server: weight for server, weight in zip(SERVERS, weights, strict=True) if weight}
        equal(self.weights, wanted, within=SETTLE_TIMEOUT, what="the weights in the table")

    def is_announced(self) -> bool:
        return VIP in self.host.addresses(ANNOUNCED)

    def wait_announced(self, wanted: bool = True) -> None:
        what = f"{VIP} {'on' if wanted else 'not on'} {ANNOUNCED}"
        eventually(lambda: self.is_announced() == wanted, within=SETTLE_TIMEOUT, what=what)


def extra_ports(services: int) -> range:
    """Return the ports of the services beyond the first, such as 1001 and 1002 for 3 `services`."""
    return range(FIRST_EXTRA_PORT, FIRST_EXTRA_PORT + services - 1)


def virtual_server(
    port: int,
    weights: Weights,
    method: str,
    more: str = "",
    check: str = CHECK,
    *,
    protocol: str = "TCP",
    address: str = VIP,
    group: str = "local",
) -> str:
    """Return a `virtual_server` block. It has as many of SERVERS as there are `weights`.

    `more` has further lines of the service, `check` those of each server, and `group` names the local
    addresses.
    """
    local = f"laddr_group_name {group}" if method == "FNAT" else ""
    servers = "".join(
        f"real_server {server} {PORT} {{\nweight {weight}\n{check}}}\n"
        for server, weight in zip(SERVERS, weights, strict=False)
    )
    scheduler = "" if "lb_algo" in more else "lb_algo wrr"
    settings = f"{scheduler}\nlb_kind {method}\nprotocol {protocol}\n{local}\n{more}"
    return f"virtual_server {address} {port} {{\n{settings}\n{servers}}}"
