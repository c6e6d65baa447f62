"""Make files hang under a running daemon, and check what happens to the traffic meanwhile."""

import contextlib
import json
import os
import signal
import socket
import time
from pathlib import Path
from typing import NamedTuple

from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.waiting import eventually
from lab.outages.cases import DUMPS, flap_master, flap_server, serves
from lab.outages.site import Site, path_of, shell
from lab.outages.things import HOME, THINGS, configuration
from lab.stalling_disk import StallingDisk

NOTICE_TIME = 10  # s
RETURN_TIME = 30  # s
USUAL_TIME = 1.0  # s; a server that refuses leaves at its next check
ALLOWED_DELAY = 1.0  # s
VIP = "192.0.2.23"
SERVER = ("192.0.2.5", 7000)
SERVER_NAME = "192.0.2.5:7000"
SERVICE = f"""virtual_server {VIP} 7000 {{
delay_loop 1\nwarmup 0\nlvs_sched wrr\nlvs_method NAT\nprotocol TCP
real_server {SERVER[0]} {SERVER[1]} {{\nTCP_CHECK {{\nretry 0\n}}\n}}
}}
"""
# The paths that the command line names, and an include.
OWN_PATHS = {
    "main_file": f"{HOME}/main/node.conf",
    "include": f"{HOME}/included/service.conf",
    "state_directory": f"{HOME}/state/state",
    "log_file": f"{HOME}/log/node.log",
    "standard_error": f"{HOME}/errors/node.log",
    "pid_file": f"{HOME}/pids/node.pid",
    "control_socket": f"{HOME}/socket/control",
}


class Hang(NamedTuple):
    """The directories of `paths` hang together. `things` are those of them that everything.conf names."""

    title: str
    paths: tuple[str, ...]
    things: tuple = ()
    is_at_start: bool = False
    exception: str = ""


def find_hangs():
    files = tuple(thing for thing in THINGS if thing.is_path and not thing.exception)
    for thing in files:
        yield Hang(f"hang {thing.title}", (thing.name,), (thing,))
    for name, path in OWN_PATHS.items():
        yield Hang(f"hang daemon/{name}", (path,))
    # A start needs the configuration, with its scripts and keys, and the lock of its pid file.
    saved = (OWN_PATHS["state_directory"], OWN_PATHS["log_file"], path_of("state_directory"))
    yield Hang("hang state and log at the start", saved, is_at_start=True)
    # The main file is left out, or no reload would reach the others.
    own = (path for name, path in OWN_PATHS.items() if name not in ("main_file", "include"))
    outputs = tuple(thing for thing in files if thing.block in ("global_defs", "track_file", "bgp_announcer"))
    outputs = tuple(thing for thing in outputs if not thing.name.endswith("script"))
    yield Hang("hang all outputs", (*own, *(thing.name for thing in outputs)), outputs)


HANGS = list(find_hangs())


class BusySite(Site):
    """A node with the announcer, a service for measurements, and each of its own paths in a directory."""

    def __init__(self, things, mount=lambda: None):
        announcer = next(thing for thing in THINGS if thing.keyword == "routing_daemon")
        at_once = "announce_after 0\nhold_down 0\nwithdraw_after 0\ndrain_time 0\n"
        text = configuration(announcer, *things).replace("announce_after 0\n", at_once)
        self._mount = mount
        super().__init__(
            f"{text}include {HOME}/included/*.conf\n",
            main_file=OWN_PATHS["main_file"],
            control=OWN_PATHS["control_socket"],
            log_file=OWN_PATHS["standard_error"],
        )
        self.daemon.command += (
            f" --watch --state-directory {OWN_PATHS['state_directory']} --log-file={OWN_PATHS['log_file']}"
            f" -p {OWN_PATHS['pid_file']} -r {HOME}/pids/vrrp.pid -c {HOME}/pids/checkers.pid"
        )
        self.start_server()

    def write_files(self):
        for path in OWN_PATHS.values():
            Path(path).parent.mkdir()
        Path(OWN_PATHS["include"]).write_text(SERVICE)
        super().write_files()
        self._mount()

    def start_server(self):
        self._server = run_in("far", lambda: socket.create_server(SERVER, backlog=1000))

    def stop_server(self):
        self._server.close()

    def is_in_table(self):
        return f"0 : {SERVER[0]} . {SERVER[1]}," in shell("nft list table inet keepalive_py_services")

    def is_announced(self):
        return f" {VIP}/" in shell("ip -o address show dev kavip")

    def is_well(self):
        return self.is_in_table() and self.is_announced() and serves(self) and not self.problems()

    def vrrp_changes(self):
        return {row["instance"]: row["changed_at"] for row in self.api.get("/v1/vrrp")["instances"]}

    @contextlib.contextmanager
    def using_everything(self):
        """Ask for dumps, a reload, the status and the metrics, and change the tracked file."""
        for number in (*DUMPS.values(), signal.SIGHUP):
            self.signal(number)
        Path(path_of("file")).write_text("0")
        with self.requesting("GET /v1/status"), self.requesting("GET /metrics"):
            yield

    @contextlib.contextmanager
    def server_disabled(self):
        body = json.dumps({"action": "disable", "server": SERVER_NAME, "force": True})
        with self.requesting("POST /v1/overrides", body):
            yield
        self.api.delete("/v1/overrides", server=SERVER_NAME)

    @contextlib.contextmanager
    def requesting(self, request, body=""):
        """Expect the answer only after the block: it may wait for the disk, and the traffic must not."""
        fields = f"Content-Type: application/json\r\nContent-Length: {len(body)}"
        with socket.socket(socket.AF_UNIX) as client, client.makefile("rb") as answer:
            client.settimeout(RETURN_TIME)
            client.connect(OWN_PATHS["control_socket"])
            client.sendall(f"{request} HTTP/1.0\r\n{fields}\r\n\r\n{body}".encode())
            yield
            assert b" 20" in answer.readline(), request


