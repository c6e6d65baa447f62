"""One mistake in a right file: the kit with described servers must end as the daemon does with real ones.

The real servers are nginx, Redis and memcached, in namespaces where /etc/keepalived has the daemon's files.
"""

import argparse
import asyncio
import os
import random
import re
import shutil
import sys
import time
import warnings
from collections import Counter
from pathlib import Path

import structlog

from keepalive_py.lab.waiting import eventually
from keepalive_py.testing import DescribedServer, KitWarning, VirtualClock, run_daemon
from lab.check_site import LIMIT, Site, check

ETC = Path("/etc/keepalived")
HOSTS = ("10.0.0.1", "10.0.0.2", "[fd00::1]")
SET_UP = """
mount -t tmpfs -o mode=755 run /run; mount -t tmpfs -o mode=755 etc /etc/keepalived
mount -t tmpfs -o mode=755 state /var/lib; mkdir /var/lib/nginx
ip link set lo up; ip link add void up type veth peer name far; ip link set far up; ip link set void arp off
for each in 10.0.0.1 10.0.0.2 fd00::1; do ip address add $each dev lo; done
ip address add 10.9.9.9 dev void; ip route add default dev void; ip -6 route add default dev void
exec "$@"
"""
WEB = {80: "", 443: "ssl", 81: "proxy_protocol", 444: "ssl proxy_protocol"}
NGINX = """daemon off; master_process off; pid nginx.pid; events {}
http { access_log off; server { %s
    ssl_certificate certificate.pem; ssl_certificate_key key.pem;
    location = /health { return 200 ok; } location = /idle { return 204; } location / { return 404; }
} }"""
SCRIPTS = {
    "pass.sh": "#!/bin/sh\n",
    "fail.sh": "#!/bin/sh\nexit 1\n",
    "good.py": "async def check(target):\n    return True\n",
    "broken.py": "import no_such_library\n",
}
URL = check("url", "path /health", "status_code 200", "digest 444bcb3a3fcf8389296c49467f27e1d6")
RIGHT = [
    (80, check("HTTP_GET", URL)),
    (80, check("HTTP_GET", check("url", "path /health?full", "regex ^ok"))),
    (80, check("TCP_CHECK")),
    (80, check("PING_CHECK")),
    (80, check("MISC_CHECK", f"misc_path {ETC}/pass.sh", "misc_timeout 2")),
    (80, check("PYTHON_CHECK", f"call {ETC}/good.py:check")),
    (443, check("SSL_GET", URL)),
    (443, check("SSL_GET", URL, "tls_verify", f"tls_ca {ETC}/ca.pem", "sni_name server.test")),
    (81, check("HTTP_GET", URL, "proxy_protocol v1")),
    (444, check("SSL_GET", URL, "proxy_protocol v2")),
    (6379, check("REDIS_CHECK")),
    (11211, check("EXPECT_CHECK", r'send "version\r\n"', 'expect "VERSION "')),
]
PORTS = (*WEB, 6379, 11211, 8080)
OPENING = r"(?<=_GET \{\n)|(?<=(?:TCP|DIS|ECT)_CHECK \{\n)"
# A pattern, and what may replace one of its matches.
MISTAKES = {
    "path": ("/health", ["/healthz", "/idle", "/"]),
    "status": ("status_code 200", ["status_code 204", "status_code 20", "status_code 200-299"]),
    "content": (r"444b|(?<=\^)ok|VERSION|version", ["555b"]),
    "connect_port": (OPENING, [f"connect_port {port}\n" for port in PORTS]),
    "connect_ip": (OPENING, ["connect_ip 10.0.0.11\n", "connect_ip 10.0.0.2\n"]),
    "server port": (r"(?<=\.0\.\d )\d+", list(map(str, PORTS))),
    "server address": (r"10\.0\.0\.\d|fd00::1", ["10.0.0.11", "10.0.0.300", "fd00::2"]),
    "TLS": ("HTTP_GET", ["SSL_GET"]),
    "no TLS": ("SSL_GET", ["HTTP_GET"]),
    "certified name": ("server.test", ["other.test"]),
    "PROXY header": (r"(?<=_GET \{\n)", ["proxy_protocol v1\n", "proxy_protocol v2\n"]),
    "no PROXY header": ("proxy_protocol v.", [""]),
    "protocol": (
        "(TCP|REDIS|PING)_CHECK",
        ["SMTP_CHECK", "REDIS_CHECK", "DNS_CHECK", "UDP_CHECK", "TCP_CHECK"],
    ),
    "script": ("pass.sh", ["fail.sh", "gone.sh", "good.py"]),
    "function": ("good.py:check", ["gone.py:check", "good.py:chek", "broken.py:check"]),
    "weight": (r"weight \d", ["wieght 3", "weight -1", "weight 0", "weight 7;", "weight"]),
    "brace": (r"\}\n| \{", ["\n"]),
    "obsolete line": ("lb_kind NAT", ["lb_kind NAT\nnat_mask 255.255.255.0", "", "lb_kind NAT;"]),
    "include": (r"conf\.d/\*", ["conf/*", "conf.d/gone", "conf.d/x*"]),
    "fixed setting": ("script_user root", ["script_user root\ninstance other"]),
}


