"""Two Debian nodes change their release under traffic: `guest_upgrades.py HISTORY ROOT PACKAGES...`.

The nodes and the arguments are those of `guest_puppet`. They run VRRP, IPVS, BFD and session replication.

pair      They upgrade in place, one after the other, and go back.
cluster   The same with etcd, which has the shared file and an override.
restart   The previous release is too old for that, so each node is drained and restarted.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from guest import VIRTUAL_ADDRESS, measure, step
from guest_puppet import CONFIG, INSTALL, LIMIT, PLUG_IN, WORK, Node, prepare, start_clients, wait_served
from pair import shell

from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.waiting import eventually

SHARED: Final = "/etc/keepalived/services.conf"
GATEWAY: Final = "10.1.0.1"
ETCD: Final = "http://10.1.0.13:2379"
NODE: Final = f"""
bfd_instance peer {{
    neighbor_ip $peer
    min_rx 500
    min_tx 500
}}
vrrp_instance web {{
    interface eth0
    virtual_router_id 17
    priority $priority
    advert_int 1
    virtual_ipaddress {{
        {VIRTUAL_ADDRESS}/32
        {GATEWAY}/24
    }}
    track_bfd {{
        peer weight 1
    }}
}}
session_replication {{
    member 10.1.0.11
    member 10.1.0.12
    certificate /etc/keepalive_py/cluster.pem
    key /etc/keepalive_py/cluster.key
}}
include {SHARED}
"""
CLUSTER: Final = f"""
cluster {{
    name web
    node $(cat /etc/hostname)
    endpoint {ETCD}
    config_file {SHARED}
    settle_time 0
}}
"""
SERVERS: Final = "".join(f"real_server 10.1.0.{number} 80 {{\nTCP_CHECK {{\n}}\n}}\n" for number in (21, 22))
SERVICE: Final = (
    f"virtual_server {VIRTUAL_ADDRESS} 80 {{\nlvs_sched wrr\nlvs_method NAT\nprotocol TCP\n{SERVERS}}}"
)


def start_etcd() -> None:
    shell(f"name=lb3\n{PLUG_IN}\nip -n lb3 link set lo up")
    command = f"""
        ip netns exec lb3 env GOMAXPROCS=1 GOGC=off etcd --data-dir {WORK}/etcd --heartbeat-interval 500
        --election-timeout 2500 --listen-client-urls {ETCD} --advertise-client-urls {ETCD}
    """
    subprocess.Popen(command.split(), stderr=subprocess.DEVNULL)


def start(first: Node, second: Node, *, has_etcd: bool) -> None:
    """Install the previous release, and return when it serves."""
    create_certificate(WORK / "srv")
    for name in ("host1", "host2"):  # the client is on their link, but replies must pass the master
        shell(f"ip -n {name} route add 10.1.0.20 via {GATEWAY}")
    if has_etcd:
        start_etcd()
    start_clients()
    for node, priority, peer in ((first, 150, "10.1.0.12"), (second, 100, "10.1.0.11")):
        node.run(f"""
            {INSTALL} /srv/previous/*.deb
            install -m 600 /srv/cluster.* /etc/keepalive_py/
            echo 'DAEMON_ARGS="--log-detail"' >/etc/default/keepalived
            cd /proc/sys/net/ipv4
            echo 1 >ip_forward; echo 0 >conf/all/send_redirects; echo 0 >conf/eth0/send_redirects
            priority={priority} peer={peer}
            echo "{NODE}{CLUSTER if has_etcd else ""}" >{CONFIG}
            echo "{SERVICE}" >{SHARED}
            systemctl start keepalive-py
        """)
    wait_served(first, second)
    wait_may_stop(first)
    if has_etcd:
        first.run("keepalive-ctl cluster config put")
    for node in (first,) if has_etcd else (first, second):
        node.run("keepalive-ctl weight 10.1.0.21 3 --reason lasting")


def wait_may_stop(node: Node) -> None:
    command = "keepalive-ctl cluster may-stop"
    eventually(
        lambda: node.call(command).returncode == 0,
        within=LIMIT,
        every=1.0,
        what=lambda: node.call(command).stdout,
    )


def running(node: Node) -> str:
    return str(json.loads(node.run("keepalive-ctl version --json"))["running"])


def remembered(node: Node) -> object:
    """Return what must outlast a change of the release."""
    overrides = json.loads(node.run("keepalive-ctl overrides --json"))["overrides"]
    assert [each["weight"] for each in overrides] == [3], overrides
    history = json.loads(node.run("keepalive-ctl config history --json"))
    return overrides[0]["created_at"], {each["digest"] for each in history}


def bfd_changes(node: Node) -> list[str]:
    """Return the lines of the log in which the BFD session has changed the priority. It has come up once."""
    return node.run("journalctl --unit keepalive-py | grep 'Changing effective priority'").splitlines()


def hand_over(master: Node, backup: Node, meanwhile: str = "true") -> None:
    """Move the addresses away and back. Only connections that are too young for a copy may fail."""
    began = time.monotonic()
    with step("drain and return"):
        wait_may_stop(master)
        master.run("keepalive-ctl drain --node --wait 1m")
        wait_served(backup, master)
        master.run(meanwhile)
        if "one node is taken out at a time" not in backup.call("keepalive-ctl cluster may-stop").stdout:
            wait_may_stop(backup)  # with etcd, it may not while the other node is drained
        master.run("keepalive-ctl undrain --node")
        wait_served(master, backup)
    assert measure(began)["lost"] == 0, master.journal() + backup.journal()


def upgrade_and_go_back(first: Node, second: Node) -> None:
    previous = running(first)
    for packages in ("present", "previous"):
        for name, node in (("backup", second), ("master", first)):
            wait_may_stop(node)
            peer = first if node is second else second
            before, began = (node.pid(), remembered(node), bfd_changes(peer)), time.monotonic()
            with step(f"the {name} installs the {packages} packages"):
                node.run(f"{INSTALL} /srv/{packages}/*.deb; keepalive-ctl version --wait 1m")
                wait_served(first, second)
            cost = measure(began)
            assert (cost["lost"], cost["failed"]) == (0, 0), f"{cost}\n{node.journal()}"
            assert (running(node) == previous) == (packages == "previous")
            assert (node.pid(), remembered(node), bfd_changes(peer)) == before
            if (packages, node) == ("present", second):
                hand_over(first, second)  # between two releases


def restart(first: Node, second: Node) -> None:
    previous, before = running(first), remembered(first)
    notes = first.run(f"{INSTALL} /srv/present/*.deb")
    assert "still runs the previous version" in notes, notes

    refusal = "journalctl --unit keepalive-py | grep 'Upgrade refused.*systemctl restart keepalive-py'"
    eventually(lambda: first.call(refusal).returncode == 0, within=LIMIT, every=1.0, what=first.journal)
    first.run("keepalive-ctl reload; systemctl reload keepalive-py")
    assert running(first) == previous

    hand_over(first, second, meanwhile="systemctl restart keepalive-py; keepalive-ctl version --wait 1m")
    assert remembered(first) == before
    assert "stored_data_unreadable" not in first.call("keepalive-ctl status --json").stdout


if __name__ == "__main__":
    nodes = prepare(*map(Path, sys.argv[2:]))
    start(*nodes, has_etcd=sys.argv[1] != "pair")
    (restart if sys.argv[1] == "restart" else upgrade_and_go_back)(*nodes)
