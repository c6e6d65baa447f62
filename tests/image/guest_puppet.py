"""Two Debian nodes under systemd, with clients and real servers: `guest_puppet.py HISTORY ROOT PACKAGES...`.

Each node boots the tree ROOT in namespaces of its own, with a layer above it that outlasts a reboot. PACKAGES
are the directories of our present packages, of the previous release, and of keepalived's. The histories are:

puppet     Puppet sets up both nodes, which reboot, fail over and are retired.
packages   The master's packages are downgraded, upgraded and removed, without and with an earlier takeover.
"""

from __future__ import annotations

import hashlib
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from guest import HERE, LOG, VIRTUAL_ADDRESS, measure, output, step
from pair import shell

from keepalive_py.lab.waiting import eventually

WORK: Final = Path("/run/nodes")
LIMIT: Final = 200.0  # seconds
CONFIG: Final = "/etc/keepalived/keepalived.conf"
OWN_OPTIONS: Final = "--dont-release-ipvs --control-group=keepalive-py"
PUPPET: Final = "puppet apply --detailed-exitcodes --color=false /srv/node.pp"
CHANGED: Final = 2  # Puppet's exit status; 0 says that nothing was changed
ENVIRONMENT: Final = {
    "PATH": "/usr/sbin:/usr/bin",
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
INSTALL: Final = "apt-get install -y --allow-downgrades"
KEEP_FILES: Final = "-o Dpkg::Options::=--force-confold"  # the manual has this for a downgrade
RUNS_LAST_RELEASE: Final = r"running +0\.12\.0"
NETWORK: Final = f"""
ip netns add switch
ip -n switch link add bridge0 up type bridge mcast_snooping 0
for name in host0 host1 host2; do
    ip netns add $name
    ip -n $name link set lo up
    ip -n $name link add eth0 up type veth peer name $name netns switch
    ip -n $name address add 10.1.0.2${{name#host}}/24 dev eth0
    ip -n switch link set $name up master bridge0
done
for name in host1 host2; do
    ip netns exec $name sh -c 'cd /proc/sys/net/ipv4/conf/all; echo 1 >arp_ignore; echo 2 >arp_announce'
    ip -n $name address add {VIRTUAL_ADDRESS}/32 dev lo
done
ip -n host0 route add {VIRTUAL_ADDRESS} dev eth0
"""
PLUG_IN: Final = """
ip netns add $name
ip -n $name link add eth0 up type veth peer name $name netns switch
ip -n $name address add 10.1.0.1${name#lb}/24 dev eth0
ip -n switch link set $name up master bridge0
"""
# The tree is made for a disk of tests/kernel/boot, so its mounts and its command go.
FIRST_BOOT: Final = """
rm etc/fstab etc/systemd/system/multi-user.target.wants/boot-command.service
rm etc/systemd/system/getty.target.wants/*
ln -s /dev/null etc/systemd/system/systemd-binfmt.service
echo $name >etc/hostname
echo "127.0.0.1 localhost $name" >etc/hosts
: >etc/resolv.conf
echo 'deb [trusted=yes] file:/srv/present ./' >etc/apt/sources.list
echo 'deb [trusted=yes] file:/srv/keepalived ./' >>etc/apt/sources.list
echo 'APT::Sandbox::User "root";' >etc/apt/apt.conf.d/99test
"""
BOOT: Final = f"""
cd {WORK}/$name/root
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net  # the only settings that are the node's own
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t tmpfs -o mode=755 dev dev
for each in null zero random urandom; do touch dev/$each; mount --bind /dev/$each dev/$each; done
mount -t tmpfs -o mode=755 run run
mount --bind {WORK}/srv srv
exec chroot . /usr/bin/env -i container=lab /usr/lib/systemd/systemd --unit=multi-user.target
"""


class Node:
    def __init__(self, name: str, root: Path) -> None:
        self.name = name
        self._shell(f"""
            mkdir -p {WORK}/$name/upper {WORK}/$name/work {WORK}/$name/root; cd {WORK}/$name
            mount -t overlay -o lowerdir={root},upperdir=$PWD/upper,workdir=$PWD/work overlay root
            cd root; {FIRST_BOOT}
        """)
        self.boot()
        self.run("dpkg --purge keepalived; apt-get update")  # it was there only for its libraries

    def _shell(self, script: str) -> None:
        shell(f"name={self.name}\n{script}")

    def boot(self) -> None:
        self._shell(PLUG_IN)
        mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
        cgroup = tempfile.mkdtemp(dir=next(words[1] for words in mounts if words[2] == "cgroup2"))
        start = f"""
            echo $$ >{cgroup}/cgroup.procs
            exec nsenter --net=/run/netns/{self.name} unshare -Cuimpf --kill-child sh -ec "$0"
        """
        self._outer = subprocess.Popen(["sh", "-ec", start, f"name={self.name}\n{BOOT}"])
        self._first = eventually(
            lambda: output("pgrep", "-P", str(self._outer.pid)), within=LIMIT, what="init"
        )
        socket = Path(f"/proc/{self._first}/root/run/systemd/private")
        eventually(socket.exists, within=LIMIT, every=0.5, what="systemd")
        self.run("systemctl start multi-user.target")  # waits for the end of the boot

    def reboot(self) -> None:
        shell(f"kill -{signal.SIGRTMIN + 4} {self._first}")  # systemd's signal to power off
        self._outer.wait(LIMIT)
        self._shell("ip -n $name link delete eth0; ip netns delete $name")
        self.boot()

    def call(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["nsenter", f"--target={self._first}", "--all", "--root", "--wd", "bash", "-ec", script],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            env=ENVIRONMENT, text=True, check=False,
        )  # fmt: skip

    def run(self, script: str, status: int = 0) -> str:
        done = self.call(script)
        assert done.returncode == status, f"{script}: {done.returncode}\n{done.stdout}\n{self.journal()}"
        return done.stdout.strip()

    def journal(self) -> str:
        return self.call("journalctl --no-pager --lines=25").stdout

    def pid(self) -> str:
        return self.run("systemctl show --property=MainPID --value keepalive-py")

    def options(self) -> str:
        words = self.run(f"cat /proc/{self.pid()}/cmdline").replace("\0", " ").split()
        return " ".join(words[words.index("--dont-fork") + 1 :])

    def has_address(self) -> bool:
        return f"{VIRTUAL_ADDRESS}/" in output("ip", "-n", self.name, "-brief", "address")


def prepare(root: Path, present: Path, previous: Path, keepalived: Path) -> tuple[Node, Node]:
    shell(f"""
        mkdir {WORK}; mount -t tmpfs -o size=2G nodes {WORK}; mkdir {WORK}/srv; cd {WORK}/srv
        cp -r {present} present; cp -r {previous} previous; cp -r {keepalived} keepalived; cp {HERE}/node.pp .
        chmod -R a+rX .
        {NETWORK}
    """)
    with (WORK / "srv/present/Packages").open("w") as index:
        for package in present.glob("*.deb"):
            content = package.read_bytes()
            index.write(f"{output('dpkg-deb', '--field', str(package))}\nFilename: {package.name}\n")
            index.write(f"Size: {len(content)}\nSHA256: {hashlib.sha256(content).hexdigest()}\n\n")
    return Node("lb1", root), Node("lb2", root)


def start_clients() -> None:
    """Start the clients and the real servers."""
    subprocess.Popen(["chrt", "--rr", "50", sys.executable, HERE / "load.py", LOG, VIRTUAL_ADDRESS])
    eventually(LOG.exists, within=LIMIT, what="the clients")


def wait_served(master: Node, backup: Node) -> None:
    """Wait until only `master` has the address, and clients have been served for longer than a timeout."""
    start = time.monotonic()

    def is_served() -> bool:
        since = time.monotonic() - 7.0
        recent = [line for line in LOG.read_text().splitlines() if float(line.split()[0]) > since]
        is_quiet = since > start and bool(recent) and all(line.endswith("new ok") for line in recent)
        return is_quiet and master.has_address() and not backup.has_address()

    eventually(is_served, within=LIMIT, every=1.0, what=lambda: master.journal() + backup.journal())


def set_up_by_puppet(first: Node, second: Node) -> None:
    for node in (first, second):
        print(node.run(PUPPET, CHANGED), flush=True)
    for node in (second, first):
        node.reboot()
    start_clients()
    with step("after the reboot"):
        wait_served(first, second)
    assert first.options() == f"--log-detail {OWN_OPTIONS}", first.options()
    assert "10.1.0.21:80" in output("ip", "netns", "exec", "lb1", "ipvsadm", "-Ln")
    assert second.run("keepalive-ctl vrrp").count("BACKUP") == 1
    unnoticed(first, second, "second run", PUPPET)
    with step("failover"):
        first.run("systemctl stop haproxy")
        wait_served(second, first)
    with step("return"):
        first.run("systemctl start haproxy")
        wait_served(first, second)
    with step("boot without a configuration"):
        second.run(f"mv {CONFIG} /etc/keepalived/other.conf")
        second.reboot()
        assert second.run("systemctl is-active keepalived", 3) == "inactive"
    with step("options that name another file"):
        second.run("""echo 'DAEMON_ARGS=-f /etc/keepalived/other.conf' >/etc/default/keepalived""")
        second.run("systemctl start keepalived; systemctl reload keepalived")
        assert second.options() == f"-f /etc/keepalived/other.conf {OWN_OPTIONS}", second.options()


def unnoticed(node: Node, peer: Node, name: str, script: str) -> str:
    """Run commands on the master. They may cost no connection, and move no address."""
    start = time.monotonic()
    with step(name):
        text = node.run(script)
    cost = measure(start)
    assert (cost["lost"], cost["failed"]) == (0, 0), f"{name}: {cost}\n{text}\n{node.journal()}"
    assert (node.has_address(), peer.has_address()) == (True, False), name
    return text


def change_packages(first: Node, second: Node) -> None:
    # `pidof` does not work with Debian's keepalived.
    manifest = (HERE / "node.pp").read_text().replace("pidof haproxy", "/usr/bin/pgrep -x haproxy")
    text = re.search(r'(?s)@\("END"\),\n(.*)\| END', manifest)[1]  # type: ignore[index]
    start_clients()
    for node, priority in ((first, 150), (second, 100)):
        node.run(f"{INSTALL} keepalive-py-keepalived")
        node.run(f"cat >{CONFIG} <<'END'\n{text.replace('${priority}', str(priority))}\nEND")
        node.run("echo 'DAEMON_ARGS=\"--log-detail\"' >/etc/default/keepalived; systemctl start keepalived")
    wait_served(first, second)

    def perform(name: str, script: str) -> str:
        return unnoticed(first, second, name, script)

    def go_down_and_up(history: str) -> None:
        pid = first.pid()
        first.run("systemctl disable keepalive-py")
        perform(f"downgrade {history}", f"{INSTALL} {KEEP_FILES} /srv/previous/*.deb")
        assert re.search(RUNS_LAST_RELEASE, first.run("keepalive-ctl version"))
        perform(f"upgrade {history}", f"{INSTALL} /srv/present/*.deb")
        assert not re.search(RUNS_LAST_RELEASE, first.run("keepalive-ctl version"))
        assert first.run("systemctl is-enabled keepalive-py", 1) == "disabled"
        perform(f"remove the links {history}", "apt-get remove -y keepalive-py-keepalived")
        assert first.pid() == pid

    ineffective = f"sed -i 's/virtual_router_id 17/&\\ngarp_interval 0/' {CONFIG}"
    first.run(f"cp {CONFIG} /root; {ineffective}; keepalive-ctl reload", 1)
    perform("reload a line without effect", "systemctl reload keepalived")
    first.run(f"sed -i 's/priority/priorty/' {CONFIG}; systemctl reload keepalived", 1)
    first.run(f"cp /root/keepalived.conf {CONFIG}; systemctl reload keepalived")

    go_down_and_up("without a takeover")
    perform("install keepalived", f"{INSTALL} -o Dpkg::Options::=--force-confold keepalived")
    perform("return", "systemctl disable keepalived; keepalive-ctl takeover --back")
    wait_served(first, second)
    perform("takeover", "keepalive-ctl takeover")
    command = first.run("systemctl show --property=ExecStart keepalive-py | cut -d';' -f2")
    perform("install the links", f"{INSTALL} keepalive-py-keepalived")
    assert first.run("systemctl is-enabled keepalive-py", 1) == "disabled"
    assert first.run("systemctl show --property=ExecStart keepalive-py | cut -d';' -f2") == command
    go_down_and_up("after a takeover")
    with step("remove the daemon"):
        first.run("apt-get remove -y keepalive-py")
        wait_served(second, first)


if __name__ == "__main__":
    history = {"puppet": set_up_by_puppet, "packages": change_packages}[sys.argv[1]]
    history(*prepare(*map(Path, sys.argv[2:])))
