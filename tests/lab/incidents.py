"""python -m lab.incidents [NAME...]: play incidents on the monitored cluster of docs/first-cluster.md.

Prometheus, Alertmanager and blackbox_exporter run the files of examples/monitoring. The cluster also serves
HTTPS, and each incident gets a new one. Real clients are the oracle: an incident that fails a tenth of a
service's clients for three minutes must send one or two notifications that page, and any other none. Only a
dead daemon and the loss of the monitoring itself may page in any case.
"""

import argparse
import asyncio
import contextlib
import json
import random
import shutil
import signal
import ssl
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

from aiohttp import web
from isolation import isolate

from keepalive_py.lab.namespace import link
from lab.debian import ROOT
from lab.soak import guide
from lab.soak.guide import NODES
from lab.soak.silent_faults import Cluster
from lab.soak.site import HASH_HEADERS, SHARED, STATE, VIP
from lab.systemd import UNITS

DURATION = 240  # s of an incident
JUDGED = (40, 220)  # the three minutes in which its clients are counted
RATE = 3  # new clients a second, for each port
CLIENT_TIMEOUT = 4.5  # s
PORTS = (80, 443)
MONITORING = ("prometheus", "prometheus-alertmanager", "prometheus-blackbox-exporter")
NGINX = """server {
    listen 80; listen 443 ssl; ssl_certificate /etc/web.pem; ssl_certificate_key /etc/web.key;
    root /var/www/html;
    location / {
        if (-f /run/failing) { return 500; }
        if (-f /run/slow) { proxy_pass http://127.0.0.1:8080; }
    }
}
"""
NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
AUTHORITY = f"openssl req -x509 {NEW_KEY} -subj /CN=authority -keyout /root/ca.key -out /root/ca.pem"
CERTIFICATE = f"""cd /root
openssl req {NEW_KEY} -subj /CN=web -addext subjectAltName=IP:{VIP} -keyout web.key |
openssl x509 -req -copy_extensions copy -CA ca.pem -CAkey ca.key -days %d -out web.pem"""


