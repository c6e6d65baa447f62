"""Upgrades, hung and killed processes, scripts and containers, with two real daemons.

KEEPALIVE_UPGRADES sets the number of upgrades in a row.
"""

import json
import os
import re
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest
from lab.vrrp_pair import Pair
from lab.vrrp_scenarios import instance
from releases import LAST_RELEASE, LAST_VERSION
from releases.installation import source_of

import keepalive_py
from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import eventually
from keepalive_py.system import upgrade

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

UPGRADES = int(os.environ.get("KEEPALIVE_UPGRADES", "3"))
ROOT = Path(keepalive_py.__file__).parents[1]
FAST = "version 3\nadvert_int 0.1\n"
TRACK = "track_script {\n ok\n}\n"
SCRIPT = 'vrrp_script ok {\n script "/bin/sh DIRECTORY/check"\n interval 0.5\n timeout 3\n init_fail\n}\n'
BFD = """\
bfd_instance peer {
 neighbor_ip PEER
 source_ip SELF
 min_rx 100
 min_tx 100
 multiplier 3
 authentication meticulous keyed sha1
 password 1 secret
}
"""
SERVICE = """\
virtual_server 10.0.0.100 80 {
 alpha
 delay_loop 1
 lb_algo rr
 lb_kind DR
 protocol TCP
 real_server 10.0.0.9 80 {
  MISC_CHECK {
   misc_path "/bin/sleep 0.8"
   misc_timeout 30
  }
 }
}
"""


class Wrapped(KeepalivePy):
    """A daemon without a state directory. `wrapper` is the command that starts it."""

    wrapper = ()

    def command(self):
        dataplane = "memory" if "virtual_server" in self.config.read_text() else "auto"
        return [*self.wrapper, *super().command(), "-G", f"--dataplane={dataplane}"]


@pytest.fixture
def pair(tmp_path):
    made = Pair(tmp_path, Wrapped, Wrapped)
    yield made
    print(made.describe())
    made.close()
    assert not any("internal error" in node.daemon.log.read_text() for node in (made.a, made.b))


def wait(holds):
    eventually(holds, within=60, what="the condition")


def configure(pair, options, before=""):
    for node, priority in ((pair.a, 150), (pair.b, 100)):
        (node.directory / "check").touch()
        node.configure(before + instance(options)(priority))


def start(pair, options, before=""):
    configure(pair, options, before)
    pair.a.daemon.start()
    pair.wait("MASTER", "")
    pair.b.daemon.start()
    pair.wait("MASTER", "BACKUP")


def in_shell(commands):
    return "unshare", "-m", "sh", "-ec", f'{commands}; exec "$@"', "sh"


def has_address(node):
    return any(address.startswith("10.0.0.100/") for address in node.addresses())


def vrrp_pid(node):
    with suppress(FileNotFoundError):
        return int((node.directory / "r.pid").read_text())


def instances(node):
    return json.loads(node.daemon._request("GET", "/v1/vrrp"))["instances"]


def changes(pair):
    return [[line for line in node.daemon.lines() if "Entering" in line] for node in (pair.a, pair.b)]


def wait_logged(pair, *states):
    """A thread writes the log, so its line can come after the other signs of a state."""
    wait(lambda: all(state in "".join(log[-1:]) for state, log in zip(states, changes(pair), strict=True)))


def upgrade_in_place(node):
    before = vrrp_pid(node)
    node.daemon._call_and_wait(lambda: node.daemon.send(upgrade.SIGNAL), "Startup complete")
    wait(lambda: vrrp_pid(node) not in (None, before) and not Path(f"/proc/{before}").exists())


