"""One or two nodes, a client and three real servers on a bridge, and what the client sees there."""

import asyncio
import contextlib
import shlex
import shutil
import socket
import subprocess
from pathlib import Path

from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import equal, eventually
from lab.etcd import Etcd

# In a `pair` each node is master of one address. In a `new-pair` the first node has both, and has never heard
# its peer.
KINDS = ("node", "pair", "cluster", "new-pair")
SERVERS = ("10.0.0.11", "10.0.0.12", "10.0.0.13")
PORT = 7000
VIPS = {"shop": "10.0.0.101", "blog": "10.0.0.102"}  # by service
ETCD_URL = "http://10.0.0.254:2379"
SERVICES_FILE = "services.conf"
LIMIT = 90.0  # seconds for a command, or until a master serves
TARGET_FIELDS = ("server", "service", "vip", "node", "reason")
REQUESTS = 2 * len(SERVERS)  # with `rr`, these reach every server


def vrrp_instance(number, service, is_preferred):
    return f"""vrrp_instance {service} {{
    interface eth0
    version 3
    advert_int 0.4
    virtual_router_id {number}
    priority {200 if is_preferred else 100}
    virtual_ipaddress {{
        {VIPS[service]}/32
    }}
}}
"""


def virtual_server(service):
    servers = "".join(f"    real_server {server} {PORT} {{\n    }}\n" for server in SERVERS)
    return f"""virtual_server {VIPS[service]} 80 {{
    name {service}
    protocol TCP
    lvs_sched rr
    lvs_method FNAT
    laddr_group_name local
{servers}}}
"""


def end_override(client, row):
    with contextlib.suppress(RequestRejected):  # it has ended meanwhile, or others remain
        client.delete("/v1/overrides", **{name: row.get(name) or None for name in TARGET_FIELDS})


class _Answer(asyncio.Protocol):
    """Leaves it to the client to close, so that no server has a socket in TIME_WAIT.

    With FULLNAT, such a socket can reject a new client that has the same port. The client's repeated SYN then
    goes to the next server, and a series of clients can miss a server that is in service.
    """

    def connection_made(self, transport):
        server, source = (transport.get_extra_info(name)[0] for name in ("sockname", "peername"))
        transport.write(f"{server} {source}".encode())