class MonitoredCluster(Cluster):
    """`pages` and `tickets` have the time and the alerts of each notification."""

    def __init__(self, directory):
        super().__init__(directory, "nftables")
        self.pages, self.tickets, self.visits = [], [], []

    def adapt(self, script):
        script = script.replace("sysctl net.ipv4.fib_multipath_hash_policy=1", HASH_HEADERS)
        return super().adapt(script).replace("cp monitoring/", f"cp {ROOT}/examples/monitoring/")

    def build(self):
        self.set_up_machines()
        self._connect_logins()
        self.node[1].shell(f"mkdir -p {STATE}; mount -t tmpfs -o size=4m state {STATE}")
        guide.follow(self.machines, self.adapt)
        for machine in (self.client, *self.switch.values()):
            machine.shell(HASH_HEADERS)
        self.client.shell("ip route add local 198.51.100.0/24 dev lo")
        self._add_https()
        self._serve(self.client, 5001, self._take_notification)
        guide.follow(self.machines, self._add_https_probe, steps=[8])

    def _connect_logins(self):
        self.bridge.ip("link add logins up type bridge forward_delay 0")
        for number, machine in (*self.node.items(), (9, self.client)):
            link(self.bridge, f"login{number}", machine.namespace, "eth0")
            self.bridge.ip(f"link set login{number} master logins")
            machine.namespace.ip(f"address add 10.9.0.{number}/24 dev eth0")
        self.client.write(
            "/etc/hosts", "127.0.0.1 localhost\n" + "".join(f"10.9.0.{n} node{n}\n" for n in NODES)
        )
        for unit in MONITORING:
            text = Path(f"/lib/systemd/system/{unit}.service").read_text()
            # A process in a chroot cannot make a user namespace.
            self.client.write(f"{UNITS}/{unit}.service", text.replace("PrivateUsers=true", ""))

    def _add_https(self):
        self.client.shell(f"{AUTHORITY}; cat /root/ca.pem >>/etc/ssl/certs/ca-certificates.crt")
        for server in self.server.values():
            server.write("/etc/nginx/sites-available/default", NGINX)
            self._serve(server, 8080, answer_slowly)
        self.renew_certificate(days=9)
        self.without_https = self.node[1].path(SHARED).read_text()
        https = self.without_https.replace(" 80 {", " 443 {").replace("HTTP_GET", "SSL_GET")
        self.node[1].write(SHARED, self.without_https + https)
        self.ctl(1, "cluster config put")

    def _add_https_probe(self, script):
        pages = f"""sed -i 's#/probe"]#/probe", "https://{VIP}/probe"]#' /etc/prometheus/prometheus.yml\n"""
        return self.adapt(script).replace("systemctl restart prom", f"{pages}systemctl restart prom")

    def renew_certificate(self, days):
        self.client.shell(CERTIFICATE % days)
        for server in self.server.values():
            for name in ("web.pem", "web.key"):
                shutil.copy(self.client.path(f"/root/{name}"), server.path("/etc"))
            server.shell("systemctl reload nginx")

    def _serve(self, machine, port, handler):
        async def start():
            runner = web.ServerRunner(web.Server(handler, access_log=None))
            await runner.setup()
            await web.TCPSite(runner, "127.0.0.1", port).start()

        machine.namespace.run(start())

    async def _take_notification(self, request):
        alerts = json.loads(await request.read())["alerts"]
        names = sorted({each["labels"]["alertname"] for each in alerts if each["status"] == "firing"})
        (self.pages if request.path == "/page" else self.tickets).append((time.monotonic(), names))
        return web.Response()

    @contextlib.contextmanager
    def clients(self):
        trust = ssl.create_default_context(cafile=self.client.path("/root/ca.pem"))

        async def visit(port):
            began, is_served = time.monotonic(), False
            source = (f"198.51.100.{random.randint(10, 200)}", 0)
            with contextlib.suppress(OSError):
                async with asyncio.timeout(CLIENT_TIMEOUT):
                    tls = trust if port == 443 else None
                    reader, writer = await asyncio.open_connection(VIP, port, local_addr=source, ssl=tls)
                    with contextlib.closing(writer):
                        writer.write(b"GET /probe HTTP/1.0\r\n\r\n")
                        is_served = (await reader.read()).startswith(b"HTTP/1.1 200")
            self.visits.append((began, port, is_served))

        async def keep_visiting():
            async with asyncio.TaskGroup() as group:
                while True:
                    for port in PORTS:
                        group.create_task(visit(port))
                    await asyncio.sleep(1 / RATE)

        running = asyncio.run_coroutine_threadsafe(keep_visiting(), self.client.namespace.loop)
        try:
            yield
        finally:
            running.cancel()

    def failed_share(self, port, begin, end):
        results = [is_served for at, to, is_served in self.visits if to == port and begin <= at < end]
        return results.count(False) / len(results)


async def answer_slowly(_):
    await asyncio.sleep(6)
    return web.Response(text="late")


def kill_for_good(machine, unit):
    machine.write(f"{UNITS}/{unit}.service.d/dead.conf", "[Service]\nRestart=no\n")
    machine.shell(f"systemctl daemon-reload; systemctl kill --signal=KILL {unit}")


def drop_forwarded(machine, match):
    machine.shell(
        f"nft 'table inet wall {{ chain c {{ type filter hook forward priority 0; {match} drop; }}; }}'"
    )


def hung_server(site):
    site.server[2].shell("systemctl kill --signal=STOP nginx")


def server_errors(site):
    site.server[2].shell("touch /run/failing; sleep 16; rm /run/failing")


def mtu_black_hole(site):
    drop_forwarded(site.switch[1], "iifname eth1 ip saddr 192.0.2.0/24 meta length > 1400")


def old_file(site):
    site.node[1].write(SHARED, site.without_https)
    site.node[1].shell("systemctl restart keepalive-py")


def filtered_route(site):
    site.client.shell(f"ip route add unreachable {VIP} metric 1")


def slow_pool(site):
    for server in site.server.values():
        server.shell("touch /run/slow")


def expired_web_certificate(site):
    site.renew_certificate(days=0)


def firewall_drops(site):
    drop_forwarded(site.node[1], "")


def dead_daemon(site):
    kill_for_good(site.node[1], "keepalive-py")
    site.server[2].shell("systemctl stop nginx")


def dead_bird(site):
    kill_for_good(site.node[1], "bird")


def full_disk(site):
    site.node[1].shell(f"cat /dev/zero >{STATE}/filler || true")
    site.ctl(2, "weight 10.3.0.11 2")


