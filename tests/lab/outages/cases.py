"""How each thing is taken away, what uses it, and what shows that its feature works."""

import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from keepalive_py.lab.waiting import eventually
from lab.outages.site import FAR, SUBNETS, shell

DUMPS = {
    "state_dump_file": signal.SIGUSR1,
    "stats_dump_file": signal.SIGUSR2,
    "json_dump_file": signal.SIGRTMIN + 2,
}
# Scripts for events that a case does not cause. They have to be back in the configuration that runs.
RARE = ("startup_script", "shutdown_script", "notify_stop", "notify_deleted", "notify_master_rx_lower_pri")


class Case(NamedTuple):
    """`use` makes the daemon need the thing. `is_kept`: a running daemon has read it, and needs it no more.
    `needs_use`: only a further use shows that it is back."""

    take: Callable
    give: Callable
    works: Callable
    use: Callable = lambda: None
    is_kept: bool = False
    needs_use: bool = False


def case_of(site, thing):
    """Raises KeyError for a thing that has neither a case nor an exception."""
    name = thing.name
    if name in site.peers:
        return of_peer(site, thing)
    if name in SUBNETS:
        return Case(
            lambda: shell(f"ip link delete {name}"), lambda: site.add_link(name), lambda: serves(site)
        )
    if not thing.is_path:
        link = {f"{net}.1": link for link, net in SUBNETS.items()}[name]
        change = f"ip address %s {name}/24 dev {link}"
        return Case(lambda: shell(change % "delete"), lambda: shell(change % "add"), lambda: serves(site))
    return of_input(site, thing) if os.path.exists(name) else of_output(site, thing)


def serves(site):
    addresses = shell("ip -o address")
    has_all = all(f" {each}/" in addresses for each in ("192.0.2.10", "192.0.2.200", "198.51.100.10"))
    return has_all and site.state() == "MASTER"


def flap_server(site):
    for value, word in (("1", "switch now FAULT"), ("0", "switch leaving FAULT")):
        before = site.log().count(word)
        Path("switch").write_text(value)
        eventually(lambda: site.log().count(word) > before, within=30, every=0.2, what=word)  # noqa: B023


def flap_master(site):
    site.wait_state("MASTER")
    site.api.post("/v1/overrides", action="drain", node=True, force=True)
    site.wait_state("FAULT")
    time.sleep(1)  # the script of a state that is over by its turn is dropped
    site.api.delete("/v1/overrides", node=True)
    site.wait_state("MASTER")


def is_routed():
    return "via" in shell(f"{FAR} ip route show 192.0.2.20")


def is_replicating(site):
    return (site.api.get("/v1/status")["session_replication"] or {}).get("can_stop")


def is_in_cluster(site):
    cluster = site.api.get("/v1/cluster")
    return "one" in cluster["nodes"] and not cluster["error"]


def of_peer(site, thing):
    peer = site.peers[thing.name]
    if thing.keyword in ("smtp_server", "url"):

        def start():
            peer.count = 0
            peer.start()

        return Case(peer.stop, start, lambda: peer.count, lambda: flap_master(site))
    router_id = "snmpget -m '' -v2c -clab -r0 127.0.0.1 1.3.6.1.4.1.9586.100.5.1.2.0"
    works = {
        "snmp_socket": lambda: "everything" in shell(router_id, check=False),
        "dbus_service_name": lambda: thing.name in shell("busctl list", check=False),
        "neighbor_ip": lambda: serves(site) and is_replicating(site),
        "process": lambda: serves(site),
        "routing_daemon": is_routed,
        "neighbour": is_routed,
        "endpoint": lambda: is_in_cluster(site),
    }
    return Case(peer.stop, peer.start, works[thing.keyword])


def of_input(site, thing):
    path, ran = Path(thing.name), Path(f"{thing.name}.ran")

    def give():
        ran.unlink(missing_ok=True)
        Path("away").rename(path)

    def is_in_effect():
        return thing.name in max(Path().glob("*/saved/keepalived.*")).read_text()

    def is_listening():
        with socket.socket() as client:
            return client.connect_ex(("192.0.2.1", 9443)) == 0

    def has_verdicts():
        rows = site.api.get("/v1/checks")["checks"]
        return all(each["last"] and "unknown" not in each["last"].values() for each in rows)

    def end_reader():
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):  # it has ended
                if os.path.realpath(f"/proc/{pid}/fd/1") == str(ran):
                    os.kill(int(pid), signal.SIGKILL)

    case = Case(lambda: path.rename("away"), give, ran.exists)
    if thing.keyword in RARE or thing.block == "auth_hmac":
        return case._replace(works=is_in_effect, is_kept=True)
    if thing.keyword.endswith("fifo_script"):
        return case._replace(use=end_reader)
    if thing.keyword.startswith(("notify", "quorum", "failover")):
        flap = flap_master if thing.block.startswith("vrrp") else flap_server
        return case._replace(use=lambda: flap(site), needs_use=True)
    if thing.keyword in ("script", "misc_path"):
        return case
    if thing.block.endswith(("_CHECK", "SSL", "SSL_GET")):
        return case._replace(works=has_verdicts, is_kept=True)
    works = {
        "bfd_instance": lambda: serves(site),
        "control": is_listening,
        "session_replication": lambda: is_replicating(site),
        "cluster": lambda: is_in_cluster(site),
    }[thing.block]
    if thing.keyword.startswith("password"):
        return case._replace(works=works, is_kept=True)
    return case._replace(works=works, use=site.reload)


def of_output(site, thing):
    """A file takes the place of the directory, which the daemon might create otherwise."""
    path = Path(thing.name)

    def refuse_reload():
        site.reload(site.config + "nonsense\n")
        site.reload()

    def reloads_in_time():
        if not path.exists() and "Reload complete" not in site.log()[start[0] :]:
            path.write_text(time.strftime("%H:%M:%S", time.localtime(time.time() + 2)))
        return "Reload complete" in site.log()[start[0] :]

    def give():
        start[0] = len(site.log())
        shell(f"rm {path.parent}; mkdir -p {path.parent}; touch -d @0 {path.parent}")
        if thing.keyword == "file" and had_run:  # `init_file` is for the start
            path.write_text("0")
        had_run.append(True)

    start, had_run = [0], []
    case = Case(lambda: shell(f"mv {path.parent} gone$$; touch {path.parent}"), give, path.exists)
    if thing.keyword in DUMPS:
        return case._replace(use=lambda: site.signal(DUMPS[thing.keyword]))
    if thing.keyword.endswith("fifo"):
        flap = flap_master if thing.keyword.startswith("vrrp") else flap_server
        return case._replace(use=lambda: flap(site), works=path.is_fifo)
    return {
        "file": case,
        "config_save_dir": case._replace(use=site.reload),
        "reload_check_config": case._replace(use=refuse_reload),
        # The file exists only for a moment, which changes its directory.
        "reload_file": case._replace(use=site.reload, works=lambda: has_changed(path.parent)),
        "reload_time_file": case._replace(works=reloads_in_time),
        "state_directory": case._replace(use=lambda: flap_master(site)),
    }[thing.keyword]


def has_changed(directory):
    return directory.stat().st_mtime > 0
