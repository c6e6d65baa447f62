"""What `nft list ruleset` prints beside the daemon can be loaded again, with the nft(8) of Debian 12 and 13.

    PYTHONPATH=tests python -m lab.saved_rulesets 100 [--first SEED] [--dataplane ipvs]

Seed 0 has every feature. For a new table or kind of rule, add to FEATURES or OPTIONS the text that causes it.

The ruleset is saved while the daemon runs, after a stop and after a kill. It is loaded (`tests/unpack-nft`)
into an empty namespace and on the node, where a denied client then tries to connect.
"""

import argparse
import contextlib
import random
import re
import select
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

from keepalive_py.dataplane.nftables.saved_flowtable import LATE_DEVICES_SINCE
from keepalive_py.kernel.links import kernel_version
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import equal, eventually
from lab import firewall
from lab.access_cases import ALLOW, DENY, attempt, group
from lab.chain import CLIENT, PORT, SERVERS, VIP, VIP2, Chain, ask, both, service

PROGRAMS = firewall.NFT_12, firewall.NFT_13
DENIED = both("10.1.0.16")
SSH = 22
FIREWALL = f"""table inet filter {{
    chain input {{ type filter hook input priority 0; tcp dport {SSH} reject with tcp reset; }}
    chain marks {{ type filter hook prerouting priority -150; tcp dport 90 meta mark set 7; }}
}}
"""
LISTS = (
    group("allow", *CLIENT.values(), "10.9.0.0/16", "fd09::/64"),
    group("deny", *DENIED.values(), "0.0.0.0/8", "10.8.0.3-9", "240.0.0.0/4", "fd08::/64"),
)
LIMITS = "max_connections 50\nmax_connection_rate 1000"
PERSISTENT = "persistence_timeout 300"


def block(head, *lines):
    return "\n".join((f"{head} {{", *lines, "}\n"))


def router(number, *addresses, lines=()):
    usual = ("interface up", f"virtual_router_id {number}", "version 3", "advert_int 0.1", "no_accept")
    return block(f"vrrp_instance V{number}", *usual, *lines, block("virtual_ipaddress", *addresses))


def in_both_families(text):
    return text(4) + text(6)


# Lines of a virtual server, by IP version.
OPTIONS = (
    lambda _: "persistence_timeout 100",
    lambda version: f"{PERSISTENT}\npersistence_granularity {'255.255.240.0' if version == 4 else 60}",
    lambda _: "syn_proxy",
    lambda _: "sh-port",
)
# Parts of a file.
FEATURES = {
    "no_accept": router(9, "10.2.0.77") + router(10, "fe80::77", "fd07::77"),
    "vmac": router(11, "10.2.0.78", lines=["use_vmac"]) + router(12, "fe80::78", lines=["use_vmac"]),
    "marks": in_both_families(
        lambda v: service(
            v, 0, ALLOW, PERSISTENT, LIMITS, "ip_family inet" + "6" * (v == 6),
            block(f"real_server {SERVERS['c'][v]} 0"), head="fwmark 7", weights={"a": 1},
        )
    ),
    "all ports": in_both_families(
        lambda v: service(v, 0, DENY, PERSISTENT, LIMITS, "syn_proxy", head=f"{VIP2[v]} 0", to_port=0)
    ),
    "two ports": service(6, 91, PERSISTENT, block(f"real_server {SERVERS['a'][6]} {PORT + 1}")),
    "groups": in_both_families(
        lambda v: block(f"virtual_server_group g{v}", f"{VIP[v]} 92", f"{both('192.0.2.16')[v]}-19 93")
        + service(v, 0, DENY, head=f"group g{v}")
    ),
    "sctp": in_both_families(lambda v: service(v, 94, ALLOW, PERSISTENT, protocol="SCTP")),
    "direct": in_both_families(lambda v: service(v, 95, DENY, method="DR", to_port=95)),
    "syn proxy": in_both_families(lambda v: service(v, 96, "syn_proxy")),
    "limits": in_both_families(
        lambda v: service(v, 97, LIMITS, "syn_proxy") + service(v, 97, LIMITS, protocol="UDP", method="NAT")
    ),
    "cookies": block("global_defs", "syn_proxy_rate 0"),
    "replication": block(
        "session_replication", "member 10.3.0.1", "member 10.3.0.2", "local_range 10.200.0.0/16",
        "local_range fd00::ac8:0/112", "certificate CERTIFICATE", "key KEY",
    ),
    "clients": block("global_defs", "redispatch", "check_via_service"),
    "flowtable": block("flowtable"),
    "marking": block("global_defs", "nftables_ipvs", "nftables_counters"),
    "unowned": block("global_defs", "nftables_unowned"),
}  # fmt: skip