def described():
    for host in HOSTS:
        for port, words in WEB.items():
            tls, pages = "ssl" in words and "server.test", {"/health": "ok", "/idle": 204}
            yield DescribedServer(f"{host}:{port}", pages=pages, tls=tls, proxy_protocol="proxy" in words)
        yield DescribedServer(f"{host}:6379", "redis")
        yield DescribedServer(f"{host}:11211", "tcp", pages={"version": "VERSION 1.6\r\n"})


def start_servers(site):
    site.create_certificate()
    listen = "".join(f"listen {host}{port} {words};" for port, words in WEB.items() for host in ("", "[::]:"))
    site.start(80, "nginx", "-p", site.directory, "-e", "log", "-c", site.write("nginx.conf", NGINX % listen))
    site.start(6379, "redis-server", "--save", "", "--protected-mode", "no")
    site.start(11211, "memcached", "-u", "root")


def service(address, servers):
    pace = "delay_loop 0.2\nwarmup 0\nfall 1\nconnect_timeout 2"
    blocks = (
        check(f"real_server {host} {port}", f"weight {weight}", text) for host, port, weight, text in servers
    )
    return (
        check(f"virtual_server {address} 80", "lb_algo wrr\nlb_kind NAT\nprotocol TCP", pace, *blocks) + "\n"
    )


def generate(seed):
    """Return the name of the mistake, the right text and the wrong one."""
    chance, name = random.Random(seed), list(MISTAKES)[seed % len(MISTAKES)]
    pattern, replacements = MISTAKES[name]
    while True:
        chosen = zip(HOSTS, chance.sample(RIGHT, 3), strict=True)
        servers = [(host.strip("[]"), port, chance.randint(1, 5), text) for host, (port, text) in chosen]
        right = check("global_defs", "enable_script_security", "script_user root")
        right += f"\ninclude {ETC}/conf.d/*.conf\n" + service("192.0.2.10", servers[:2])
        right += service("2001:db8::10", servers[2:])
        if places := list(re.finditer(pattern, right)):
            start, end = chance.choice(places).span()
            if (wrong := right[:start] + chance.choice(replacements) + right[end:]) != right:
                return name, right, wrong


def real_table(node):
    """Return the table when each check has ended a run that began after this call."""
    began = time.time()

    def rows():
        servers = node.get("/v1/servers")["servers"]
        checks = [each for row in servers for each in row["checks"]]
        return (
            all((each["last_at"] or 0) - (each["duration_seconds"] or 0) > began for each in checks)
            and servers
        )

    table = {}
    for row in eventually(rows, within=LIMIT, what=node.tail, every=0.1):
        protocol = row["service"].split(":")[-2].upper()
        name, server = (
            re.sub(r"\[([\d.]+)\]|:(?:tcp|udp)", r"\1", row[key]) for key in ("service", "server")
        )
        table.setdefault(f"{protocol} {name}", {}).update({server: row["weight"]} if row["alive"] else {})
    return table


def by_daemon(node, right, wrong):
    node.run(right)
    before = real_table(node)
    node.config.write_text(wrong)
    return before, not node.ctl("reload").startswith("refused"), real_table(node)


async def by_kit(checkout, right, wrong):
    (path := checkout / "keepalived.conf").write_text(right)
    clock = VirtualClock()
    async with run_daemon(path, servers=described(), clock=clock) as lb:
        await lb.advance(1.5)
        before, is_accepted = await lb.table(), await lb.reload(wrong)
        await lb.advance(3.5)
        outcome = before, is_accepted, await lb.table()
    clock.close()
    return outcome


def compare(seeds):
    site, checkout, counts = Site(Path("/run")), Path("/run/checkout"), Counter()
    start_servers(site)
    (ETC / "conf.d").mkdir()
    (ETC / "conf.d/mail.conf").write_text(service("192.0.2.11", [("10.0.0.1", 80, 1, "")]))
    for name, text in SCRIPTS.items():
        site.write(ETC / name, text, 0o755 if name.endswith(".sh") else 0o644)
    shutil.copytree(ETC, checkout)
    shutil.copy(site.ca, ETC)
    node = site.create_node()
    for seed in seeds:
        name, right, wrong = generate(seed)
        real = by_daemon(node, right, wrong)
        site.call("mount", "-t", "tmpfs", "hidden", ETC)
        simulated = asyncio.run(by_kit(checkout, right, wrong))
        site.call("umount", ETC)
        assert sum(map(len, real[0].values())) == 4, f"a right file fails: {right}{node.tail()}"
        counts["refused" if not real[1] else "harmless" if real[0] == real[2] else "another table"] += 1
        if real != simulated:
            counts["WRONG"] += 1
            print(f"WRONG seed {seed}, {name}:\n{wrong}daemon: {real}\nkit:    {simulated}", flush=True)
    print(", ".join(f"{name}: {count}" for name, count in counts.items()))
    return int("WRONG" in counts)


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.inside:  # all processes end with the first of the namespace
        command = [sys.executable, "-m", __spec__.name, "--inside", *sys.argv[1:]]
        os.execvp(
            "unshare",
            ["unshare", "-nmpf", "--kill-child", "--mount-proc", "sh", "-ec", SET_UP, "sh", *command],
        )
    warnings.simplefilter("ignore", KitWarning)
    with structlog.testing.capture_logs():
        return compare(range(args.first, args.first + args.count))


if __name__ == "__main__":
    sys.exit(main())