def test_upgrades_and_reloads_change_no_state(pair):
    """One node has a full disk, the other no state directory."""
    state = pair.a.directory / "state"
    state.mkdir()
    pair.a.daemon.wrapper = in_shell(f"mount -t tmpfs -o size=4k,mode=700 none {state}; echo >{state}/filler")
    pair.a.daemon.options = ("--state-directory", str(state))
    options = FAST + TRACK + "track_bfd {\n peer\n}\ntrack_service {\n 10.0.0.100:80\n}\nuse_vmac\n"
    options += "virtual_routes {\n 10.9.0.0/16 dev eth0\n}"
    configure(pair, options, SCRIPT + BFD + SERVICE)
    for node in (pair.a, pair.b):
        (node.directory / "check").write_text("sleep 0.9")
        node.daemon.start()
    pair.wait("MASTER", "BACKUP")
    wait_logged(pair, "MASTER", "BACKUP")
    before, host = changes(pair), pair.a.record()[2:]
    for number in range(UPGRADES):
        upgrade_in_place((pair.a, pair.b)[number % 2])
    configure(pair, options, SCRIPT.replace("timeout 3", "timeout 4") + BFD + SERVICE)
    pair.a.daemon.reload_and_wait()
    assert (pair.a.record()[2:], changes(pair)) == (host, before)

    pair.a.daemon.stop()
    pair.wait("STOP", "FAULT")  # BFD still works
    assert pair.a.record()[2:4] == (("10.0.0.1/24 eth0",), ())
    assert pair.a.space.output(["sysctl", "-n", "net.ipv4.conf.eth0.arp_ignore"]).strip() == "0"


def test_a_failover_during_an_upgrade_and_an_upgrade_without_vrrp(pair):
    start(pair, FAST)
    daemon = pair.b.daemon
    daemon._call_and_wait(lambda: daemon.send(upgrade.SIGNAL), "Restarting into the new version")
    daemon.send(signal.SIGSTOP)  # while the new program loads its code
    try:
        pair.a.daemon.stop()
        wait(lambda: has_address(pair.b))
    finally:
        daemon.send(signal.SIGCONT)
    wait(lambda: pair.b.call_lines() == ["INSTANCE V BACKUP 100", "INSTANCE V MASTER 100"])

    pair.b.configure(SERVICE.replace("lb_kind DR", "lb_kind NAT"))  # without IPVS, a reload would refuse DR
    pair.b.daemon.send(upgrade.SIGNAL)
    wait(lambda: not has_address(pair.b))


def test_an_upgrade_from_the_last_release_keeps_the_master(pair, tmp_path):
    release, installed = tmp_path / "release", tmp_path / "installed"
    shutil.copytree(source_of(LAST_RELEASE) / "keepalive_py", release / "keepalive_py")
    (release / "keepalive_py/_version.py").write_text(f'__version__ = "{LAST_VERSION}"')  # as if installed
    installed.symlink_to(release)
    node = pair.a
    node.daemon.wrapper = ("env", f"PYTHONPATH={installed}")
    node.daemon.options = ("--state-directory", str(node.directory / "state"))
    options = FAST + TRACK + "use_vmac\nvirtual_routes {\n 10.9.0.0/16 dev eth0\n}"
    configure(pair, options, SCRIPT)
    (node.directory / "check").write_text("sleep 0.9")
    node.daemon.start()
    wait(lambda: node.record().routes)
    assert f"Starting Keepalive_py v{LAST_VERSION}" in node.daemon.lines()
    before = changes(pair), node.record()[2:], node.space.output(["ip", "link"])
    installed.unlink()
    installed.symlink_to(ROOT)
    upgrade_in_place(node)
    wait(lambda: [each["state"] for each in instances(node)] == ["MASTER"])
    assert (changes(pair), node.record()[2:], node.space.output(["ip", "link"])) == before
    node.daemon.stop()
    assert node.record()[2:4] == (("10.0.0.1/24 eth0",), ())


def bfd_pid(node):
    (pid,) = (
        pid for pid in children(node.daemon.pid) if b".bfd." in Path(f"/proc/{pid}/cmdline").read_bytes()
    )
    return pid


def start_with_bfd(pair):
    """Return when the session is up, which the server of a BFD_CHECK with `alpha` shows."""
    checked = re.sub(r"MISC_CHECK {.*?}", "BFD_CHECK {\n name peer\n}", SERVICE, flags=re.DOTALL)
    configure(pair, FAST + "track_bfd {\n peer\n}", BFD + checked)
    for node in (pair.a, pair.b):
        node.daemon.start_and_wait()
    wait(lambda: all(node.daemon.status()["servers"]["alive"] for node in (pair.a, pair.b)))
    pair.wait("MASTER", "BACKUP")
    wait_logged(pair, "MASTER", "BACKUP")


