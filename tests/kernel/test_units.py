"""The systemd units that are shipped, run by a real systemd with every restriction they have."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from ipaddress import ip_address
from pathlib import Path

import pytest
from lab.needs import lacking
from lab.systemd import PROGRAM_FILES, UNITS, Systemd
from lab.topology import VIP, Topology
from test_traffic import until_served_by

from keepalive_py.client_address.ebpf.reader import unload_program
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.traffic import Client
from keepalive_py.lab.waiting import eventually
from keepalive_py.sources.template import rendered

LACKING = lacking("ipvsadm", "ip", "systemctl", "nsenter")
pytestmark = [
    pytest.mark.skipif(bool(LACKING), reason=LACKING),
    pytest.mark.real_clock,  # systemd finds new unit files by the time of their directory
]

SHIPPED = Path(__file__).parents[2] / "templates"
EXAMPLES = Path(__file__).parents[2] / "examples" / "systemd"
LOG = "/var/log/keepalive-py.log"
UNIT = "keepalive-py.service"
CAP_SYS_ADMIN = 21  # linux/capability.h
LONG = 120.0  # s; a program starts slowly in a user-mode kernel

CONFIG = """
global_defs {{
    script_user nobody nogroup
    enable_script_security
    startup_script "/etc/keepalived/note startup" root
    checker_priority -3
    checker_no_swap
    lvs_notify_fifo /run/lvs.fifo nobody
}}
virtual_server {vip} 80 {{
    delay_loop 0.5
    retry 0
    warmup 0
    lvs_sched rr
    lvs_method NAT
    protocol TCP
    alpha
{servers}}}
"""
SERVER = """
    real_server {address} 80 {{
        notify_up "/etc/keepalived/note up-{address}"
        notify_down "/etc/keepalived/note down-{address}"
        MISC_CHECK {{
            misc_path "/etc/keepalived/check {address}"
            misc_timeout 20
        }}
        TCP_CHECK {{
            connect_timeout 5
        }}
    }}
"""
CHECK = "#!/bin/sh\ntest ! -e /tmp/failed-$1\n"
NOTE = '#!/bin/sh\necho "$1 $(id -un)" >>/tmp/notes-$(id -un)\n'
COMPLAINTS = ("not permitted", "ermission denied", "Unable to", "internal error", "trouble", "ead-only")


@pytest.fixture
def topology() -> Iterator[Topology]:
    built = Topology(servers=3)
    yield built
    built.close()


@pytest.fixture
def systemd(topology: Topology, tmp_path: Path) -> Iterator[Systemd]:
    running = Systemd(topology.node, tmp_path)
    running.write("/etc/keepalived/check", CHECK, 0o755)
    running.write("/etc/keepalived/note", NOTE, 0o755)
    yield running
    running.close()


@pytest.fixture
def systemd_alone(tmp_path: Path) -> Iterator[Systemd]:
    """In a namespace without other hosts."""
    host = Namespace("host")
    running = Systemd(host, tmp_path)
    yield running
    running.close()
    host.close()


def install(systemd: Systemd, name: str, text: str) -> None:
    """Write a unit that finds this interpreter's programs, which may be in a home directory or in /tmp."""
    programs = f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"
    text = text.replace(
        "[Service]\n", f"[Service]\nEnvironment={programs}\nBindReadOnlyPaths={' '.join(PROGRAM_FILES)}\n"
    )
    systemd.write(f"{UNITS}/{name}", text.replace("ProtectHome=yes", "ProtectHome=read-only"))
    systemd.run("systemctl", "daemon-reload")


def configure(systemd: Systemd, topology: Topology, *numbers: int) -> None:
    servers = "".join(SERVER.format(address=topology.address(number)) for number in numbers)
    systemd.write("/etc/keepalived/keepalived.conf", CONFIG.format(vip=VIP[4], servers=servers))


def unit_of_template(tmp_path: Path) -> str:
    values = tmp_path / "values.yaml"
    values.write_text(f"config: /etc/keepalived/keepalived.conf\nmax_removals: 100\noptions: [-I, -g{LOG}]\n")
    made = rendered(str(SHIPPED / "keepalive-py.service.j2"), str(values), "")
    assert made.error is None
    return made.text


