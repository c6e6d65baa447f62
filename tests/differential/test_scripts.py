"""What scripts see of their start, and which scripts and files come and go. keepalived is the oracle."""

import contextlib
import resource
import shutil
import subprocess
from pathlib import Path

import pytest
from lab.box import OURS, THEIRS, Box
from lab.daemons import Keepalived
from lab.needs import lacking

from keepalive_py.system.process import DAEMON_DESCRIPTORS

LACKING = lacking("keepalived", "gcc")
pytestmark = [pytest.mark.skipif(bool(LACKING), reason=LACKING), pytest.mark.release]

CONFIG = "/etc/keepalived/keepalived.conf"
STOP = "pid=$(cat /run/keepalived.pid); kill $pid; while grep -qsv ' Z ' /proc/$pid/stat; do sleep 0.1; done"
SOFT_DESCRIPTORS = f"soft{resource.RLIMIT_NOFILE}"
PROGRAMS = """
mkdir -m 755 /run/real /run/links; mkdir -m 1777 /run/views
install {viewer} /run/real/binary
echo '#!/run/real/binary' >/run/real/script; chmod 755 /run/real/script
ln -s ../real/binary /run/links/to-binary; ln -s ../real/script /run/links/to-script
"""
PATHS = ("real/binary", "real/script", "links/to-binary", "links/to-script")
WAYS = [(user, path) for user in ("root", "nobody") for path in PATHS]
ONCE = ("startup_script", "shutdown_script", "vrrp_notify_fifo_script", "lvs_notify_fifo_script")
MANY = ("script", "notify_master", "notify", "notify_stop", "misc_path", "notify_up", "quorum_up")


def line(keyword, user, path):
    return f'{keyword} "/run/{path} kind={keyword}-{user}-{Path(path).name} *" {user}'


def configuration(way):
    """Return a file with every kind of script in every way, but `way` for the kinds that a file has once."""
    # keepalived 2.2.7 ends at its start if these two have another user.
    as_root = ("startup_script", "shutdown_script") if Keepalived.version() < (2, 3) else ()
    once = (line(keyword, "root" if keyword in as_root else way[0], way[1]) for keyword in ONCE)
    text = f"""
        global_defs {{
            script_user root;checker_priority -5;vrrp_priority -7;max_auto_priority -1
            vrrp_notify_fifo /run/vrrp.fifo;lvs_notify_fifo /run/lvs.fifo
            {";".join(once)}
        }}"""
    for number, each in enumerate(WAYS, 1):
        text += f"""
            vrrp_script s{number} {{;{line("script", *each).rpartition(" ")[0]};user {each[0]};interval 60;}}
            vrrp_instance i{number} {{
                interface eth0;virtual_router_id {number};version 3;advert_int 0.5
                virtual_ipaddress {{;192.0.2.1{number};}};track_script {{;s{number};}}
                {";".join(line(keyword, *each) for keyword in ("notify_master", "notify", "notify_stop"))}
            }}
            virtual_server 192.0.2.9 {number} {{
                lb_algo rr;lb_kind NAT;protocol TCP;alpha;delay_loop 60;warmup 0;{line("quorum_up", *each)}
                real_server 192.0.2.2 {number} {{
                    {line("notify_up", *each)}
                    MISC_CHECK {{;{line("misc_path", *each).rpartition(" ")[0]};user {each[0]};}}
                }}
            }}"""
    return text.replace(";", "\n") + "\n"


@pytest.fixture(scope="module")
def viewer(tmp_path_factory):
    path = tmp_path_factory.mktemp("viewer") / "viewer"
    subprocess.run(["gcc", "-o", path, Path(__file__).parents[1] / "lab/script_view.c"], check=True)
    return path


