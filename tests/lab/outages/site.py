"""A node with all that its configuration needs. It runs in namespaces of its own, and ends with them."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from keepalive_py.client.blocking import Client
from keepalive_py.lab.waiting import eventually
from lab.outages.things import HOME, THINGS

PATIENCE = 120  # s for a start
DAEMON = Path(sys.executable).with_name("keepalive-py")
CTL = DAEMON.with_name("keepalive-ctl")
FAR = "ip netns exec far"
SUBNETS = {"eth0": "192.0.2", "eth1": "198.51.100"}
TOKEN = "t" * 40
SCRIPT = '#!/bin/sh\necho >>"$0.ran"\n[ -p "$2" ] && exec cat "$2" >>"$0.ran"\nexit 0\n'
BUS = """<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen><policy context="default">
<allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"""
PARTNER = f"""bfd_instance node {{;neighbor_ip 192.0.2.1;source_ip 192.0.2.2;min_rx 300;min_tx 300
multiplier 10;authentication simple;password 1 secret;}}
virtual_server 192.0.2.10 80 {{;lvs_method NAT;protocol TCP;real_server 192.0.2.1 80 {{;BFD_CHECK {{;name node
}};}};}}
session_replication {{;member 192.0.2.1;member 192.0.2.2;certificate {HOME}/pem;key {HOME}/key;}}
""".replace(";", "\n")
ETCDCTL = f"etcdctl --endpoints https://127.0.0.1:2379 --cacert {HOME}/pem"


def shell(command, *, check=True):
    done = subprocess.run(["sh", "-ec", command], capture_output=True, text=True, timeout=PATIENCE)
    assert not (check and done.returncode), f"{command}: {done.stderr}"
    return done.stdout


class Program:
    def __init__(self, command):
        self.command, self.process = command, None

    def start(self):
        with open("programs.log", "a") as log:
            self.process = subprocess.Popen(["sh", "-c", f"exec {self.command}"], stdout=log, stderr=log)

    def stop(self):
        self.process.terminate()
        self.process.wait()


class Receiver:
    """A server on loopback. `count` is the number of finished conversations."""

    def __init__(self, port, talk):
        self.port, self.talk, self.count = port, talk, 0

    def start(self):
        self.server = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.serve, args=(self.server,), daemon=True).start()

    def serve(self, server):
        with contextlib.suppress(OSError):
            while True:
                with server.accept()[0] as peer, peer.makefile("rb") as lines, contextlib.suppress(OSError):
                    self.talk(peer, lines)
                    self.count += 1

    def stop(self):
        self.server.shutdown(socket.SHUT_RDWR)
        self.server.close()


def take_mail(peer, lines):
    peer.sendall(b"220 x\r\n")
    for line in lines:
        if line == b"DATA\r\n":
            peer.sendall(b"354 x\r\n")
            any(each == b".\r\n" for each in lines)
        if line != b"QUIT\r\n":
            peer.sendall(b"250 x\r\n")


def take_post(peer, lines):
    head = b"".join(iter(lambda: lines.readline().strip(), b""))
    lines.read(int(re.search(rb"Length: (\d+)", head)[1]))
    peer.sendall(b"HTTP/1.0 204 x\r\n\r\n")


def path_of(keyword):
    return next(each.name for each in THINGS if each.keyword == keyword)


class Site:
    """`peers` are by the name that the configuration has for them."""

    def __init__(self, config, main_file=f"{HOME}/node.conf", control=f"{HOME}/control", log_file="node.log"):
        self.config = config
        self.api = Client(control)
        self.main_file = Path(main_file)
        self.log_file = Path(log_file)
        self.daemon = Program(
            f"{DAEMON} -nlG --dataplane nftables -f {main_file} --control {control} >{log_file} 2>&1"
        )
        os.umask(0o022)
        shell(f"""for each in /run /var/lib; do mount -t tmpfs -o mode=755 none $each; done
            mkdir {HOME} /run/dbus; ip link set lo up; ip netns add far; ip -n far link set lo up
            sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.default.accept_dad=0
            for each in kavip kadrain kahold kalocal; do
                ip link add $each type dummy || ip link add $each-end up type veth peer name $each; done""")
        os.chdir(HOME)
        os.environ["TMPDIR"] = HOME  # for the dumps
        for name in SUBNETS:
            self.add_link(name)
        self.write_files()
        self.peers = dict(self.find_peers())
        for peer in self.peers.values():
            peer.start()
        if "cluster {" in config:
            eventually(
                lambda: shell(f"{ETCDCTL} user add root:secret", check=False), within=PATIENCE, what="etcd"
            )
            shell(f"""{ETCDCTL} user add lb:secret; {ETCDCTL} user grant-role lb root
                {ETCDCTL} user grant-role root root; {ETCDCTL} auth enable""")

    def add_link(self, name):
        net = SUBNETS[name]
        shell(f"""ip link add {name} up type veth peer name {name} netns far
            ip address add {net}.1/24 dev {name}
            for each in 2 3 4 5; do ip -n far address add {net}.$each/24 dev {name}; done
            ip -n far link set {name} up""")

    def write_files(self):
        shell(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=lab -keyout key"
            " -out pem -addext subjectAltName=IP:127.0.0.1"
        )
        pem = Path("pem").read_text()
        contents = {
            "script": SCRIPT, "misc_check": SCRIPT, "checks.py": "async def passes(target): return True\n",
            "ca.pem": pem, "certificate.pem": pem, "key.pem": Path("key").read_text(), "hmac.key": "k" * 32,
            "password": "secret", "bfd-password": "secret", "tokens": f"reader read-only {TOKEN}\n",
        }  # fmt: skip
        modes = {"script": 0o755, "misc_check": 0o755, "checks.py": 0o644, "ca.pem": 0o644}
        for path in (Path(each.name) for each in THINGS if each.is_path):
            path.parent.mkdir()
            if path.name in contents:
                path.write_text(contents[path.name])
                path.chmod(modes.get(path.name, 0o600))
        partner = PARTNER if "session_replication" in self.config else PARTNER.partition("session_rep")[0]
        for name, text in ((self.main_file, self.config), ("far.conf", partner), ("bus.conf", BUS)):
            Path(name).write_text(text)

    def find_peers(self):
        yield "127.0.0.1", Receiver(25, take_mail)
        yield "http://127.0.0.1:8099", Receiver(8099, take_post)
        yield "org.example.Everything", Program("dbus-daemon --nofork --config-file bus.conf")
        agentx = path_of("snmp_socket")
        Path("snmpd.cfg").write_text(f"master agentx\nagentXSocket {agentx}\nrocommunity lab 127.0.0.1\n")
        yield agentx, Program("env MIBS= snmpd -f -Lo -C -c snmpd.cfg -I vacm_conf 127.0.0.1")
        own = "-p far.pid -c far-checks.pid --control far.sock --state-directory far"
        yield "192.0.2.2", Program(f"{FAR} {DAEMON} -nlG --dataplane nftables -f {HOME}/far.conf {own}")
        yield "haproxy", Program("sleep 3600")
        for port in (143, 443):  # a check reads its certificates when it has a connection
            yield port, Program(f"{FAR} openssl s_server -quiet -www -cert pem -key key -accept {port}")
        if "bgp_announcer" in self.config:
            render = f"{CTL} render bird -f {self.main_file}"
            shell(f"{render} >bird.conf; {render} --switch switch >switch.conf")
            yield path_of("routing_daemon"), Program(f"bird -f -c bird.conf -s {path_of('routing_daemon')}")
            yield "198.51.100.2", Program(f"{FAR} bird -f -c switch.conf -s switch.ctl")
        if "cluster {" in self.config:
            url, files = "https://127.0.0.1:2379", "--cert-file pem --key-file key --bcrypt-cost 4"
            yield url, Program(f"etcd --listen-client-urls {url} --advertise-client-urls {url} {files}")

    def start(self):
        def has_started():
            assert self.daemon.process.poll() is None, "the daemon has ended"
            return "Startup complete" in self.log()

        self.daemon.start()
        eventually(has_started, within=PATIENCE, every=0.2, what="the start")

    def log(self):
        return self.log_file.read_text() if self.log_file.exists() else ""

    def problems(self):
        return [" | ".join(each.values()) for each in self.api.get("/v1/status")["problems"]]

    def signal(self, number):
        self.daemon.process.send_signal(number)

    def reload(self, config=None):
        def count():
            return len(re.findall("Reload (complete|refused)", self.log()))

        self.main_file.write_text(config or self.config)
        before = count()
        self.signal(signal.SIGHUP)
        eventually(lambda: count() > before, within=PATIENCE, every=0.2, what="the reload")

    def state(self):
        instances = self.api.get("/v1/vrrp")["instances"]
        return next((each["state"] for each in instances if each["instance"] == "multicast"), "")

    def wait_state(self, state):
        eventually(lambda: self.state() == state, within=PATIENCE / 3, every=0.2, what=state)