def draw_features(seed, dataplane):
    """Replication turns the flowtable off, so seed 1 has that."""
    generator = random.Random(seed)
    chosen = {name for name in FEATURES if seed == 0 or generator.random() < 0.5}
    if seed < 2:
        chosen = chosen - {"unowned", "cookies"} if seed == 0 else (chosen | {"flowtable"}) - {"replication"}
    return sorted(chosen - {"flowtable" if dataplane == "ipvs" else "direct"})


def draw_services(generator, first_port):
    """Return virtual servers with access lists, by IP version, port and protocol."""
    services = {}
    for number, scheduler in enumerate(generator.sample(("rr", "wrr", "sh", "mh", "dh", "fo") * 2, 8)):
        key = version, port, protocol = (4, 6)[number % 2], first_port + number, ("TCP", "UDP")[number > 5]
        lines = [option(version) for option in OPTIONS if generator.random() < 0.4]
        lines = [each for each in lines if each != "sh-port" or scheduler == "sh"]
        services[key] = service(
            version, port, *generator.sample((ALLOW, DENY), generator.randint(1, 2)), *lines,
            weights={name: generator.randint(1, 4) for name in generator.sample(list(SERVERS), 2)},
            method="FNAT" if "syn_proxy" in lines else generator.choice(("NAT", "FNAT")),
            scheduler=scheduler, protocol=protocol,
        )  # fmt: skip
    return services


