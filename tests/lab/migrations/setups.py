"""Eight pairs of the kinds that public guides describe. `start` leaves one serving under keepalived."""

import asyncio
import contextlib
import socket

from keepalive_py.lab.waiting import LabError, equal
from lab.migrations.site import ETC, LIMIT, SERVERS, SOURCES, VIP
from lab.systemd import UNITS

TRACK = "track_script { app }"
TCP_CHECK = "TCP_CHECK { connect_timeout 5 }"


def instance(priority, more="", addresses=f"{VIP}/24"):
    head = f"interface eth0; virtual_router_id 51; priority {priority}; advert_int 1"
    return f"vrrp_instance pair {{ {head}; virtual_ipaddress {{ {addresses} }}; {more} }}; "


def tracked(more=""):
    return f"vrrp_script app {{ script {ETC}/check; interval 1; timeout 20; {more} }}; "


def service(name, lines, servers, port, check=TCP_CHECK):
    pool = "; ".join(f"real_server {each} {port} {{ {check.replace('SERVER', each)} }}" for each in servers)
    return f"virtual_server {name} {{ delay_loop 2; lb_algo rr; {lines}; {pool} }}; "


def accept_directly(host):
    host.sysctl("net.ipv4.conf.all.arp_ignore", 1)
    host.sysctl("net.ipv4.conf.all.arp_announce", 2)
    host.ip(f"address add {VIP}/32 dev lo")


def install_nginx(node, port):
    """It has a prefix of its own, as after a build from source."""
    server = f"server {{ listen {port}; return 200 {node.name}; }}"
    text = f"pid pid; error_log log; events {{}} http {{ access_log off; {server} }}"
    node.write("/usr/local/nginx/nginx.conf", text)
    return "nginx -p /usr/local/nginx -e log -c nginx.conf"


class Setup:
    """By default the master fails by its cable, and the client reaches both servers."""

    needs_ipvs = True
    preferred = 1  # the node that takes the address back

    def __init__(self, site):
        self.site = site

    def start(self):
        self.create_servers()
        for number in (1, 2):
            self.install(self.site.add_node(number))
        for node in self.site.nodes:
            node.shell("systemctl enable --now keepalived")
            equal(self.site.nodes[0].has_address, True, within=LIMIT, what="the first master")
        self.wait_served()
        return self

    def create_servers(self):
        pass

    def serve(self, host, port, reply):
        """Answer each TCP connection after its first bytes."""

        async def talk(reader, writer):
            with contextlib.closing(writer), contextlib.suppress(OSError):
                if await reader.read(1000):
                    writer.write(reply.encode())

        self.site.callback(host.call, host.run(asyncio.start_server(talk, "0.0.0.0", port)).close)

    def fail(self, node):
        self.site.router.ip(f"link set {node.port} down")

    def repair(self, node):
        self.site.router.ip(f"link set {node.port} up")

    def ask(self, source):
        return self.site.get(80, source)

    def expected(self, master):
        return {"server1", "server2"}

    def answers(self):
        try:
            return {self.ask(source) for source in SOURCES}
        except (OSError, LabError) as error:
            return {repr(error)}

    def wait_served(self, number=None):
        """Return the only master, which must have this number, once it serves all clients."""

        def verdict():
            masters[:] = [node for node in self.site.nodes if node.has_address()]
            if len(masters) != 1 or number not in (None, masters[0].number):
                return [node.name for node in masters]
            return (answers := self.answers()) == self.expected(masters[0]) or answers

        masters = []
        equal(verdict, True, within=LIMIT, what=f"clients of node {number}")
        return masters[0]


class Application(Setup):
    """The address follows a program on the nodes."""

    needs_ipvs = False

    def expected(self, master):
        return {master.name}