class Site:
    """Nodes are numbered from 0. `programs` has for each the directory of its commands, or None for ours.

    The services are in a file of their own, `services_file`, which a cluster can share. `options` are more
    options of the daemons.
    """

    def __init__(self, directory, kind, programs=(None, None), options=()):
        self._options = options
        self.kind = kind
        self.nodes = range(1 if kind == "node" else 2)
        self.masters = {"shop": 0, "blog": 1 if kind in ("pair", "cluster") else 0}  # while all is well
        self.daemons = []
        self._closing = contextlib.ExitStack()
        try:
            self._build(directory, programs)
        except BaseException:
            self.close()
            raise

    def _build(self, directory, programs):
        self._switch = self._host("switch")
        self._switch.ip("link add br0 up type bridge", "address add 10.0.0.254/24 dev br0")
        self._client = self._connected_host("client", "10.0.0.1")
        servers = self._connected_host("servers", *SERVERS)
        self._closing.callback(
            servers.call, servers.run(servers.loop.create_server(_Answer, SERVERS, PORT)).close
        )
        if self.kind == "cluster":
            etcd = Etcd(directory)
            etcd.urls = [ETCD_URL]
            self._closing.callback(etcd.close)
            self._switch.call(etcd.start)
            self._switch.inside(etcd.wait_ready)
        for node in self.nodes:
            host = self._connected_host(f"lb{node}", f"10.0.0.{2 + node}")
            host.sysctl("net.ipv4.ip_forward", 1)
            servers.route(f"10.200.0.{node + 1}/32", f"10.0.0.{2 + node}")
            if self.kind == "node":
                host.add_addresses("eth0", *VIPS.values())
            self._start_daemon(node, host, directory / f"lb{node}", programs[node])
            self._wait_joined(node)

    def _wait_joined(self, node):
        """Wait until a node that has started after the lower ones has its role."""
        self.wait_served({service: min(master, node) for service, master in self.masters.items()})
        if self.kind != "node":
            eventually(
                lambda: all(row["state"] != "INIT" for row in self.get(node, "/v1/vrrp")["instances"]),
                within=LIMIT,
                what="the start of VRRP",
            )
        if self.kind == "cluster":
            eventually(lambda: self._follows_all(node + 1), within=LIMIT, what="the nodes in etcd")

    def _follows_all(self, count):
        views = [self.get(node, "/v1/cluster") for node in range(count)]
        return all(not view["error"] and len(view["nodes"]) == count for view in views)

    def get(self, node, resource):
        return Client(str(self.daemons[node].control)).get(resource)

    def _host(self, name):
        host = Host(name)
        self._closing.callback(host.close)
        return host

    def _connected_host(self, name, *addresses):
        host = self._host(name)
        host.connect("eth0", self._switch, name)
        self._switch.ip(f"link set {name} master br0")
        host.add_addresses("eth0", *(f"{address}/24" for address in addresses))
        return host

    def _start_daemon(self, node, host, directory, programs):
        directory.mkdir()
        options = ("-G", "--dataplane", "nftables", "--state-directory", str(directory / "state"))
        daemon = KeepalivePy(host, directory, options=(*options, *self._options))
        if programs is not None:
            daemon.program = str(programs / "keepalive-py")
        services = directory / SERVICES_FILE
        services.write_text("".join(map(virtual_server, VIPS)))
        blocks = [f"local_address_group local {{\n    10.200.0.{node + 1}\n}}\n", f"include {services}\n"]
        if self.kind != "node":
            for number, (service, master) in enumerate(self.masters.items(), 1):
                blocks.append(vrrp_instance(number, service, master == node))
        if self.kind == "cluster":
            lines = (
                "name web",
                f"node lb{node}",
                f"endpoint {ETCD_URL}",
                f"config_file {services}",
                "settle_time 0.5",
            )
            blocks.append("cluster {\n" + "".join(f"    {line}\n" for line in lines) + "}\n")
        daemon.config.write_text("".join(blocks))
        self.daemons.append(daemon)
        self._closing.callback(lambda: daemon.child and daemon.stop())
        daemon.start_and_wait()

    def services_file(self, node):
        return self.daemons[node].directory / SERVICES_FILE

    def start_command(self, node, line, terminal=None):
        """Start `keepalive-ctl` with the arguments of a shell's command line. `terminal` is a descriptor."""
        daemon = self.daemons[node]
        words = [Path(daemon.program).with_name("keepalive-ctl"), *shlex.split(line)]
        environment = {"KEEPALIVE_CONTROL": str(daemon.control), "PYTHONUNBUFFERED": "1"}
        return subprocess.Popen(
            words,
            env=environment,
            text=True,
            stdin=terminal,
            stdout=terminal or subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def command(self, node, line):
        with self.start_command(node, line) as process:
            output, errors = process.communicate(timeout=LIMIT)
        return subprocess.CompletedProcess(line, process.returncode, output, errors)

    def forget_neighbours(self):
        """A node that has given an address up still forwards what a client with a stale ARP entry sends."""
        self._client.ip("neighbour flush dev eth0")

    def connect(self, service):
        """Return a connection that stays open, and the server that has answered it."""
        connection = self._closing.enter_context(self._client.call(socket.socket))
        connection.settimeout(LIMIT)
        connection.connect((VIPS[service], 80))
        return connection, connection.recv(100).decode().split()[0]

    def request(self, service):
        """Return the node and the server that answer a new connection, or None."""
        with self._client.call(socket.socket) as connection, contextlib.suppress(OSError, ValueError):
            connection.settimeout(0.5)
            connection.connect((VIPS[service], 80))
            server, source = connection.recv(100).decode().split()
            return int(source.rpartition(".")[2]) - 1, server
        return None

    def observe(self, service):
        """Wait until one node answers a series of clients. Return it, and the servers that they reach."""
        answers = []

        def is_steady():
            answers.clear()
            self.forget_neighbours()
            while len(answers) < REQUESTS and (answer := self.request(service)):
                answers.append(answer)
            return len(answers) == REQUESTS and len({node for node, _ in answers}) == 1

        eventually(is_steady, within=LIMIT / 3, what=f"a master that serves {service}")
        return answers[0][0], {server for _, server in answers}

    def _holders(self, service):
        """Return the nodes that have the address of a service."""
        hosts = (daemon.namespace for daemon in self.daemons)
        return [node for node, host in enumerate(hosts) if VIPS[service] in host.addresses("eth0")]

    def wait_served(self, nodes):
        """Wait until the clients of these services come through these nodes.

        The first client comes when the addresses have moved. The former master would never see the end of a
        connection that a move cuts, and the drain of its server would wait for the connection's timeout.
        """
        expected = {service: [node] for service, node in nodes.items()}
        equal(
            lambda: {each: self._holders(each) for each in nodes}, expected, within=LIMIT / 3, what="masters"
        )
        eventually(
            lambda: all(self.observe(service)[0] == node for service, node in nodes.items()),
            within=LIMIT / 3,
            what=f"clients through the nodes {nodes}",
        )

    @contextlib.contextmanager
    def down(self, node, how):
        """Have a node down during the block: `stopped`, or `cut off` from the switch."""
        if how == "stopped":
            self.daemons[node].stop()
        else:
            self._switch.ip(f"link set lb{node} down")
        try:
            yield
        finally:
            if how == "stopped":
                self.daemons[node].start_and_wait()
            else:
                self._switch.ip(f"link set lb{node} up")
            if self.kind == "cluster":
                eventually(lambda: self._follows_all(2), within=LIMIT, what="the return to etcd")

    def restart(self, *, is_new=False):
        """Stop all nodes, and start them in order. `is_new` deletes what they have stored."""
        for daemon in reversed(self.daemons):
            daemon.stop()
        for node, daemon in enumerate(self.daemons):
            if is_new:
                shutil.rmtree(daemon.directory / "state")
            daemon.start_and_wait()
            self._wait_joined(node)

    def reset(self):
        """End all overrides, and wait until each node is master of its own addresses."""
        for daemon in self.daemons:
            client = Client(str(daemon.control))

            def is_clean(client=client):
                listing = client.get("/v1/overrides")
                rows = listing["overrides"] + listing["addresses"]
                for row in rows:
                    end_override(client, row)
                return not rows

            eventually(is_clean, within=LIMIT, what="the end of all overrides")
        self.wait_served(self.masters)
        # The master hears its peer only when it gives way.
        if self.kind == "new-pair" and any(
            row["has_heard_peer"] for row in self.get(0, "/v1/vrrp")["instances"]
        ):
            self.restart(is_new=True)

    def close(self):
        self._closing.close()
