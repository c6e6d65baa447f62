"""Started as `keepalived`, beside the real one: what tools find, and what the dumps say."""

import contextlib
import difflib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from keepalive_py.dataplane.table_managers import read_process
from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import eventually
from keepalive_py.system import upgrade

OURS = Path(sys.executable).with_name("keepalive-py")
THEIRS = Path(os.environ.get("KEEPALIVED") or shutil.which("keepalived") or "/usr/sbin/keepalived")
CONFIG = """
global_defs {
 script_user root
 vrrp_version 3
}
vrrp_script good {
 script "/usr/bin/test ! -e /nothing"
 weight 20
}
vrrp_script bad {
 script /usr/bin/false
}
track_file bonus {
 file HOME/bonus
 init_file 0
}
vrrp_sync_group G {
 group {
  B
  C
 }
}
""" + "".join(
    f"vrrp_instance {name} {{\n interface eth0\n virtual_router_id {number}\n{lines}\n}}\n".replace(";", "\n")
    for number, (name, lines) in enumerate(
        {
            "A": "priority 240;advert_int 0.2;virtual_ipaddress {;192.0.2.10;192.0.2.11/24 label eth0:1;};"
            "virtual_ipaddress_excluded {;198.51.100.12/24 dev far0;};track_script {;good;};"
            "track_file {;bonus;};track_interface {;far0;};notify_master /usr/bin/true",
            "B": "use_vmac;advert_int 0.2;garp_master_delay 9;garp_master_repeat 2;"
            "virtual_ipaddress {;192.0.2.20/24;}",
            "C": "advert_int 0.2;unicast_peer {;192.0.2.2;};nopreempt;virtual_ipaddress {;192.0.2.30/24;}",
            "F": "version 2;authentication {;auth_type PASS;auth_pass secret;};track_script {;bad;};"
            "virtual_ipaddress {;192.0.2.40/24;}",
        }.items(),
        51,
    )
)
# Lines of keepalived.data that differ on purpose or by the moment.
NOT_COMPARED = re.compile(
    r" *(Last transition|Read timeout|Master down timer|State = (idle|running)"  # the moment
    r"|Password"  # no secret is written
    r"|fd_in|Flags|Using unicast|Number of config faults|Result|Insecure|Init state"  # its internals
    r"|VRRP instances :$"
    r"|Script uid|\w+ state transition script)"  # these name numbers of user and group
)


class Daemon:
    def __init__(self, home, program, *options):
        self.home = home
        home.mkdir()
        (home / "keepalived").symlink_to(program)
        (home / "k.conf").write_text(CONFIG.replace("HOME", str(home)))
        self.host = Host(home.name)
        self.host.connect("eth0", self.host, "far0")
        self.host.add_addresses("eth0", "192.0.2.1/24")
        files = ("-f", f"{home}/k.conf", "-p", f"{home}/main.pid", "-r", f"{home}/vrrp.pid")
        self.words = [str(home / "keepalived"), "-nlGP", *files, *options]
        with (home / "log").open("w") as log:
            environment = os.environ | {"TMPDIR": str(home)}
            self.child = self.host.call(subprocess.Popen, self.words, stderr=log, env=environment)

    def log(self):
        return (self.home / "log").read_text()

    def wait_settled(self):
        addresses = {"192.0.2.10", "192.0.2.30"}
        eventually(lambda: addresses <= self.host.addresses("eth0"), within=60, what=self.log)

    def vrrp_pid(self):
        return int((self.home / "vrrp.pid").read_text())

    def dump(self, number, name, pid=0):
        path = self.home / name
        path.unlink(missing_ok=True)
        os.kill(pid or self.child.pid, number)
        ends = ("]", "}") if name.endswith("json") else ("\n",)
        eventually(
            lambda: path.exists() and path.read_text().rstrip(" ").endswith((*ends, "\n")),
            within=30,
            what=self.log,
        )
        return path.read_text()

    def close(self):
        self.child.terminate()
        self.child.wait(60)
        self.host.close()


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    home = tmp_path_factory.mktemp("both")
    with contextlib.ExitStack() as stack:
        both = [
            stack.enter_context(contextlib.closing(Daemon(home / name, *command)))
            for name, command in (("ours", (OURS, "--control", "none")), ("theirs", (THEIRS,)))
        ]
        for each in both:
            each.wait_settled()
        yield both


