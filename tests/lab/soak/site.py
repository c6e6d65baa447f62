"""The system of the guide, with more services and shorter timers."""

import asyncio
import contextlib
import json
import re
import socket
import subprocess
import time

from keepalive_py.client.blocking import Client
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from lab import neighbour, table
from lab.debian import Machine
from lab.soak import guide
from lab.soak.guide import NODES, SERVERS, SWITCHES
from lab.systemd import UNITS

VIP, SHOP, UDP_PORT, RANGE = "192.0.2.10", "192.0.2.11", 5300, "10.200.0.0/16"
SHARED, OWN = "/etc/keepalived/keepalived.conf", "/etc/keepalived/keepalive_py.conf"
STATE, LOG = "/var/lib/keepalive_py", "/var/log/keepalive-py.log"
INTERFACES = ("kavip", "kadrain", "kahold", "kalocal")
SERVICE = r'([\d.]+) \. (\d+) comment "number=(\d+)'  # in nftables
SERVER = r'(0x\w+) \. 10\.3\.0\.1(\d) \. \d+ comment "position=\d+ method=FNAT weight=(\d+)'
LINKS_AND_ROUTES = 0x41  # RTMGRP_LINK and RTMGRP_IPV4_ROUTE
PATIENCE = 90.0  # s for any condition
# Operations follow each other within seconds, and all machines share the processors of this one.
ANNOUNCER = "hold_down 1\ndamping_half_life 0\ndrain_time 1\npoll 1\nconfirm_time 2\nbfd_interval 600\n"
DROP_INS = {
    "keepalive-py": f"[Unit]\nStartLimitIntervalSec=0\n[Service]\nStandardError=append:{LOG}\n",
    "keepalive-py-realserver": f"[Unit]\nStartLimitIntervalSec=0\n[Service]\nStandardError=append:{LOG}\n",
    "bird": "[Unit]\nStartLimitIntervalSec=0\n[Service]\nNice=-10\n",
    "nginx": "[Unit]\nStartLimitIntervalSec=0\n",
    "etcd": "[Unit]\nStartLimitIntervalSec=0\n[Service]\nEnvironment=GOMAXPROCS=1 "
    "ETCD_HEARTBEAT_INTERVAL=250 ETCD_ELECTION_TIMEOUT=1500\n",
}
REGISTER = """[Unit]\nStartLimitIntervalSec=0\n[Service]
ExecStart=/usr/local/bin/keepalive-ctl register shop 10.3.0.1%d:80 --cluster web \
    --endpoint https://10.3.0.1:2379 --ca /etc/etcd.pem --certificate /etc/etcd.pem --key /etc/etcd.key
"""
# A veth passes on the hash of the sender's socket, which changes with a retransmission.
HASH_HEADERS = "sysctl -q net.ipv4.fib_multipath_hash_fields=0x37 net.ipv4.fib_multipath_hash_policy=3"


class Echo(asyncio.DatagramProtocol):
    def __init__(self, number):
        self.number = number

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, sender):
        self.transport.sendto(b"%d" % self.number, sender)