def clock_ahead(site):
    """All machines have one clock, so only the daemon's is moved."""
    node = site.node[2]
    node.write(
        "/opt/ahead/sitecustomize.py", "import time\nnow = time.time\ntime.time = lambda: now() + 7200\n"
    )
    node.write(f"{UNITS}/keepalive-py.service.d/ahead.conf", "[Service]\nEnvironment=PYTHONPATH=/opt/ahead\n")
    node.shell("systemctl daemon-reload; systemctl restart keepalive-py")
    site.wait(lambda: "clocks_differ" in site.problems(2), "the warning")


def expired_api_certificate(site):
    site.node[1].shell(
        "cd /etc/keepalive_py; openssl x509 -in api.pem -key api.key -days 0 -out /run/api.pem"
    )
    ended = site.node[1].path("/run/api.pem").read_text()
    for n, node in site.node.items():
        node.write("/etc/keepalive_py/api.pem", ended)
        site.ctl(n, "reload")
        site.wait(lambda n=n: "certificate_expires" in site.problems(n), "the warning")
    site.client.write("/etc/prometheus/keepalive_py-ca.pem", ended)  # Prometheus then connects anew


def dead_pool(site):
    for server in site.server.values():
        server.shell("systemctl stop nginx")


def maintenance(site):
    site.ctl(1, "drain --node --reason memory --wait 60s")
    time.sleep(15)  # for one scrape
    site.node[1].shell(
        "systemctl stop keepalive-py bird etcd; for I in 0 1 2 3; do ip link set eth$I down; done"
    )


def cut_off_node(site):
    site.node[1].shell("tc qdisc add dev eth3 root pfifo limit 0")


MAY_PAGE = (dead_daemon, expired_api_certificate, cut_off_node)
INCIDENTS = {
    each.__name__: each
    for each in (
        hung_server, server_errors, mtu_black_hole, old_file, filtered_route, slow_pool,
        expired_web_certificate, firewall_drops, dead_daemon, dead_bird, full_disk, clock_ahead,
        expired_api_certificate, dead_pool, maintenance, cut_off_node,
    )
}  # fmt: skip


class Result(NamedTuple):
    """`shares` of failed clients are by port. Notifications have their seconds after the incident's begin."""

    name: str
    shares: list
    pages: list
    tickets: list

    @property
    def is_right(self):
        if max(self.shares) >= 0.1:
            return 1 <= len(self.pages) <= 2
        return len(self.pages) <= (2 if INCIDENTS[self.name] in MAY_PAGE else 0)

    def __str__(self):
        shares = ", ".join(f"{share:.0%}" for share in self.shares)
        verdict = "right" if self.is_right else "WRONG"
        return f"{verdict} {self.name}: failed {shares}; pages {self.pages}; tickets {self.tickets}"


def play(name, directory, duration=DURATION):
    with MonitoredCluster(directory) as site:
        try:
            site.build()
            with site.clients():
                began = time.monotonic()
                INCIDENTS[name](site)
                time.sleep(began + duration - time.monotonic())
        finally:
            site.save_logs()
        shares = [site.failed_share(port, *(began + second for second in JUDGED)) for port in PORTS]
        pages, tickets = (
            [(round(at - began), names) for at, names in sent] for sent in (site.pages, site.tickets)
        )
        return Result(name, shares, pages, tickets)


def run(name, args):
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the machines are removed
    with tempfile.TemporaryDirectory(prefix="incident.") as temporary:
        directory = Path(args.keep or temporary, name)
        directory.mkdir(parents=True)
        result = play(name, directory, args.duration)
    print(result, flush=True)
    return result.is_right


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of: {', '.join(INCIDENTS)}")
    parser.add_argument("--jobs", type=int, default=1, help="clusters side by side")
    parser.add_argument("--duration", type=int, default=DURATION, help="seconds of each incident")
    parser.add_argument("--keep", metavar="DIRECTORY", help="save the nodes' logs")
    arguments = parser.parse_args()
    chosen = arguments.names or list(INCIDENTS)
    isolate()
    with ProcessPoolExecutor(arguments.jobs) as pool:
        sys.exit(not all(list(pool.map(run, chosen, [arguments] * len(chosen)))))