class Nginx(Application):
    """The check starts nginx, and stops keepalived if that fails."""

    def install(self, node):
        node.script("check", f"pidof -q nginx || {install_nginx(node, 80)} || systemctl stop keepalived")
        node.configure(tracked("weight 2") + instance(110 - 10 * node.number, TRACK))

    def fail(self, node):
        node.shell("killall --wait nginx")
        self.wait_served(node.number)
        node.shell("echo broken >>/usr/local/nginx/nginx.conf; killall nginx")

    def repair(self, node):
        node.wait("[ $(systemctl is-active keepalived) = inactive ]")
        install_nginx(node, 80)
        node.shell("systemctl start keepalived")


class Kubeadm(Application):
    """HAProxy in front of an API server, and a script whose weight is larger than the nodes' difference."""

    def install(self, node):
        self.install_proxy(node)
        node.script("check", "curl --silent --fail --max-time 10 --output /dev/null http://127.0.0.1/healthz")
        password = "authentication { auth_type PASS; auth_pass 42 }"
        node.configure(
            tracked("weight -2; fall 2; rise 2") + instance(102 - node.number, f"{TRACK}; {password}")
        )

    def install_proxy(self, node):
        timeouts = "".join(f" timeout {each} 20s\n" for each in ("connect", "client", "server"))
        proxy = f"listen api\n bind :80\n{timeouts} server local 127.0.0.1:8080\n"
        node.write("/etc/haproxy/haproxy.cfg", f"global\n maxconn 100\n stats socket /run/proxy\n{proxy}")
        node.shell(f"{install_nginx(node, 8080)}; systemctl start haproxy")

    def fail(self, node):
        node.shell("systemctl stop haproxy")

    def repair(self, node):
        node.shell("systemctl start haproxy")


class Kolla(Kubeadm):
    """HAProxy with `nopreempt`, and a script without a weight that runs a directory of checks."""

    preferred = None

    def install(self, node):
        self.install_proxy(node)
        node.script("checks/proxy", "ss -Hlx | grep -q /run/proxy")
        node.script("check", f"for each in {ETC}/checks/*; do $each || exit 1; done")
        lines = f"state BACKUP; nopreempt; {TRACK}"
        node.configure(tracked("fall 2; rise 2") + instance(node.number, lines, f"{VIP} dev eth0"))


class Mysql(Application):
    """Each node checks its own MariaDB as a real server, whose `notify_down` ends keepalived."""

    preferred = None
    needs_ipvs = True

    def install(self, node):
        options = "--no-defaults --user=root --datadir=/srv/db --socket=/run/db --skip-grant-tables"
        options += " --skip-name-resolve --skip-innodb --default-storage-engine=MyISAM"
        node.write(f"{UNITS}/mariadb.service", f"[Service]\nType=notify\nExecStart=mariadbd {options}\n")
        node.shell("mkdir /srv/db; systemctl start mariadb")
        node.script("down", "pkill keepalived")
        lines, check = (
            "lb_kind DR; persistence_timeout 60; protocol TCP",
            f"notify_down {ETC}/down; {TCP_CHECK}",
        )
        pool = service(f"{VIP} 3306", lines, [node.address], 3306, check)
        node.configure(instance(110 - 10 * node.number, "state BACKUP; nopreempt") + pool)

    def ask(self, source):
        client = ["mariadb", "--no-defaults", "--connect-timeout=5", f"--host={VIP}"]
        return self.site.client.output([*client, "-Ne", "select @@hostname"]).strip()

    def fail(self, node):
        node.shell("systemctl stop mariadb")

    def repair(self, node):
        node.wait("[ $(systemctl is-active keepalived) = inactive ]")
        node.shell("systemctl start mariadb; systemctl start keepalived")


class DirectRouting(Setup):
    """Web servers by DR, with a keyword that keepalived has dropped."""

    def create_servers(self):
        for host in self.site.add_servers():
            accept_directly(host)
            self.serve(host, 80, f"HTTP/1.0 200 OK\r\n\r\n{host.name}")

    def install(self, node):
        check = "HTTP_GET { url { path /; status_code 200 }; connect_timeout 5 }"
        pool = service(f"{VIP} 80", "lb_kind DR; nat_mask 255.255.255.0; protocol TCP", SERVERS, 80, check)
        node.configure(instance(110 - 10 * node.number) + pool)