@pytest.mark.release
def test_bfd_sessions_continue_from_and_to_the_last_release(pair, tmp_path):
    release, installed = tmp_path / "release", tmp_path / "installed"
    shutil.copytree(source_of(LAST_RELEASE) / "keepalive_py", release / "keepalive_py")
    # As its installation does. An editable one of this checkout would otherwise supply its own.
    (release / "keepalive_py/_version.py").write_text(f'__version__ = "{LAST_VERSION}"\n')
    installed.symlink_to(ROOT)
    pair.a.daemon.wrapper = ("env", f"PYTHONPATH={installed}")
    start_with_bfd(pair)
    before = changes(pair)
    for source in (release, ROOT):
        installed.unlink()
        installed.symlink_to(source)
        upgrade_in_place(pair.a)
    assert pair.a.daemon.lines().count(f"Starting Keepalive_py v{LAST_VERSION}") == 1
    wait(lambda: len(list(children(pair.a.daemon.pid))) == 3)  # VRRP, BFD and the spawner
    assert changes(pair) == before
    pair.a.daemon.stop()
    pair.wait("STOP", "FAULT")


def test_bfd_sessions_outlast_a_hung_main_process_and_their_own_and_end_with_a_dead_one(pair):
    start_with_bfd(pair)
    a = pair.a
    before = changes(pair)[1]
    a.daemon.send(signal.SIGSTOP)
    time.sleep(1)  # three detection times
    a.daemon.send(signal.SIGCONT)
    assert changes(pair)[1] == before

    os.kill(bfd_pid(a), signal.SIGKILL)
    wait(lambda: len(changes(pair)[1]) > len(before))
    pair.wait("MASTER", "BACKUP")
    wait(lambda: "Problem bfd_off has ended: bfd_instance peer" in a.daemon.lines())
    assert "process_failing" in [problem["kind"] for problem in a.daemon.status()["problems"]]

    a.daemon.kill()
    wait(lambda: pair.b.states() == {"V": "FAULT"})


def test_a_hung_script_and_a_hung_or_killed_main_process(pair):
    start(pair, FAST + TRACK + "nopreempt", SCRIPT)
    a, b = pair.a, pair.b
    (a.directory / "check").write_text("exec sleep 100")
    pair.wait("FAULT", "MASTER")
    (a.directory / "check").write_text("")
    pair.wait("BACKUP", "MASTER")

    b.daemon.send(signal.SIGSTOP)
    wait(lambda: has_address(a) and not has_address(b) and b.call_lines()[-1] == "INSTANCE V BACKUP 1")
    a.daemon.kill()
    wait(lambda: a.call_lines()[-1] == "INSTANCE V STOP 150" and not has_address(a))
    wait(lambda: has_address(b) and b.call_lines()[-1] == "INSTANCE V MASTER 1")  # no other node is left
    b.daemon.send(signal.SIGCONT)
    wait(lambda: "(V) Changing effective priority from 1 to 100" in b.daemon.lines())


def test_a_node_with_only_vrrp_sleeps_and_loads_the_rest_when_it_is_needed(pair):
    def wakeups():
        return [Path(f"/proc/{node.daemon.pid}/schedstat").read_text().split()[2] for node in (a, b)]

    def sleep_through_two_ticks():
        before = wakeups()
        time.sleep(2)
        return wakeups() == before

    a, b = pair.a, pair.b
    a.daemon.wrapper = b.daemon.wrapper = ("env", "PYTHONPROFILEIMPORTTIME=1")
    start(pair, FAST)
    wait(sleep_through_two_ticks)
    for node in (a, b):
        imported = node.daemon.log.read_text()
        assert imported.count(" asyncio.runners\n") == 1
        assert not re.search(r"keepalive_py\.(announcer|cluster|client_address|diagnosis)|aiohttp", imported)
        assert not re.search(r"keepalive_py\.dataplane", imported)
        assert not [fd for fd in Path(f"/proc/{vrrp_pid(node)}/fd").iterdir() if ".pid" in str(fd.resolve())]
    assert instances(b)[0]["statistics"]["advert_rcvd"] >= 10

    a.configure(instance(FAST)(150) + SERVICE.replace("DR", "NAT"))
    a.daemon._call_and_wait(a.daemon.reload, "Reload complete")
    assert "keepalive_py.diagnosis" in a.daemon.log.read_text()
    assert a.daemon.status()["services"]["total"] == 1

    b.daemon.send(signal.SIGSTOP)
    a.daemon.stop()
    wait(lambda: has_address(b) and b.call_lines()[-1] == "INSTANCE V MASTER 100")