def nft(host, program, text, *options):
    done = host.call(
        subprocess.run, [program, *options, "-f", "-"], input=text, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, f"{program} exits with {done.returncode}\n{done.stderr[:3000]}"
    return done.stdout


def require_firewall(host):
    with host.call(socket.create_server, ("127.0.0.1", SSH)), host.call(socket.socket) as client:
        assert client.connect_ex(("127.0.0.1", SSH)), "the host's firewall is not in force"


def require_boot(program, saved):
    """Load a listing into an empty namespace."""
    with contextlib.closing(Namespace("boot")) as booted:
        if "flowtable" in saved and kernel_version() < LATE_DEVICES_SINCE:  # see `saved_flowtable`
            names = re.findall(r'[^\s,"]+', re.search(r"devices = \{(.*?)\}", saved)[1])
            booted.ip(*(f"link add name {name} type veth" for name in names))
        nft(booted, program, saved)
        require_firewall(booted)


class Trial:
    def __init__(self, chain, seed, dataplane):
        self.chain, self.generator = chain, random.Random(seed)
        certificate, key = create_certificate(chain.daemon.directory)
        self.features = draw_features(seed, dataplane)
        text = "".join(FEATURES[name] for name in self.features)
        self.text = text.replace("CERTIFICATE", str(certificate)).replace("KEY", str(key))
        self.services, self.dataplane = {}, dataplane
        chain.use(dataplane, "--dont-release-ipvs")
        for version in DENIED:
            chain.add_clients(version, [16])
        nft(chain.node, PROGRAMS[0], FIREWALL)

    def run(self, services):
        self.services = services
        self.chain.run(*LISTS, self.text, *services.values())
        for name, address in (("no_accept", "10.2.0.77"), ("no_accept", "fe80::77"), ("vmac", "fe80::78")):
            if name in self.features:
                eventually(
                    lambda text=address: text in self.listing(), within=30, what=self.chain.daemon.tail
                )
        self.require_lists()

    def listing(self, program=PROGRAMS[0]):
        return nft(self.chain.node, program, "list ruleset")

    def require_lists(self):
        """Each service answers the admitted client, and not the denied one, which has asked before it."""
        denied = [
            attempt(self.chain, DENIED[v], VIP[v], port, protocol) for v, port, protocol in self.services
        ]
        for key in self.services:
            eventually(lambda key=key: self.is_served(*key), within=30, what=f"an answer of {key}")
        streams = [each for each in denied if each.type == socket.SOCK_STREAM]
        readable, writable, _ = select.select(denied, streams, [], 0)
        served = [
            each for each in {*readable, *writable} if not each.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        ]
        assert not served, f"a denied client is served: {served}"
        for each in denied:
            each.close()

    def is_served(self, version, port, protocol):
        with contextlib.suppress(OSError), self.chain.open(self.chain.client, version, protocol) as client:
            client.settimeout(0.5)
            client.bind((CLIENT[version], 0))
            client.connect((VIP[version], port))
            return ask(client)

    def save(self):
        """Return the listing of each program. That of the older must also survive an upgrade of Debian."""
        # The older one comes last, because it crashes when it lists what the newer one has loaded.
        saved = {program: self.listing(program) for program in reversed(PROGRAMS)}
        for program, text in (*saved.items(), (PROGRAMS[1], saved[PROGRAMS[0]])):
            require_boot(program, text)
        return saved

    def restart_firewall(self, program, saved):
        """The daemon writes its tables between the flush and the load, and they differ from those saved."""
        node = self.chain.node
        ours = firewall.tables(node) - {"filter"}
        firewall.flush_ruleset(node)
        equal(lambda: ours - firewall.tables(node), set(), within=30, what="the tables that are missing")
        for text in (saved, f"flush ruleset\n{saved}"):
            nft(node, program, text)
            require_firewall(node)
            self.require_lists()

    def boot_node(self, saved):
        for program, text in saved.items():
            nft(self.chain.node, program, f"flush ruleset\n{text}")
            require_firewall(self.chain.node)
            self.require_lists()

    def require_gone(self, ports):
        pattern = "|".join(rf"{re.escape(address)} \. {port}\b" for port in ports for address in VIP.values())

        def remains():  # what packets have added expires, or only counts
            sets = re.findall(r"\t(?:set|map) .*?\n\t}", self.listing(), re.DOTALL)
            return [each for each in sets if "dynamic" not in each and re.search(pattern, each)]

        equal(remains, [], within=30, what="the sets with removed services")

    def play(self):
        """Return the names of the tables that were saved."""
        chain, first, second = self.chain, *(draw_services(self.generator, port) for port in (100, 102))
        self.run(first)
        names, running = firewall.tables(chain.node), self.save()
        self.run(second)
        for program, text in running.items():
            self.restart_firewall(program, text)
        self.require_gone((100, 101))
        self.save()
        chain.daemon.stop()
        stopped = self.save()
        assert not any("flags owner" in text for text in stopped.values())
        self.boot_node(stopped)
        self.run(first)
        self.require_gone((108, 109))
        chain.daemon.kill()
        self.boot_node(self.save())
        self.boot_node(running)
        self.clean_up()
        return {name.strip() for name in names}

    def clean_up(self):
        node = self.chain.node
        if self.dataplane == "ipvs":  # its kernel has the dummies of the announcer
            node.ip("link add kavip type dummy")
        self.chain.ctl("clean-up", "--state-directory", str(self.chain.daemon.directory / "state"))
        assert firewall.tables(node) == {"filter"}
        assert not re.search("vrrp|kavip", node.output(["ip", "link"]))
        assert not Path("/proc/net/ip_vs").exists() or len(node.proc_net("ip_vs").splitlines()) == 3


def run_trial(directory, seed, dataplane, play=Trial.play):
    with contextlib.closing(Chain(directory, dataplane)) as chain:
        trial = Trial(chain, seed, dataplane)
        try:
            return play(trial)
        except AssertionError as error:
            error.add_note(f"seed {seed} with {trial.features}: see {directory}\n{chain.daemon.tail()}")
            raise


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--dataplane", default="nftables", choices=("nftables", "ipvs"))
    given = parser.parse_args()
    for seed in range(given.first, given.first + given.count):
        directory = Path(tempfile.mkdtemp(prefix="rulesets-"))
        print(f"seed {seed}: {len(run_trial(directory, seed, given.dataplane))} tables", flush=True)
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