def views(program, viewer, way, options):
    """Return what each script has seen, by its kind and way."""
    with contextlib.closing(Box(program)) as box:
        box.run(f"base64 -d >/run/viewer; {PROGRAMS.format(viewer='/run/viewer')}", encoded(viewer))
        box.write(CONFIG, configuration(way))
        # The daemon inherits what a shell may leave to it.
        box.run(f"""
            cd /etc; ulimit -Sn 1024; umask 027; trap '' HUP USR1 PIPE; exec 7</dev/null
            env SITE=north CREDENTIALS_DIRECTORY=/run/credentials LD_LIBRARY_PATH=/run IFS=x \\
                nice -n 2 keepalived {options} -l -f {CONFIG} >/run/log 2>&1 &
        """)
        count = len(WAYS) * len(MANY) + len(ONCE)
        box.wait(f"tail /run/log; ls /run/views; [ $(ls /run/views | wc -l) -ge {count - len(WAYS) - 1} ]")
        box.run("rm /run/views/notify-*")  # It also runs for each state.
        box.run(STOP)
        box.wait(f"tail /run/log; ls /run/views; [ $(ls /run/views | wc -l) = {count} ]")
        seen = {}
        for row in box.run("cd /run/views; grep '' *").splitlines():
            kind, _, fact = row.partition(":")
            name, _, value = fact.partition(" ")
            seen.setdefault(kind, {})[name] = value
        return seen


def encoded(path):
    return subprocess.check_output([shutil.which("base64"), path], text=True)


@pytest.mark.parametrize(
    ("user", "path", "options"),
    [*((*way, "-n") for way in WAYS), ("root", "links/to-binary", "-D")],
)
def test_a_script_sees_what_it_sees_under_keepalived(viewer, user, path, options):
    ours, theirs = (views(program, viewer, (user, path), options) for program in (OURS, THEIRS))

    assert ours.keys() == theirs.keys()
    differences = {}
    for kind, expected in theirs.items():
        # The listed differences: the daemon's own limit, which it raises for its probes, and its own groups.
        if "-root-" in kind:
            del expected["Groups:"], ours[kind]["Groups:"]
        hard = int(expected[f"hard{resource.RLIMIT_NOFILE}"])
        expected[SOFT_DESCRIPTORS] = str(min(hard, DAEMON_DESCRIPTORS))
        if Keepalived.version() < (2, 3):
            expected |= as_since_2_3(kind)
            for name in ("$IFS", "$LD_LIBRARY_PATH", "descriptor7"):
                expected.pop(name, None)
        for name in expected.keys() | ours[kind].keys():
            if expected.get(name) != ours[kind].get(name):
                differences.setdefault((name, expected.get(name), ours[kind].get(name)), []).append(kind)
    assert differences == {}


def as_since_2_3(kind):
    """Return the names that later versions give a linked program. 2.2.7 changes the link's directory."""
    if kind.endswith("to-binary"):
        return {"argument0": "/run/links/to-binary"}
    return {"argument1": "/run/real/script"} if kind.endswith("to-script") else {}


# ------------------------------------------------------------ side effects

RECORDER = """#!/bin/bash
name=$1
echo "start $name${4:+ $4}" >>/run/record/scripts
trap 'echo "terminated $name" >>/run/record/scripts; exit' TERM
[ $name = fifo ] || exit 0
while read -r line; do echo "$line" >>/run/record/lines; done <"$2"
sleep 600 & wait
"""
NODE = """
global_defs {
    script_user root;max_auto_priority -1;fifo_write_vrrp_states_on_reload
    startup_script "/run/recorder startup";shutdown_script "/run/recorder shutdown"
    vrrp_notify_fifo /run/fifo;vrrp_notify_fifo_script "/run/recorder fifo";lvs_notify_fifo /run/lvs.fifo
}
vrrp_script app {;script "/run/recorder tracker";interval 300;}
track_file bonus {;file /run/bonus;init_file 0 overwrite;}
vrrp_instance A {
    interface eth0;virtual_router_id 1;version 3;advert_int 0.5;virtual_ipaddress {;192.0.2.10;}
    track_script {;app;};track_file {;bonus;};notify "/run/recorder notify"
    notify_master "/run/recorder master";notify_stop "/run/recorder stop"
}
vrrp_script broken {;script /usr/bin/false;interval 300;}
vrrp_instance B {;interface eth0;virtual_router_id 2
    virtual_ipaddress {;192.0.2.11;};track_script {;broken;};}
vrrp_instance C {;interface eth0;virtual_router_id 3
    virtual_ipaddress {;192.0.2.12;};track_script {;broken;};}
vrrp_instance D {;interface eth0;virtual_router_id 4;version 3;advert_int 0.5
    virtual_ipaddress {;192.0.2.13;};}
vrrp_sync_group G {;group {;B;C;};}
vrrp_sync_group H {;group {;A;D;};sync_group_tracking_weight;}
virtual_server 192.0.2.10 80 {
    lb_algo rr;lb_kind NAT;protocol TCP;alpha;omega;delay_loop 300;warmup 0
    quorum_up "/run/recorder quorum_up";quorum_down "/run/recorder quorum_down"
    real_server 192.0.2.2 80 {
        notify_up "/run/recorder up";notify_down "/run/recorder down"
        MISC_CHECK {;misc_path "/run/recorder check";}
    }
}
""".replace(";", "\n")
EMPTY_POOL = "virtual_server 192.0.2.10 80 {\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n}\n"
FILES = """find /run /tmp /etc/keepalived -xdev ! -type d ! -path '/run/record*' \\
    ! -path '/run/keepalive_py*' ! -name '*.pid.lock' -printf '%p %y %m\\n'"""