def test_a_hung_vrrp_process_is_replaced_and_reported(pair):
    start(pair, FAST)
    os.kill(vrrp_pid(pair.a), signal.SIGSTOP)
    pair.wait("", "MASTER")
    wait(lambda: "vrrp_process_replaced" in [each["kind"] for each in pair.a.daemon.status()["problems"]])
    pair.wait("MASTER", "BACKUP")
    wait(lambda: instances(pair.a)[0]["statistics"]["become_master"] == 0)
    os.kill(vrrp_pid(pair.a), signal.SIGSTOP)
    pair.a.daemon.stop()
    assert not has_address(pair.a)


def test_a_node_that_cannot_add_addresses_or_hear_adverts_is_in_fault(pair):
    pair.a.daemon.wrapper = ("setpriv", "--bounding-set", "-net_admin")
    configure(pair, FAST + "unicast_src_ip SELF\nunicast_peer {\n PEER\n}")
    pair.b.space.ip("addr flush dev eth0")
    for node in (pair.a, pair.b):
        node.daemon.start()
    pair.wait("FAULT", "FAULT")
    pair.b.space.ip("addr add 10.0.0.2/24 dev eth0")
    pair.wait("FAULT", "MASTER")
    wait_logged(pair, "FAULT", "MASTER")
    assert changes(pair)[0] == ["(V) Entering FAULT STATE (init)"]


def test_as_first_process_of_a_container_with_a_full_run_and_read_only_sysctls(pair):
    node = pair.a
    mounts = "mount -t tmpfs -o size=4k none /run; echo >/run/filler; mount -o bind,ro /proc/sys /proc/sys"
    mounts += "; mount -t tmpfs -o ro none /var/lib"
    node.daemon.wrapper = ("unshare", "-pf", "--mount-proc", "--kill-child", *in_shell(mounts))
    node.daemon.options = ("-p/run/keepalived.pid",)
    configure(pair, FAST + TRACK + "use_vmac", SCRIPT)
    (node.directory / "check").write_text("sleep 1 &")
    node.daemon.start()
    pair.wait("MASTER", "")
    assert node.space.output(["sysctl", "-n", "net.ipv4.conf.eth0.arp_ignore"]).strip() == "1"
    assert "Cannot write /run/keepalived.pid" in node.daemon.log.read_text()
    (node.directory / "check").write_text("")
    (first,) = children(node.daemon.pid)
    wait(lambda: len(list(children(first))) == 2)  # the VRRP process and the spawner


def test_an_upgrade_to_a_program_that_cannot_take_over_is_refused(pair, tmp_path):
    installed = shutil.copytree(ROOT / "keepalive_py", tmp_path / "installed/keepalive_py")
    daemon = pair.a.daemon
    daemon.wrapper = ("env", f"PYTHONPATH={installed.parent}")
    configure(pair, FAST + "track_bfd {\n peer weight 1\n}", BFD)
    daemon.start_and_wait()
    pair.wait("MASTER", "")
    shutil.rmtree(installed)
    shutil.copytree(source_of("fefd33a") / "keepalive_py", installed)
    (installed / "_version.py").write_text('version = __version__ = "0.1.0"\n')
    daemon.send(upgrade.SIGNAL)
    wait(lambda: any("Upgrade refused" in line and "VRRP and BFD" in line for line in daemon.lines()))
    assert has_address(pair.a)
