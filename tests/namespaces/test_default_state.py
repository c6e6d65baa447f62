"""A daemon that is started by hand, or in a container, with the default paths."""

import contextlib
import json

import pytest
from lab.box import OURS, Box

from keepalive_py.system import upgrade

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
CONTENT = "find /var/lib/keepalive_py -type f -exec sha256sum {} + | sort"
IN_FOREGROUND = f"cd {{}}; {DAEMON} -n -f keepalived.conf </dev/null >/dev/null 2>&1 &"
WITH_VALUES = f"{DAEMON} --template /run/test/lb.conf.j2 --values "
GIVEN = "export STATE_DIRECTORY=/var/lib/keepalive_py; "  # as by systemd
TAKEN = "state_directory_taken"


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


def problems(box):
    status = json.loads(box.call(f"{CTL} status --json")[1])
    return {each["kind"]: each for each in status["problems"]}


def leave_state(box, command):
    """Run a daemon that disables a server, and return what it has stored."""
    box.run(command)
    box.wait(f"{CTL} disable 192.0.2.11")
    stop(box)
    return box.run(CONTENT)


@pytest.mark.release(but=["another file"])  # CI has other cases
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (DAEMON, f"{DAEMON} -f /run/test/keepalived.conf"),
        (f"{DAEMON} -f /run/test/including.conf", f"{DAEMON} -f /run/test/keepalived.conf"),
        (IN_FOREGROUND.format("/etc/keepalived"), IN_FOREGROUND.format("/run/test")),
        (f"{WITH_VALUES}/run/test/one.yaml", f"{WITH_VALUES}/run/test/two.yaml"),
    ],
    ids=["another file", "an included file", "the same relative name", "other values"],
)
def test_a_daemon_with_other_files_leaves_a_given_directory_alone_and_says_so(box, first, second):
    box.run("mkdir /run/test")
    box.write("/run/test/keepalived.conf", SERVICE.replace("10 80", "10 81"))
    box.write("/run/test/including.conf", f"{SERVICE}include /run/test/keepalived.conf\n")
    box.write("/run/test/lb.conf.j2", SERVICE.replace("10 80", "10 {{ port }}"))
    box.write("/run/test/one.yaml", "port: 80\n")
    box.write("/run/test/two.yaml", "port: 81\n")
    stored = leave_state(box, f"({GIVEN}{first})")

    box.run(second)
    box.wait(f"{CTL} servers")
    assert "--state-directory" in problems(box)[TAKEN]["remedy"]
    stop(box)
    assert box.run(CONTENT) == stored

    box.run(first)
    box.wait(f"{CTL} overrides | grep 192.0.2.11")
    assert TAKEN not in problems(box)


def test_a_template_takes_the_directory_and_the_overrides_of_a_daemon_that_had_it_by_default(box):
    leave_state(box, DAEMON)
    box.write("/run/lb.conf.j2", SERVICE.replace("10 80", "10 {{ port }}"))
    box.write("/run/values.yaml", "port: 80\n")
    start(box, "--template /run/lb.conf.j2 --values /run/values.yaml")
    assert "192.0.2.11" in box.run(f"{CTL} overrides")
    assert TAKEN not in problems(box)


def test_other_files_that_are_damaged_do_not_start_the_generation_of_the_former_ones(box):
    stored = leave_state(box, DAEMON)
    box.write("/run/other.conf", SERVICE.replace("real_server 192.0.2.11", "real_servr 192.0.2.11"))
    start(box, "-f /run/other.conf")
    assert (TAKEN in problems(box), "config_on_hold" in problems(box)) == (True, False)
    stop(box)
    assert box.run(CONTENT) == stored


def test_a_daemon_that_is_denied_the_directory_logs_that(box):
    leave_state(box, f"{DAEMON} --state-directory /var/lib/keepalive_py")
    _, output = box.call(f"timeout 60 {DAEMON} -n -l -f /etc/keepalived/other.conf")
    assert (
        f"without the state directory /var/lib/keepalive_py, because it has the state of {CONFIG}" in output
    )


def test_another_name_of_the_same_file_keeps_the_directory(box):
    leave_state(box, f"({GIVEN}{IN_FOREGROUND.format('/etc/keepalived')})")
    box.run("ln -s /etc/keepalived /run/link")
    start(box, "-f /run/link/keepalived.conf")
    assert "192.0.2.11" in box.run(f"{CTL} overrides")


@pytest.mark.release  # too long for CI
def test_the_problem_outlasts_an_upgrade_and_its_remedy_cures_it_for_good(box):
    leave_state(box, f"{DAEMON} --state-directory /var/lib/keepalive_py")
    box.run(f"mv {CONFIG} /run/renamed.conf")
    start(box, "-f /run/renamed.conf -g/run/log")
    box.run(f"kill -{int(upgrade.SIGNAL)} $(cat /run/keepalived.pid)")
    box.wait("test $(cat /run/log* | grep -c 'Startup complete') = 2")
    assert CONFIG in problems(box)[TAKEN]["evidence"]
    for option in ("--state-directory /var/lib/keepalive_py", ""):
        stop(box)
        start(box, f"-f /run/renamed.conf {option}")
        assert "192.0.2.11" in box.run(f"{CTL} overrides")
        assert TAKEN not in problems(box)


def test_a_missing_file_does_not_start_the_generation_of_other_files(box):
    start(box)
    box.wait(SAVED)
    stop(box)
    status, output = box.call(f"timeout 60 {DAEMON} -n -l -f /etc/keepalived/other.conf")
    assert status not in (0, 124), output
    assert "runs instead" not in output


def test_a_daemon_with_other_files_leaves_the_services_of_the_nftables_dataplane(box):
    service = SERVICE.replace("protocol TCP", "protocol TCP\nlvs_method NAT")
    box.write(CONFIG, service)
    box.write("/run/other.conf", service.replace("192.0.2.10", "192.0.2.20"))
    start(box, "--dataplane nftables -I --state-directory /var/lib/keepalive_py")
    box.wait(f"{CTL} table | grep -F 192.0.2.10:80")
    stop(box)
    start(box, "--dataplane nftables -f /run/other.conf")
    box.wait(f"{CTL} table | grep -F 192.0.2.20:80")
    box.run(f"{CTL} reload")
    stop(box)
    table = box.run(f"{CTL} table")
    assert ("192.0.2.10:80" in table, "192.0.2.20:80" in table) == (True, False)
