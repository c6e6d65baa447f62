"""Seen from outside, a test of the kit leaves no packet, process, file or change of the kernel.

pytest runs a file with every block as root, in a network and mount namespace that has the interfaces,
addresses and local services which the file names. strace shows all that it asks of the kernel.
"""

from __future__ import annotations

import os
import re
import select
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from lab import everything

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("strace"), reason="lacking: root, strace"
)

TESTS = Path(__file__).parents[1]
SERVICE_PORTS = (25, 2379, 8099, 53225)  # mail, etcd, webhook, DPVS
ALL_GROUPS = 0xFFFFFFFF
ETH_P_ALL = 3
OWN_MOUNTS = 'mount -t tmpfs t /run && mount -t tmpfs t /var/lib && exec "$@"'
NETLINK_NETFILTER = 12
# Calls that change a file, and calls that a daemon under test never needs.
FILE_CALLS = (
    "open", "openat", "creat", "mkdir", "mkdirat", "mknod", "mknodat", "unlink", "unlinkat", "rmdir",
    "rename", "renameat", "renameat2", "link", "linkat", "symlink", "symlinkat", "chmod", "fchmodat", "chown",
    "fchownat", "truncate", "utimensat",
)  # fmt: skip
FORBIDDEN_CALLS = (
    "setns", "unshare", "mount", "bpf", "init_module", "finit_module", "delete_module", "sched_setscheduler",
    "sched_setattr", "sched_setaffinity", "setpriority", "mlockall", "sethostname", "setuid",
    "io_uring_setup", "umask",
)  # fmt: skip
OTHER_CALLS = ("execve", "socket", "bind", "connect", "prctl")
PROGRAM = """
import socket, subprocess
from pathlib import Path
from lab import everything

async def test_it(tmp_path, {names}):
    outside = Path({outside!r})
    await everything.exercise({fixture!r}, locals(), outside, tmp_path)
"""
LEAK = """
    (outside / "maintenance").write_text("0")
    subprocess.run("ip address add 192.0.2.77/24 dev eth0; sysctl -qw net.ipv4.ip_forward=1", shell=True)
    socket.create_connection(("127.0.0.1", 25))
    socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", ("192.0.2.2", 9))
"""


def effects_in(trace, own):
    """Yield the calls of a trace that reach beyond the directory `own` and loopback."""
    for line in trace.splitlines():
        match = re.match(r"\d+ +(\w+)\((.*)", line)
        if match is None:
            continue
        call, arguments = match.groups()
        named = re.findall(r'(?:<([^>]*)>, )?"([^"]*)"', arguments)
        paths = [os.path.join(directory or own, name) for directory, name in named]
        harmless = (f"{own}/", "/dev/null", "/proc/self/comm")  # the last is the name of a spawner
        is_outside = any(not path.startswith(harmless) and path != str(own) for path in paths)
        if call in ("open", "openat"):
            is_effect = is_outside and re.search("O_WRONLY|O_RDWR|O_CREAT", arguments)
        elif call == "execve":
            is_effect = paths[0] != sys.executable and not paths[0].startswith(f"{own}/")
        elif call == "socket":
            is_effect = not re.match(r"AF_(UNIX|INET6?), SOCK_(STREAM|DGRAM)", arguments)
        elif call in ("bind", "connect"):
            is_effect = (
                is_outside if "AF_UNIX" in arguments else not re.search(r'"(127\.0\.0\.1|::1)"', arguments)
            )
            is_effect = is_effect and "/nscd/socket" not in arguments  # the C library's, to look up a user
        elif call == "umask":  # it is set for the creation of the control socket, and then restored
            is_effect = "0177" not in arguments
        elif call == "prctl":
            is_effect = arguments.startswith("PR_SET")
        else:
            is_effect = call in FORBIDDEN_CALLS or (is_outside and "EEXIST" not in arguments)
        if is_effect:
            yield f"call {line}"


def state_of(space, outside):
    commands = (
        "ip -d address", "ip route show table all", "ip rule", "ip neighbour", "nft list ruleset",
        "sysctl -a -r ^net.ipv[46].(conf|ip_forward|vs)",
    )  # fmt: skip
    files = {path.name: (path.stat().st_mtime_ns, path.stat().st_size) for path in outside.iterdir()}
    return {"files": files, **{command: space.output(command.split()) for command in commands}}