class PassiveFtp(Setup):
    """A firewall mark and persistence lead control and data connection to one server, by NAT."""

    GATEWAY = "10.0.0.101"

    def create_servers(self):
        for number, host in enumerate(self.site.add_servers()):
            host.ip(f"route replace default via {self.GATEWAY}")
            self.serve(host, 21, f"229 Entering Extended Passive Mode (|||{10000 + number}|)\r\n")
            self.serve(host, 10000 + number, host.name)

    def install(self, node):
        node.namespace.sysctl("net.ipv4.ip_forward", 1)
        for name in ("all", "eth0"):
            node.namespace.sysctl(f"net.ipv4.conf.{name}.send_redirects", 0)
        rule = f"ip daddr {VIP} tcp dport {{ 21, 10000-20000 }} meta mark set 21"
        node.shell(
            f"nft 'table ip ftp {{ chain marks {{ type filter hook prerouting priority -150; {rule}; }}; }}'"
        )
        check = "TCP_CHECK { connect_port 21; connect_timeout 5 }"
        pool = service("fwmark 21", "lb_kind NAT; persistence_timeout 600", SERVERS, 0, check)
        node.configure(instance(110 - 10 * node.number, "", f"{VIP}/24; {self.GATEWAY}/24") + pool)

    def ask(self, source):
        with self.site.connect(21, source) as control:
            control.sendall(b"EPSV\r\n")
            return self.site.get(int(control.recv(100).split(b"|")[3]), source)


class DnsAndSyslog(Setup):
    """UDP: port 53 by TUN with a script as its check, and port 514 by DR. Both answer with their name."""

    def create_servers(self):
        for host in self.site.add_servers():
            accept_directly(host)
            host.ip("link set tunl0 up", f"address add {VIP}/32 dev tunl0")
            self.serve(host, 53, host.name)
            for port in (53, 514):
                self.site.callback(host.call, host.run(self.answer(host.name, port)).close)

    async def answer(self, name, port):
        class Server(asyncio.DatagramProtocol):
            def datagram_received(self, data, peer):
                transport.sendto(name.encode(), peer)

        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Server, (VIP, port))
        return transport

    def install(self, node):
        node.script("resolves", "exec 3<>/dev/tcp/$1/53; echo >&3; grep -q server <&3")
        check = f'MISC_CHECK {{ misc_path "{ETC}/resolves SERVER"; misc_timeout 10; delay_loop 15 }}'
        dns = service(f"{VIP} 53", "lb_kind TUN; protocol UDP", SERVERS, 53, check)
        logs = service(f"{VIP} 514", "lb_kind DR; protocol UDP; ops", SERVERS, 514, check)
        node.configure(instance(110 - 10 * node.number) + dns + logs)

    def ask(self, source):
        for port in (514, 53):
            with self.site.connect(port, source, socket.SOCK_DGRAM) as client:
                client.send(b"?")
                name = client.recv(100).decode()
        return name


class K0s(Setup):
    """The nodes are the DR servers. A notify script links the pool into the master's file, and reloads."""

    preferred = None

    def install(self, node):
        accept_directly(node.namespace)
        node.shell(install_nginx(node, 80))
        node.configure(service(f"{VIP} 80", "lb_kind DR; protocol TCP", ("10.0.0.1", "10.0.0.2"), 80))
        node.shell(f"mv {ETC}/keepalived.conf {ETC}/pool.conf")
        node.script("role", f"ln -sf $1 {ETC}/used.conf; kill -HUP $(cat /run/keepalived.pid)")
        roles = f'notify_master "{ETC}/role pool.conf"; notify_backup "{ETC}/role /dev/null"'
        node.configure(instance(200, roles) + "include used.conf")

    def expected(self, master):
        is_up = "LOWER_UP" in self.site.nodes[2 - master.number].shell("ip link show eth0")
        return {"node1", "node2"} if is_up else {master.name}


SETUPS = (Nginx, Kubeadm, Kolla, Mysql, DirectRouting, PassiveFtp, DnsAndSyslog, K0s)