class Site(contextlib.ExitStack):
    """`weights` are by server, `registered` the servers of SHOP, and `extra_port` one more service of VIP.
    `moves` are the times at which a route or link of the switches or the client has changed."""

    def __init__(self, directory, dataplane):
        super().__init__()
        self.directory, self.dataplane, self.machines = directory, dataplane, {}
        self.weights, self.registered, self.extra_port = {1: 1, 2: 1}, set(), 0
        self.moves = []
        self._route_listeners = []
        self._neighbour_text = ""

    def set_up_machines(self):
        for name in guide.NAMES:
            self.machines[name] = self.enter_context(contextlib.closing(Machine(name, self.directory)))
        self.client = self.machines["client"]
        self.node, self.switch, self.server = (
            {number: self.machines[f"{kind}{number}"] for number in numbers}
            for kind, numbers in (("node", NODES), ("switch", SWITCHES), ("server", SERVERS))
        )
        self.bridge = self.enter_context(contextlib.closing(Namespace("bridge")))
        guide.wire(self.machines, self.bridge)
        for machine in self.machines.values():
            for unit, text in DROP_INS.items():
                machine.write(f"{UNITS}/{unit}.service.d/soak.conf", text)
        for node in self.node.values():  # the kernel may lack the module dummy
            for name in INTERFACES:
                node.shell(f"ip link add {name} type dummy || ip link add {name}2 up type veth peer {name}")

    def build(self, *, has_neighbour=False):
        self.set_up_machines()
        guide.follow(self.machines, self.adapt)
        self._template = self.node[1].path(SHARED).read_text()
        for machine in (self.client, *self.switch.values()):
            machine.shell(HASH_HEADERS)
            machine.namespace.call(self._watch_routes, machine.namespace)
        for node in self.node.values():
            self._log_entries(node)
        self.client.shell("sysctl -q net.ipv4.fib_multipath_hash_seed=1 || true")  # since Linux 6.11
        for number, server in self.server.items():
            for name in ("etcd.pem", "etcd.key"):
                server.write(f"/etc/{name}", self.node[1].path(f"/etc/etcd/{name}").read_text(), 0o600)
            server.write(f"{UNITS}/register.service", REGISTER % number)
            self.register(number, is_member=True)
            loop, address = server.namespace.loop, ("0.0.0.0", UDP_PORT)
            server.namespace.run(loop.create_datagram_endpoint(lambda number=number: Echo(number), address))
        if has_neighbour:
            self._start_neighbour()
        self.publish(1, "--at-once")

    def _start_neighbour(self):
        def set_drain(server, is_drained):
            for node in self.node.values():
                client = Client(str(node.path("/run/keepalive_py/control.sock")))
                if is_drained:
                    client.post("/v1/overrides", action="drain", server=server, local=True)
                else:
                    client.delete("/v1/overrides", server=server)

        restless = self.enter_context(neighbour.Neighbour("10.3.0."))
        restless.start(
            self.server[1].namespace, "eth0", [node.namespace for node in self.node.values()], set_drain
        )
        local = re.search("laddr_group_name .*", self._template)[0]
        self._neighbour_text = restless.text("192.0.2.99", "lvs_method FNAT", local)

    def _watch_routes(self, space):
        changes = self.enter_context(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE))
        changes.bind((0, LINKS_AND_ROUTES))
        changes.setblocking(False)
        self._route_listeners.append((space, changes))
        space.loop.add_reader(changes, self._note_moves, changes)
        self.callback(space.call, space.loop.remove_reader, changes)

    def _note_moves(self, changes):
        with contextlib.suppress(BlockingIOError):
            while changes.recv(1):
                self.moves.append(time.time())

    def last_move(self):
        """Return the time of the last change, also if its notification has not been read yet."""
        for space, changes in self._route_listeners:
            space.call(self._note_moves, changes)
        return max(self.moves)

    def _log_entries(self, node):
        command = ["conntrack", "-E", "-o", "timestamp", "-s", "198.51.100.0/24"]
        with open(self.directory / f"{node.name}.conntrack", "w") as log:
            process = node.namespace.call(subprocess.Popen, command, stdout=log, stderr=log)
        self.callback(self.enter_context(process).kill)

    def adapt(self, script):
        options = f"s/^DAEMON_ARGS=./&--log-console --dataplane {self.dataplane} /"
        start = "systemctl enable --now keepalive-py\n"
        return (
            script.replace("bgp_announcer {\n", f"bgp_announcer {{\n{ANNOUNCER}")
            .replace("cluster {\n", "cluster {\nsettle_time 0.5\n")
            .replace(start, f"sed -i '{options}' /etc/default/keepalive-py\n{start}")
        )

    # ------------------------------------------------------------ the configuration

    def services(self):
        """Return what should be in the kernel: by address and port, the weights of the servers."""
        wanted = {(VIP, port): self.weights for port in (80, UDP_PORT, self.extra_port) if port}
        return {**wanted, (SHOP, 80): dict.fromkeys(self.registered, 1)}

    def shared_file(self):
        """Return the guide's virtual server, once for each service."""
        head = self._template.partition("    real_server")[0].replace("delay_loop 2", "delay_loop 1")
        text = head.replace(VIP, SHOP) + f"drain_timeout 1\ninclude {STATE}/registered/shop.conf\n}}\n"
        check = "TCP_CHECK {\nconnect_port 80\nconnect_timeout 2\n}"
        for port in filter(None, (80, UDP_PORT, self.extra_port)):
            protocol, target = ("UDP", UDP_PORT) if port == UDP_PORT else ("TCP", 80)
            text += head.replace(" 80 {", f" {port} {{").replace("TCP", protocol)
            for number, weight in sorted(self.weights.items()):
                text += f"real_server 10.3.0.1{number} {target} {{\nweight {weight}\n{check}\n}}\n"
            text += "}\n"
        return text + self._neighbour_text

    def publish(self, n, options=""):
        self.node[n].write(SHARED, self.shared_file())
        self.ctl(n, f"cluster config put {options}")

    def register(self, number, *, is_member):
        self.server[number].shell(f"systemctl {'start' if is_member else 'stop'} register")
        (self.registered.add if is_member else self.registered.remove)(number)

    # ------------------------------------------------------------ commands and readings

    def ctl(self, n, words, expected=0):
        """Raise AssertionError for another exit status."""
        self.node[n].shell(f"status=0; keepalive-ctl {words} >&2 || status=$?; [ $status = {expected} ]")

    def status(self, n):
        """Return {} if the daemon does not answer."""
        try:
            return Client(str(self.node[n].path("/run/keepalive_py/control.sock"))).get("/v1/status")
        except (KeepaliveError, OSError):
            return {}

    def problems(self, n):
        return {problem["kind"] for problem in self.status(n).get("problems", ())}

    def routes(self, s):
        """Return the nodes to which a switch sends, by prefix."""
        listed = json.loads(self.switch[s].namespace.output(["ip", "-j", "route", "show", "proto", "bird"]))
        return {
            route["dst"]: {int(hop["gateway"].split(".")[2]) for hop in route.get("nexthops", [route])}
            for route in listed
            if route["dst"] != "default"
        }

    def attracted(self, n):
        """Return the prefixes that a switch sends to this node."""
        return {prefix for s in SWITCHES for prefix, nodes in self.routes(s).items() if n in nodes}

    def kernel_services(self, n):
        """Return the table of a node, in the form of `services`."""
        space = self.node[n].namespace
        if self.dataplane == "ipvs":
            return {
                (key.split()[1].partition(":")[0], int(key.partition(":")[2])): {
                    int(server.partition(":")[0][-1]): weight for server, weight in servers.items()
                }
                for key, servers in table.weights(space).items()
                if not key.endswith(f":{neighbour.PORT}")
            }
        text, found = space.output(["nft", f"list table inet {SERVICES_TABLE}"]), {}
        services = {number: (address, int(port)) for address, port, number in re.findall(SERVICE, text)}
        for number, server, weight in re.findall(SERVER, text):
            found.setdefault(services.get(str(int(number, 16))), {})[int(server)] = int(weight)
        return found

    def established(self, n):
        """Return the clients' ports of the connections that a node has as open, used or as copies."""
        command = ["conntrack", "-L", "-p", "tcp", "--state", "ESTABLISHED", "--dst-nat"]
        lines = self.node[n].namespace.output(command).splitlines()
        return {int(re.search(r"sport=(\d+)", line)[1]): line for line in lines}

    def wait(self, condition, what):
        return eventually(condition, within=PATIENCE, what=what, every=0.5)

    def log_lines(self, since, until):
        """Return what the nodes have logged in this time. The log has whole seconds."""
        timestamps = tuple(time.ctime(second) for second in range(int(since), int(until) + 1))
        return [
            f"{node.name}: {line}"
            for node in self.node.values()
            for line in node.path(LOG).read_text().splitlines()
            if line.startswith(timestamps)
        ]

    def save_logs(self):
        for name, machine in self.machines.items():
            with contextlib.suppress(OSError, subprocess.SubprocessError):
                (self.directory / f"{name}.log").write_text(machine.path(LOG).read_text())