def play_hang(site, disk, hang, patience):
    """Yield what each step has taken."""

    def wait(condition, limit, what):
        began = time.monotonic()
        eventually(condition, within=limit * patience, every=0.1, what=lambda: f"{what}: {site.problems()}")
        return f"{what} {time.monotonic() - began:.1f} s"

    def is_named():
        problems = site.api.get("/v1/status")["problems"]
        stalled = [Path(problem["where"]) for problem in problems if problem["kind"] == "disk_stalled"]
        return any(path.is_relative_to(directory) for path in stalled for directory in hanging)

    def has_left():
        return not site.is_in_table()

    def is_back():
        return site.is_in_table() and site.is_announced()

    hanging = directories_of(hang)
    if hang.is_at_start:
        disk.stall()
        began = time.monotonic()
        site.start()
        wait(lambda: is_back() and serves(site), RETURN_TIME, "started")
        yield f"started {time.monotonic() - began:.1f} s"
    else:
        site.start()
        wait(site.is_well, RETURN_TIME, "started")
    changes = site.vrrp_changes()
    disk.stall()

    # The server dies just as the daemon meets the stalled disk for the first time.
    site.stop_server()
    with site.using_everything():
        yield wait(has_left, USUAL_TIME + ALLOWED_DELAY, "dead server left")
    yield wait(lambda: not site.is_announced(), NOTICE_TIME, "withdrawn")
    site.start_server()
    wait(is_back, NOTICE_TIME, "server returned")
    with site.server_disabled():
        yield wait(has_left, ALLOWED_DELAY, "drained")
        wait(lambda: not site.is_announced(), NOTICE_TIME, "withdrawn")
    wait(is_back, NOTICE_TIME, "drain ended")
    assert site.vrrp_changes() == changes, "VRRP has changed its state"

    if not is_named() and any(thing.name.endswith("/script") for thing in hang.things):
        flap_server(site)
        flap_master(site)
    if not disk.has_held and any(thing.keyword == "reload_check_config" for thing in hang.things):
        site.reload(site.config + "nonsense\n")
    yield wait(is_named, NOTICE_TIME, "named") if disk.has_held else "not used"

    disk.resume()
    wait(lambda: not is_named(), RETURN_TIME, "answers")
    site.reload()
    yield wait(site.is_well, RETURN_TIME, "back")
    assert "internal error" not in site.log()
    assert "Reload complete" in Path(OWN_PATHS["log_file"]).read_text()
    assert '"overrides": []' in Path(OWN_PATHS["state_directory"], "overrides.json").read_text()


def directories_of(hang):
    return sorted({os.path.dirname(path) for path in hang.paths})


def run_hang(hang, patience):
    """Return the site, and a generator of the steps. The disk is released and unmounted after them."""
    disks = []

    def mount():
        disks.append(StallingDisk("/run/disk"))
        for directory in directories_of(hang):
            disks[0].take_over(directory)

    def steps():
        with contextlib.closing(disks[0]):
            yield from play_hang(site, disks[0], hang, patience)

    site = BusySite(hang.things, mount)
    return site, steps()