def open_watchers(outside):
    """Return sockets, by name, that become readable if anything happens."""
    watchers = {f"port {port}": socket.create_server(("127.0.0.1", port)) for port in SERVICE_PORTS}
    for name in ("agentx", "bird.ctl", "dbus"):
        watchers[name] = socket.create_server(str(outside / name), family=socket.AF_UNIX)
    for name in ("eth0", "eth1"):
        watchers[f"packet on {name}"] = channel = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        channel.bind((name, ETH_P_ALL))
    for name, protocol in (("rtnetlink", socket.NETLINK_ROUTE), ("netfilter", NETLINK_NETFILTER)):
        watchers[name] = channel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
        channel.bind((0, ALL_GROUPS if name == "rtnetlink" else 1 << 6))  # NFNLGRP_NFTABLES
    return watchers


def observe(tmp_path, fixture, leak=""):
    """Return the effects of a run."""
    own, outside = tmp_path / "own", tmp_path / "outside"
    for directory in (own, outside, own / "tmp"):
        directory.mkdir()
    (outside / "script").write_text(f"#!/bin/sh\necho $* >> {outside}/ran\n")
    (outside / "script").chmod(0o755)
    (outside / "maintenance").write_text("1\n")
    (outside / "reload-time").write_text("00:00:00\n")
    names = fixture.replace(" on a clock", ", virtual_clock")
    (own / "test_it.py").write_text(PROGRAM.format(fixture=fixture, outside=str(outside), names=names) + leak)
    (own / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\n")
    with ExitStack() as stack:
        space = Namespace("kit")
        stack.callback(space.close)
        space.sysctl("net.ipv6.conf.default.disable_ipv6", 1)  # the kernel would send packets of its own
        for number in (0, 1):
            space.ip(f"link add eth{number} type veth peer name peer{number}")
            space.ip(f"link set eth{number} up", f"link set peer{number} up")
        space.ip("address add 192.0.2.1/24 dev eth0", "route add default via 192.0.2.254")
        eventually(lambda: space.output(["ip", "link"]).count("state UP") == 4, within=30, what="the links")
        watchers = {
            name: stack.enter_context(each) for name, each in space.call(open_watchers, outside).items()
        }
        before = state_of(space, outside)
        calls = ",".join(f"?{call}" for call in (*FILE_CALLS, *FORBIDDEN_CALLS, *OTHER_CALLS))
        command = [
            "unshare", "--mount", "sh", "-c", OWN_MOUNTS, "-",
            "env", "-C", str(own), f"TMPDIR={own}/tmp", f"PYTHONPATH={TESTS}", "PYTHONDONTWRITEBYTECODE=1",
            f"DBUS_SYSTEM_BUS_ADDRESS=unix:path={outside}/dbus",
            "strace", "--seccomp-bpf", "-fqqy", "-s4096", f"-o{tmp_path}/trace", f"-etrace={calls}",
            sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_it.py",
        ]  # fmt: skip
        done = space.call(
            subprocess.Popen, command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        output = done.communicate(timeout=300)[0]
        assert done.returncode == 0, output
        after = state_of(space, outside)
        return [
            *(name for name, each in watchers.items() if select.select([each], [], [], 0)[0]),
            *(name for name in before if before[name] != after[name]),
            *effects_in((tmp_path / "trace").read_text(), own),
        ]


@pytest.mark.release(but=["live_daemon"])  # CI has other cases
@pytest.mark.parametrize("fixture", everything.FIXTURES)
def test_a_file_with_everything_has_no_effect_on_the_host(fixture, tmp_path):
    assert observe(tmp_path, fixture) == []


def test_effects_would_be_seen(tmp_path):
    effects = observe(tmp_path, "mock_daemon", LEAK)
    assert {"port 25", "packet on eth0", "rtnetlink", "files", "ip -d address"} <= set(effects)
    for part in ("execve", "AF_NETLINK", "/maintenance", "/proc/sys/net/ipv4/ip_forward"):
        assert any(part in effect for effect in effects), part