def side_effects(program, text, signs):
    """Return what has happened at each step. `signs` has a command for each step that waits for its end."""
    with contextlib.closing(Box(program)) as box:
        box.write("/run/recorder", RECORDER)
        box.write(CONFIG, text)
        box.run("chmod 755 /run/recorder; mkdir /run/record")
        steps = {
            "start": f"keepalived -n -f {CONFIG} >/run/record/log 2>&1 &",
            "reload": "[ ! -e /run/bonus ] || echo 1 >/run/bonus; kill -HUP $(cat /run/keepalived.pid)",
            "stop": STOP,
        }
        effects = {}
        for (name, command), sign in zip(steps.items(), signs, strict=True):
            box.run(f": >/run/record/scripts; : >/run/record/lines\n{command}")
            box.wait(f"cd /run/record; tail -n 30 log scripts lines; {sign}")
            box.run("sleep 2")  # for what should not happen
            effects |= {
                (name, what): sorted(set(box.run(command).splitlines()))
                for what, command in {
                    "scripts": "cat /run/record/scripts",
                    "lines": "cat /run/record/lines",
                    "files": FILES,
                    "tracked file": "cat /run/bonus 2>&1 || true",
                    "running": "pgrep -ax recorder | cut -d' ' -f4 || true",
                }.items()
            }
        return effects


def test_the_same_scripts_and_files_come_and_go():
    signs = (
        "grep -q MASTER lines; grep -q quorum_up scripts",
        "grep -q FAULT lines",
        "grep -q shutdown scripts",
    )
    ours, theirs = (side_effects(program, NODE, signs) for program in (OURS, THEIRS))

    # The listed differences. keepalived runs all trackers and checks anew at a reload. At a stop it ends the
    # FIFO's script first, so that the last lines reach it only by chance.
    theirs["reload", "scripts"] = sorted(set(theirs["reload", "scripts"]) - {"start tracker", "start check"})
    assert set(theirs.pop(("stop", "lines"))) <= set(ours["stop", "lines"])
    # Only we tell the new script of the FIFO which instances are master.
    masters = [line for line in ours["reload", "lines"] if line.startswith("INSTANCE") and " MASTER " in line]
    assert [line.split()[1] for line in masters] == ['"A"', '"D"']
    theirs["reload", "lines"] = sorted({*theirs["reload", "lines"], *masters})

    assert ours["reload", "scripts"] == ["start fifo", "terminated fifo"]
    assert {key: (ours[key], theirs[key]) for key in theirs if ours[key] != theirs[key]} == {}


def test_a_service_without_servers_has_the_checkers_pid_file():
    signs = ("test -s /run/checkers.pid", "true", "true")
    ours, theirs = (side_effects(program, EMPTY_POOL, signs) for program in (OURS, THEIRS))

    assert ours == theirs