def test_the_daemon_works_under_the_restrictions_of_its_unit(
    systemd: Systemd, topology: Topology, tmp_path: Path
) -> None:
    """The unit of the template. That of examples/ has the same restrictions, and tests/image runs it."""
    install(systemd, UNIT, unit_of_template(tmp_path))
    configure(systemd, topology, 1, 2)

    def log() -> str:
        file = systemd.path(LOG)
        return file.read_text() if file.exists() else systemd.log.read_text()

    def until_noted(user: str, word: str) -> None:
        file = systemd.path(f"/tmp/notes-{user}")
        eventually(lambda: file.exists() and f"{word} {user}\n" in file.read_text(), within=LONG, what=log)

    systemd.run("systemctl", "start", UNIT)
    process = systemd.main_process(UNIT)
    assert (process["Seccomp"], process["NoNewPrivs"]) == ("2", "1")
    assert int(process["CapBnd"], 16) >> CAP_SYS_ADMIN & 1 == 0

    until_served_by(topology, 1, 2, within=LONG)
    until_noted("root", "startup")
    until_noted("nobody", f"up-{topology.address(1)}")
    with Client(topology.client, VIP[4], 80) as client:
        client.wait_servers("rs1", "rs2")
    assert client.errors() == []

    # Without clients: IPVS drops the packets of a connection whose server has left.
    systemd.write(f"/tmp/failed-{topology.address(2)}", "")
    until_served_by(topology, 1, within=LONG)
    until_noted("nobody", f"down-{topology.address(2)}")

    with Client(topology.client, VIP[4], 80) as client:
        configure(systemd, topology, 1, 2, 3)
        systemd.run("systemctl", "reload", UNIT)
        until_served_by(topology, 1, 3, within=LONG)

        systemd.run("systemctl", "restart", UNIT)
        until_served_by(topology, 1, 3, within=LONG)
        systemd.path(f"/tmp/failed-{topology.address(2)}").unlink()
        until_served_by(topology, 1, 2, 3, within=LONG)
        client.wait_servers("rs1", "rs2", "rs3")
    assert client.errors() == []
    systemd.run("systemctl", "stop", UNIT)
    assert systemd.run("systemctl", "show", "--property=Result", "--value", UNIT) == "success\n"
    assert [line for line in log().splitlines() if any(word in line for word in COMPLAINTS)] == []


def test_the_daemon_may_join_a_network_namespace(systemd_alone: Systemd) -> None:
    """With the capability that the unit's comment asks for."""
    systemd = systemd_alone
    systemd.run("ip", "netns", "add", "blue")
    text = (EXAMPLES / UNIT).read_text()
    install(systemd, UNIT, text.replace("[Install]", "CapabilityBoundingSet=CAP_SYS_ADMIN\n[Install]"))
    systemd.write("/etc/default/keepalive-py", f"DAEMON_ARGS=--namespace blue -g{LOG}\n")
    systemd.write("/etc/keepalived/keepalived.conf", "global_defs {\n}\n")
    systemd.run("systemctl", "start", UNIT)
    pid = systemd.run("systemctl", "show", "--property=MainPID", "--value", UNIT).strip()
    inode = systemd.run("stat", "--dereference", "--format=%i", f"/proc/{pid}/ns/net", "/run/netns/blue")
    assert len(set(inode.split())) == 1


TOA = """
toa {
    insert {
    }
}
local_address_group local {
    10.200.0.1 lo
}
virtual_server 192.0.2.1 80 {
    lvs_method FNAT
    laddr_group_name local
    protocol TCP
    real_server 10.0.0.1 80 {
    }
}
"""
REALSERVER = "toa {\n module toa {\n source program\n trust 10.200.0.0/24\n }\n listen 127.0.0.1 6604\n}\n"


def ask_agent() -> str:
    connection = HTTPConnection("127.0.0.1", 6604, timeout=LONG)
    connection.request("GET", "/health")
    return connection.getresponse().read().decode()


