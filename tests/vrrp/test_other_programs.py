"""Programs that drive or watch keepalived, with ours in its place and with default paths.

Those of Debian run themselves. For those that exist only as source, the tests have the rule that they follow.
"""

import contextlib
import json
import re
import subprocess
import sys

import pytest
from lab.box import OURS, ROOT, UNPACKED, Box

CONFIG = """
global_defs {;script_user root;vrrp_notify_fifo /run/fifo;}
vrrp_script up {;script /usr/bin/true;}
vrrp_instance router-1 {;interface eth0;virtual_router_id 51;version 3;advert_int 0.1;track_script {;up;}
virtual_ipaddress {;192.0.2.10/24;};}
""".replace(";", "\n")
HAS_ADDRESS = "ip address | grep -q 192.0.2.10/"
INIT = "/etc/init.d/keepalived"  # Debian's, with `start-stop-daemon --exec`
# Prints the names of the files in /tmp that are closed after writing, up to keepalived.json.
WATCH = """
import ctypes, os
libc, IN_CLOSE_WRITE, names = ctypes.CDLL(None), 8, b""
watch = libc.inotify_init()
libc.inotify_add_watch(watch, b"/tmp", IN_CLOSE_WRITE)
os.kill(int(open("/run/keepalived.pid").read()), 36)
while b"\\0keepalived.json\\0" not in names:
    names += os.read(watch, 4096)
print(open("/tmp/keepalived.json").read())
"""


@pytest.fixture(scope="module")
def box(tmp_path_factory):
    """Debian's init script has started the program of our package."""
    program = tmp_path_factory.mktemp("package") / "keepalived"
    source = ROOT / "packaging/keepalived.c"
    subprocess.run(
        ["gcc", "-Wall", "-Werror", f'-DPYTHON="{sys.executable}"', "-o", program, source], check=True
    )
    with contextlib.closing(Box(program)) as made:
        made.write("/etc/keepalived/keepalived.conf", CONFIG)
        made.run("mkfifo /run/fifo; cat <>/run/fifo >/run/lines 2>&1 &")
        made.run(f"{INIT} start")
        made.wait(HAS_ADDRESS)
        yield made


def test_neutron_runs_two_routers():
    with contextlib.closing(Box(OURS)) as box:
        python = f"PYTHONPATH={UNPACKED}/usr/lib/python3/dist-packages /usr/bin/python3 -PS"
        assert "both are gone" in box.run(f"{python} {ROOT}/tests/lab/neutron_routers.py")


def test_the_processes_are_found_by_name(box):
    main, vrrp = box.run("cat /run/keepalived.pid /run/vrrp.pid").split()

    box.wait(f"{UNPACKED}/usr/lib/nagios/plugins/check_procs -C keepalived -c 2:2")
    assert {main, vrrp} <= set(box.run("pidof keepalived").split())
    assert box.run("pgrep -o keepalived").strip() == main
    assert box.run(f"cat /proc/{main}/cmdline").split("\0")[0] == "/usr/sbin/keepalived"


def test_a_probe_that_empties_the_data_file_finds_it_filled(box):
    box.run("echo >/tmp/keepalived.data; kill -USR1 $(pgrep -o keepalived)")

    box.wait("grep 'VRRP Instance = router-1' /tmp/keepalived.data")


def test_a_reader_that_waits_for_the_end_of_writing_gets_the_whole_json(box):
    (instance,) = json.loads(box.run(f"{sys.executable} -", WATCH))

    assert (instance["data"]["state"], instance["data"]["wantstate"]) == (2, 2)
    assert instance["data"]["vips"] == ["192.0.2.10/24 dev eth0 scope global set"]


def test_fifo_lines_are_kind_quoted_name_state_and_priority(box):
    box.wait("grep MASTER /run/lines")

    assert box.run("cat /run/lines") == 'INSTANCE "router-1" BACKUP 100\nINSTANCE "router-1" MASTER 100\n'


def test_the_first_line_of_the_version_has_one_number_even_for_a_greedy_pattern(box):
    line = box.run("keepalived --version").splitlines()[0]

    assert re.search(r"[kK]eepalived v(.*) ", line)[1] == "2.2.7"


def test_the_init_script_reloads_and_stops_also_after_an_upgrade(box):
    before = box.run("cat /run/vrrp.pid").strip()
    box.run("kill -$(keepalived --signum=UPGRADE) $(cat /run/keepalived.pid)")
    box.wait(f"test ! -e /proc/{before}")

    box.write("/etc/keepalived/keepalived.conf", CONFIG.replace("192.0.2.10/24", "192.0.2.10/24\n192.0.2.11"))
    box.run(f"{INIT} reload")
    box.wait("ip address | grep -q 192.0.2.11/")
    box.run(f"{INIT} stop")
    box.wait(f"! pidof keepalived && ! {HAS_ADDRESS}")
