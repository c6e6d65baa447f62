"""Write the pictures of the dashboard in docs/pictures: a cluster, a VRRP pair and a large pool.

    unshare --mount --uts python tests/browser/make_picture.py [cluster] [pair] [pool]

It needs root. The nodes, clients and servers have network namespaces of their own. build/pictures gets
more views of each, for a look after a change.
"""

import asyncio
import contextlib
import itertools
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))

from chromium import chromium
from lab.monitored_cluster import API, MAIL, SHOP, MonitoredCluster
from lab.rollouts.changes import SERVERS, ServerFailure, SharedFile
from lab.vrrp_pair import Pair

from keepalive_py.cli.proxy import Proxy
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually

ROOT = Path(__file__).parents[2]
VIEWS = ROOT / "build/pictures"
PUBLISHED = {
    "cluster-desktop": "dashboard.png",
    "cluster-phone": "dashboard-phone.png",
    "pair-desktop": "dashboard-pair.png",
    "pool-desktop": "dashboard-pool.png",
}
PAIR = """vrrp_script nginx {
    script "/usr/bin/test ! -e %(flag)s"
    interval 1
    weight -60
    user root
}
vrrp_instance web {
    interface eth0
    virtual_router_id 51
    priority %(web)d
    virtual_ipaddress {
        10.0.0.100/24
    }
    track_script {
        nginx
    }
}
vrrp_instance database {
    interface eth0
    virtual_router_id 52
    priority %(web)d
    virtual_ipaddress {
        10.0.0.101/24
    }
    track_interface {
        lo weight -10
    }
}
"""


async def photograph(name, control, home, *, height=760, seconds=3, opened=None):
    """Take the page on a desktop and on a phone, after `seconds` for its curves."""
    proxy = Proxy(str(control))
    server = await proxy.listen()
    pictures = {}
    async with chromium(home / "chromium") as page:
        await page.look(width=1280, height=height)
        await page.open(f"http://127.0.0.1:{server.port}/#once={proxy.once}")
        await page.until("document.querySelector('#link.live') !== null")
        if opened:
            await page.click(opened)
        await asyncio.sleep(seconds)
        pictures["desktop"] = await page.picture()
        for view, phone_height in (("phone", 844), ("phone-whole", 2000)):
            await page.look(width=390, height=phone_height)
            await asyncio.sleep(1)
            pictures[view] = await page.picture()
    await server.close()
    save(name, pictures)


def save(name, pictures):
    VIEWS.mkdir(parents=True, exist_ok=True)
    for view, picture in pictures.items():
        (VIEWS / f"{name}-{view}.png").write_bytes(picture)
        if published := PUBLISHED.get(f"{name}-{view}"):
            (ROOT / "docs/pictures" / published).write_bytes(picture)


def send_requests(cluster, done):
    """The rate is steady, because the rates that the nodes publish follow it slowly."""
    for service in itertools.cycle((SHOP, SHOP, SHOP, API, API, MAIL)):
        if done.wait(0.008):
            return
        cluster.visit(service)


def take_cluster(home):
    socket.sethostname("node1")
    with contextlib.closing(MonitoredCluster(home, has_vrrp=False)) as cluster:
        cluster.start(SharedFile(services=(SHOP, API, MAIL)))
        for _ in range(12):
            cluster.hold(API)
        done = threading.Event()
        clients = threading.Thread(target=send_requests, args=(cluster, done))
        clients.start()
        try:
            cluster.ctl(1, "drain", f"{SERVERS[0]}:80", "--service", "shop", "--reason", "new disk")
            with cluster.failing(ServerFailure(SERVERS[1], is_silent=False, delay=0)):
                asyncio.run(photograph("cluster", cluster.daemons[1].control, home, height=860, seconds=40))
        finally:
            done.set()
            clients.join()


def take_pair(home):
    socket.sethostname("lb1")
    with contextlib.closing(Pair(home, KeepalivePy, KeepalivePy)) as pair:
        for node, priority in ((pair.a, 150), (pair.b, 100)):
            node.configure(PAIR % {"flag": home / f"{node.name}.stopped", "web": priority})
            node.daemon.start_and_wait()
        pair.a.wait_for_address("10.0.0.100/24 eth0")
        (home / f"{pair.a.name}.stopped").touch()
        pair.b.wait_for_address("10.0.0.100/24 eth0")
        asyncio.run(photograph("pair", pair.a.daemon.control, home, height=620))


def large_service(number, name):
    lines = [f"virtual_server 192.0.2.{number} 443 {{", f"name {name}", "lvs_sched wlc", "lvs_method NAT"]
    for index in range(1000):
        address = f"10.{number}.{index // 250}.{index % 250 + 1}"
        lines += [f"real_server {address} 443 {{", "TCP_CHECK {", "retry 0", "}", "}"]
    return "\n".join((*lines, "protocol TCP", "delay_loop 10", "}", ""))


def take_pool(home):
    socket.sethostname("lb1")
    with contextlib.ExitStack() as stack:
        node, servers = (
            stack.enter_context(contextlib.closing(Namespace(name))) for name in ("lb1", "servers")
        )
        link(node, "eth0", servers, "eth0")
        node.ip("address add 10.9.0.1/24 dev eth0", "route add default via 10.9.0.2")
        node.ip("address add 192.0.2.1/32 dev lo", "address add 192.0.2.2/32 dev lo")
        node.sysctl("net.ipv4.ip_forward", 1)
        servers.ip("address add 10.9.0.2/24 dev eth0", "route add local 10.0.0.0/14 dev lo")
        servers.run(servers.loop.create_server(asyncio.Protocol, "0.0.0.0", 443, backlog=2000))
        dead = "ip daddr { 10.1.0.77, 10.1.2.130, 10.1.3.9 } drop"
        servers.output(
            ["nft", f"table ip dead {{ chain c {{ type filter hook input priority 0; {dead}; }}; }}"]
        )
        daemon = KeepalivePy(node, home, options=("-G",))
        daemon.config.write_text(large_service(1, "images") + large_service(2, "video"))
        daemon.start_and_wait()
        stack.callback(daemon.stop)
        eventually(
            lambda: "".join(daemon.lines()).count("Removing service") == 3, within=120, what=daemon.tail
        )
        asyncio.run(photograph("pool", daemon.control, home, opened="#row-0"))


if __name__ == "__main__":
    if os.path.samefile("/proc/self/ns/mnt", f"/proc/{os.getppid()}/ns/mnt"):
        raise SystemExit(__doc__)
    subjects = {"cluster": take_cluster, "pair": take_pair, "pool": take_pool}
    for subject in sys.argv[1:] or subjects:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", subject, "/etc/keepalived"], check=True)
        subjects[subject](Path("/etc/keepalived"))
