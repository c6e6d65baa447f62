"""A host of its own for the calling process, between two more network namespaces.

    front: clients, switch, VRRP peer          node             back: real servers
    far0, far2 ... far4  172.16.N.2  ---  ethN 172.16.N.1  ---  far1, far5, far6  172.16.N.2

eth3 has no carrier. Marks 1 and 2 lead to the servers by eth5 and eth6. Every such host has the same
addresses, names and paths, so that their facts can be compared as they are.

| network | use |
|---|---|
| 10.1/16, fd01::/64 | virtual servers, routed to the node |
| 10.2/16, fd02::/64 | real servers; those of 10.2.2/24 refuse, those of 10.2.3/24 are silent |
| 10.2.9/24 | servers for mail, webhooks and the like |
| 10.3/16, fd03::/64 | addresses of VRRP, on the link of eth0 |
| 10.4/16 | addresses that the switch learns by BGP |
| 10.200/16 | local addresses of FULLNAT |
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from keepalive_py.kernel import namespaces

ROOT = Path(__file__).resolve().parents[3]
LAB = Path("/run/lab")
CONFIG, LOG, NOTES = LAB / "keepalived.conf", LAB / "log", LAB / "notes"
NEW_MOUNTS_NAME_PIDS_NETWORK = 0x20000 | 0x4000000 | 0x20000000 | 0x40000000
MS_RDONLY, MS_BIND, MS_REC, MS_PRIVATE = 1, 0x1000, 0x4000, 0x40000
PR_SET_PDEATHSIG = 1
SIDES = {0: "front", 1: "back", 2: "front", 3: "front", 4: "front", 5: "back", 6: "back"}
HOLDERS = ("kavip", "kadrain", "kahold", "hold1", "hold2", "hold3", "hold4")  # not each kernel has dummy
FILES = {
    "bin/note": '#!/bin/bash\necho "$0 $* as $UID ${GROUPS[*]}" >>/run/lab/notes\n',
    "bin/slow": '#!/bin/bash\nsleep 2\necho "$0 $*" >>/run/lab/notes\n',
    "bin/reader": '#!/bin/bash\nwhile read -r line; do echo "$* $line" >>/run/lab/notes; done <"${@: -1}"\n',
    # As a script of a check it is a probe of the server $1. It then waits for $3 seconds.
    "bin/ask": '#!/bin/bash\nexec 2>&-\necho "ask $0 $2 $UID ${GROUPS[*]}" >/dev/tcp/$1/80 || exit 1\n'
    '[ -z "$3" ] || exec sleep "$3"\n',
    "bin/exit": '#!/bin/sh\nexit "$1"\n',
    "tracked/0": "0\n", "tracked/2": "2\n", "tracked/3": "3\n",
    "secret/1": "first\n", "secret/2": "second\n",
    "secret/tokens1": f"one operator {'1' * 32}\n", "secret/tokens2": f"two operator {'2' * 32}\n",
    "notes": "",
}  # fmt: skip
libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def mount(source: str, target: str, kind: str = "", flags: int = 0, options: str = "") -> None:
    checked(libc.mount(source.encode(), target.encode(), kind.encode(), flags, options.encode() or None))


def enter_own_namespaces() -> None:
    """Continue as the first process of new namespaces. All others end with it, and it with its parent."""
    checked(libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL))
    checked(libc.unshare(NEW_MOUNTS_NAME_PIDS_NETWORK))
    if first := os.fork():
        os._exit(bool(os.waitpid(first, 0)[1]))
    checked(libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL))
    socket.sethostname("node")
    mount("none", "/", flags=MS_REC | MS_PRIVATE)
    mount("proc", "/proc", "proc")
    mount("sysfs", "/sys", "sysfs", MS_RDONLY)


def become_host(certificates: Path) -> None:
    enter_own_namespaces()
    needed = {path: os.open(path, os.O_PATH) for path in (ROOT, Path(sys.prefix), certificates)}
    for directory in ("/run", "/var"):
        mount("none", directory, "tmpfs", options="mode=755")
    for path, descriptor in needed.items():
        if not path.exists():
            path.mkdir(parents=True)
            mount(f"/proc/self/fd/{descriptor}", str(path), flags=MS_BIND)
        os.close(descriptor)
    os.umask(0o022)
    os.symlink("/run", "/var/run")
    _write_files(certificates)
    os.chdir(LAB)
    os.environ["TMPDIR"] = "/run/out"
    os.environ.pop("DBUS_SYSTEM_BUS_ADDRESS", None)
    _build_network()


def _write_files(certificates: Path) -> None:
    shutil.copytree(certificates, LAB / "tls")
    for directory in ("/run/out/1", "/run/out/2", "/run/dbus", "/run/state", "/var/agentx", "/var/lib"):
        os.makedirs(directory)
    for name, text in FILES.items():
        (LAB / name).parent.mkdir(exist_ok=True)
        (LAB / name).write_text(text)
        (LAB / name).chmod(0o755 if text.startswith("#!") else 0o600)
    NOTES.chmod(0o666)
    (LAB / "bin/waiting").symlink_to("/bin/sleep")  # for `vrrp_track_process`
    (LAB / "bin/link").symlink_to("ask")


def make_certificates(directory: Path) -> None:
    """Write N.pem with its key N.key, and both in N.both. Each signs itself, and is valid for `server`."""
    for name in ("0", "1", "2"):
        certificate, key = directory / f"{name}.pem", directory / f"{name}.key"
        run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
            f" -subj /CN=owner{name} -addext subjectAltName=DNS:server,IP:10.2.9.1"
            f" -out {certificate} -keyout {key}"
        )
        run(f"openssl pkey -in {key} -aes128 -passout pass:first -out {directory}/{name}.locked")
        (directory / f"{name}.both").write_text(certificate.read_text() + key.read_text())
        (directory / f"{name}.both").chmod(0o600)


def run(command: str, stdin: str = "") -> str:
    done = subprocess.run(command.split(), input=stdin, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{command}: {done.stdout[-2000:]}{done.stderr}")
    return done.stdout


@contextlib.contextmanager
def inside(side: str) -> Iterator[None]:
    """Make the sockets and processes of the body in another namespace. The body must not await."""
    namespaces.enter(side)
    try:
        yield
    finally:
        namespaces.enter("node")


def _set(**sysctls: int) -> None:
    for name, value in sysctls.items():
        Path("/proc/sys/net", *name.split("__")).write_text(str(value))


def _build_network() -> None:
    run("ip -batch -", "netns attach node 1\nnetns attach alias 1\nnetns add front\nnetns add back\n")
    commands = {side: ["link set lo up"] for side in ("node", "front", "back")}
    for number, side in SIDES.items():
        commands["node"].append(
            f"link add eth{number} address 02:00:00:00:0{number}:01 type veth"
            f" peer name far{number} address 02:00:00:00:0{number}:02 netns {side}"
        )
        for where, name, last in (("node", f"eth{number}", 1), (side, f"far{number}", 2)):
            commands[where] += [
                f"address add 172.16.{number}.{last}/24 dev {name}",
                f"address add fd00:{number}::{last}/64 dev {name}",
                *([] if name == "far3" else [f"link set {name} up"]),
            ]
    for number, name in enumerate(HOLDERS):
        commands["node"].append(f"link add {name} up address 02:00:00:01:00:0{number} type bridge")
    commands["node"] += [
        *(f"address add 172.16.{link}.{last}/24 dev eth{link}" for link in (0, 1) for last in (11, 12)),
        "route add default via 172.16.0.2", "route add local 10.1.0.0/16 dev lo",
        "route add 10.2.0.0/16 via 172.16.1.2", "route add fd02::/64 via fd00:1::2",
    ]  # fmt: skip
    for mark, link in ((1, 5), (2, 6)):
        commands["node"] += [
            f"route add 10.2.0.0/16 via 172.16.{link}.2 metric {link}",
            f"route add 10.2.0.0/16 via 172.16.{link}.2 table {link}",
            f"rule add fwmark {mark} table {link} priority {link}",
        ]
    commands["front"] += [
        "address add 172.16.0.3/24 dev far0", "address add 172.16.0.4/24 dev far0",
        "route add 10.1.0.0/16 via 172.16.0.1", "route add fd01::/64 via fd00::1",
        "route add 10.3.0.0/16 dev far0", "route add fd03::/64 dev far0",
    ]  # fmt: skip
    commands["back"] += [
        "route add local 10.2.0.0/16 dev lo", "route add local fd02::/64 dev lo",
        "route add default via 172.16.1.1", "route add default via fd00:1::1",
    ]  # fmt: skip
    for side in commands:
        with inside(side):
            _set(ipv4__conf__all__rp_filter=0, ipv4__conf__default__rp_filter=0, ipv4__icmp_ratemask=0)
            _set(ipv6__conf__default__accept_dad=0, ipv6__conf__default__router_solicitations=0)
    _set(ipv4__ip_forward=1, ipv6__conf__all__forwarding=1)
    for side, lines in commands.items():
        with inside(side):
            run("ip -batch -", "\n".join(lines) + "\n")
    with inside("back"):
        run("nft -f -", FAILURES)


# `probes` gets the first packet of each check. Those of clients were forwarded, and have a lower TTL.
FAILURES = """
table ip failures {
    chain refuse { meta l4proto tcp reject with tcp reset; reject; }
    chain probes { }
    chain input {
        type filter hook input priority 0
        ip daddr 10.2.2.0/24 goto refuse
        ip daddr 10.2.3.0/24 drop
        ip ttl 64 tcp flags syn / syn,ack goto probes
        ip ttl 64 meta l4proto { udp, icmp } goto probes
    }
}
"""
