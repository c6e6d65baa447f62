"""A daemon that is started by hand, or in a container, with the default paths."""

import contextlib
import json

import pytest
from lab.box import OURS, Box

CONFIG = "/etc/keepalived/keepalived.conf"
SERVICE = """
virtual_server 192.0.2.10 80 {
    protocol TCP
    real_server 192.0.2.11 80 {
    }
    real_server 192.0.2.12 80 {
    }
}
"""
DAEMON = f"{OURS} --dataplane memory"
CTL = OURS.with_name("keepalive-ctl")
SAVED = "ls /var/lib/keepalive_py/config"


@pytest.fixture
def box():
    with contextlib.closing(Box(OURS)) as made:
        made.write(CONFIG, SERVICE)
        yield made


def start(box, options="", control="/run/keepalive_py/control.sock"):
    box.run(f"{DAEMON} {options}")
    box.wait(f"{CTL} servers --control {control}")


def stop(box, pid_file="/run/keepalived.pid"):
    box.run(f"kill $(cat {pid_file})")
    box.wait(f"test ! -e {pid_file}")


def test_a_disabled_server_stays_out_after_a_restart(box):
    start(box)
    box.run(f"{CTL} disable 192.0.2.11")
    stop(box)
    start(box)
    overrides = json.loads(box.run(f"{CTL} overrides --json"))["overrides"]
    assert [(each["server"], each["action"]) for each in overrides] == [("192.0.2.11", "disable")]


@pytest.mark.parametrize(("options", "settings"), [("-p /run/other.pid", ""), ("", "instance other\n")])
def test_a_daemon_with_another_pid_file_saves_nothing(box, options, settings):
    box.write(CONFIG, settings + SERVICE)
    start(box, f"{options} --control /run/other.sock", "/run/other.sock")
    box.run(f"{CTL} disable 192.0.2.11 --control /run/other.sock")
    assert box.run("ls /var/lib") == ""


@pytest.mark.parametrize("is_running", [True, False])
def test_the_directory_of_another_daemon_is_not_taken(box, is_running):
    box.write("/etc/other.conf", "instance other\n" + SERVICE)
    control = "/run/keepalive_py/control_other.sock"
    start(box, "-f /etc/other.conf --state-directory /var/lib/keepalive_py", control)
    box.run(f"{CTL} disable 192.0.2.11 --control {control}")
    if not is_running:
        stop(box, "/run/keepalived/keepalived_other.pid")
    start(box)
    assert json.loads(box.run(f"{CTL} overrides --json"))["overrides"] == []


def test_an_announcer_in_the_directory_of_another_daemon_does_not_free_it(box):
    box.write("/etc/other.conf", "instance other\n" + SERVICE)
    box.write(CONFIG, "bgp_announcer {\n}\n" + SERVICE)
    control = "/run/keepalive_py/control_other.sock"
    start(box, "-f /etc/other.conf --state-directory /var/lib/keepalive_py", control)
    box.run(f"{CTL} disable 192.0.2.11 --control {control}")
    start(box)
    stop(box)
    start(box)
    assert json.loads(box.run(f"{CTL} overrides --json"))["overrides"] == []


def test_a_missing_file_does_not_start_the_generation_of_other_files(box):
    start(box)
    box.wait(SAVED)
    stop(box)
    status, output = box.call(f"timeout 60 {DAEMON} -n -l -f /etc/keepalived/other.conf")
    assert status not in (0, 124), output
    assert "runs instead" not in output