def test_programs_for_client_addresses_load_under_the_restrictions(systemd_alone: Systemd) -> None:
    systemd = systemd_alone
    systemd.run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth1")
    systemd.run("ip", "link", "set", "eth0", "up")
    systemd.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    systemd.write("/etc/keepalived/keepalived.conf", TOA)
    systemd.write("/etc/keepalive_py/toa.conf", REALSERVER)
    systemd.write("/etc/default/keepalive-py", f"DAEMON_ARGS=-g{LOG}\n")
    units = (UNIT, "keepalive-py-realserver.service")
    for name in units:
        install(systemd, name, (EXAMPLES / name).read_text())
    systemd.run("systemctl", "start", *units)

    assert "keepalive_py" in systemd.run("tc", "filter", "show", "dev", "eth0", "ingress"), systemd.path(
        LOG
    ).read_text()
    assert systemd.namespace.call(ask_agent).startswith("ok")
    systemd.run("systemctl", "stop", *units)
    unload_program()
    assert systemd.run("tc", "filter", "show", "dev", "eth0", "ingress") == ""


def test_the_withdraw_unit_removes_the_address_of_a_daemon_that_is_gone(
    systemd_alone: Systemd, tmp_path: Path
) -> None:
    systemd = systemd_alone
    announced = {ip_address("192.0.2.10"): 0}

    ownership = Ownership(str(tmp_path))

    async def announce() -> None:
        kernel = Rtnetlink()
        interface = AddressPlacement(kernel, ownership, {0: "kavip"})
        await kernel.run(interface.prepare)
        assert list((await kernel.run(interface.place, announced)).moved) == list(announced)
        kernel.close()

    systemd.namespace.run(announce())
    assert ownership.path is not None
    record = Path(ownership.path)
    systemd.write(f"/var/lib/keepalive_py/{record.name}", record.read_text())
    assert "192.0.2.10" in systemd.run("ip", "address", "show", "dev", "kavip")
    install(systemd, "withdraw.service", (EXAMPLES / "keepalive-py-withdraw.service").read_text())
    systemd.run("systemctl", "start", "withdraw.service")
    assert "192.0.2.10" not in systemd.run("ip", "address", "show", "dev", "kavip")


def test_the_unit_for_real_servers_can_prove_a_module(systemd_alone: Systemd) -> None:
    """The proof needs a namespace of its own and raw sockets; without a module its result is negative."""
    systemd = systemd_alone
    name = "keepalive-py-realserver.service"
    install(systemd, name, (EXAMPLES / name).read_text())
    systemd.write("/etc/default/keepalive-py-realserver", f"DAEMON_ARGS=-g{LOG}\n")
    systemd.write(
        "/etc/keepalive_py/toa.conf", "toa {\n module toa {\n  verify toa4\n }\n listen 127.0.0.1 6604\n}\n"
    )
    systemd.run("systemctl", "start", name)

    def ask() -> str:
        connection = HTTPConnection("127.0.0.1", 6604, timeout=LONG)
        connection.request("GET", "/modules")
        return connection.getresponse().read().decode()

    answer = systemd.namespace.call(ask)
    assert "sent 198." in answer, answer
    assert "the application saw 127.0.0.1" in answer, answer


@pytest.mark.parametrize("boot", range(4))
def test_the_alias_leaves_a_running_unit_running(systemd_alone: Systemd, boot: int) -> None:
    """The outcome could depend on the order of systemd's hash tables, which differs from boot to boot."""
    systemd, scripts = systemd_alone, SHIPPED.parent / "packaging/links/DEBIAN"
    systemd.run("mount", "--bind", UNITS, "/usr/lib/systemd/system")
    systemd.write(
        f"{UNITS}/{UNIT}", "[Unit]\nBefore=keepalived.service\n[Service]\nExecStart=/bin/sleep 600\n"
    )
    systemd.run("systemctl", "daemon-reload")
    systemd.run("systemctl", "start", UNIT)
    pid = systemd.main_process(UNIT)["Pid"]

    systemd.run(str(scripts / "postinst"), "configure")
    systemd.run("systemctl", "daemon-reload")
    assert systemd.run("systemctl", "is-active", UNIT, "keepalived").split() == ["active", "active"]
    assert systemd.main_process("keepalived")["Pid"] == pid

    systemd.run(str(scripts / "postrm"), "remove")
    assert systemd.main_process(UNIT)["Pid"] == pid
    assert not systemd.path(f"{UNITS}/keepalived.service").is_symlink()