def test_the_json_has_the_fields_of_keepalived(daemons):
    ours, theirs = (json.loads(each.dump(signal.SIGRTMIN + 2, "keepalived.json")) for each in daemons)
    for own, other in zip(ours, theirs, strict=True):
        expected = {
            key: value for key, value in other["data"].items() if key not in ("last_transition", "auth_data")
        }
        assert {key: (value, type(value)) for key, value in own["data"].items() if key in expected} == {
            key: (value, type(value)) for key, value in expected.items()
        }
        assert own["stats"].keys() >= other["stats"].keys()
    assert "secret" not in json.dumps(ours)


def test_the_data_has_the_lines_of_keepalived(daemons):
    def lines(daemon):
        text = daemon.dump(signal.SIGUSR1, "keepalived.data")
        text = eventually(
            lambda: "< Interfaces >" in (now := (daemon.home / "keepalived.data").read_text()) and now,
            within=30,
            what="the end",
        )
        text = text[text.index("------< VRRP Topology") : text.index("------< Interfaces")]
        text = re.sub(r"(?s)------< VRRP Sockpool.*?(?=------< VRRP Sync)", "", text).replace(
            str(daemon.home), ""
        )
        return [line for line in text.splitlines() if not NOT_COMPARED.match(line)]

    ours, theirs = map(lines, daemons)
    assert ours == theirs, "\n".join(difflib.unified_diff(theirs, ours, n=1))


def test_both_processes_have_its_name_and_command_line_and_are_told_apart(daemons):
    for daemon, name in zip(daemons, (None, "keepalived"), strict=True):
        for pid in (daemon.child.pid, daemon.vrrp_pid()):
            assert Path(f"/proc/{pid}/comm").read_text() == "keepalived\n"
            assert Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0") == daemon.words
            assert getattr(read_process(pid), "name", None) == name
        assert (daemon.home / "vrrp.pid").stat().st_mode & 0o777 == 0o644
        assert "VRRP Instance: A" in daemon.dump(signal.SIGUSR2, "keepalived.stats", daemon.vrrp_pid())
        assert "Script `bad` now returning 1" in daemon.log()


def test_an_upgrade_keeps_the_name_and_json_version_2_is_an_object(daemons):
    ours = daemons[0]
    config, before = ours.home / "k.conf", ours.vrrp_pid()
    config.write_text(config.read_text().replace("script_user", "json_version 2\n script_user"))
    ours.child.send_signal(upgrade.SIGNAL)
    eventually(
        lambda: ours.log().count("Startup complete") == 2 and ours.vrrp_pid() != before,
        within=60,
        what=ours.log,
    )
    assert Path(f"/proc/{ours.child.pid}/cmdline").read_text().startswith(ours.words[0])
    assert [
        each["data"]["state"]
        for each in json.loads(ours.dump(signal.SIGRTMIN + 2, "keepalived.json"))["vrrp"]
    ] == [2, 2, 2, 3]


def test_the_version_begins_as_that_of_keepalived(daemons):
    ours, theirs = (
        subprocess.run([each.words[0], "-v"], capture_output=True, text=True).stderr for each in daemons
    )
    for text in (ours, theirs):
        assert re.fullmatch(r"Keepalived v2\.\d+\.\d+ \([^v]*\)", text.splitlines()[0])
        assert "--enable-json" in text
    assert "Keepalive_py v" in ours
    assert subprocess.run([OURS, "-v"], capture_output=True, text=True).stderr.startswith("Keepalive_py v")


def test_a_tracked_interface_with_an_excluded_address_has_its_weight(tmp_path, monkeypatch):
    text = "vrrp_instance A {;interface eth0;virtual_router_id 51;virtual_ipaddress {;192.0.2.10;};"
    text += "virtual_ipaddress_excluded {;198.51.100.12/24 dev far0;};track_interface {;far0 weight 7;};};"
    monkeypatch.setitem(globals(), "CONFIG", text.replace(";", "\n"))
    with contextlib.closing(Daemon(tmp_path / "ours", OURS, "--control", "none")) as daemon:
        eventually(lambda: "Entering BACKUP" in daemon.log(), within=60, what=daemon.log)

        assert "Effective priority = 107" in daemon.dump(signal.SIGUSR1, "keepalived.data")


def test_a_second_router_on_the_host_starts_with_a_control_socket_of_its_own(tmp_path):
    with contextlib.ExitStack() as stack:
        instance = f"test{os.getpid()}"  # names the usual socket
        for name in ("first", "second"):
            (tmp_path / f"{name}.conf").write_text(f"instance {instance}\n")
            daemon = Daemon(tmp_path / name, OURS, "--extra-file", str(tmp_path / f"{name}.conf"))
            stack.callback(daemon.close)
            daemon.wait_settled()
        eventually((daemon.home / "main.pid.sock").is_socket, within=30, what=daemon.log)
