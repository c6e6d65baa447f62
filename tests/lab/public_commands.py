"""Commands that public guides put into keepalived.conf, with the real programs. keepalived is the oracle.

Each of COMMANDS is the tracker of an instance of its own. In a kernel with IPVS, it is a MISC_CHECK too.
"""

import contextlib
import os
import re
import sys

import pytest

from lab.box import OURS, THEIRS, Box
from lab.daemons import Keepalived
from lab.needs import ipvs

USERS_AND_PROGRAMS = [
    pytest.param(user, program, id=f"{user}-{name}")
    for user in ("root", "nobody")
    for name, program in (("ours", OURS), ("keepalived", THEIRS))
]
PYTHON = os.path.realpath(sys.executable)
GET = "http://127.0.0.1:8080/"
# The application is HAProxy. Its start also makes a file and a rule of the firewall, which its end removes.
COMMANDS = {
    "pidof": "pidof haproxy",
    "pidof by path": "/usr/bin/pidof haproxy",
    "pidof in /bin": "/bin/pidof -s haproxy",
    "pgrep": "pgrep haproxy",
    "pgrep -x": "/usr/bin/pgrep -x haproxy",
    "pgrep -F": "/usr/bin/pgrep -F /run/haproxy.pid",
    "pkill": "pkill -0 haproxy",
    "pkill by path": "/usr/bin/pkill -0 -x haproxy",
    "killall": "killall -0 haproxy",
    "killall by path": "/usr/bin/killall -0 haproxy",
    "ps": "/usr/bin/ps -C haproxy",
    "curl": f"/usr/bin/curl -sf {GET}",
    "curl with options": f"curl --silent --max-time 20 --fail -o /dev/null {GET}",
    "nc": "nc -z 127.0.0.1 8080",
    "nc by path": "/usr/bin/nc -z -w 20 127.0.0.1 8080",
    "fuser": "/usr/bin/fuser -s 8080/tcp",
    "iptables": "/usr/sbin/iptables -C INPUT -p tcp --dport 8080 -j ACCEPT",
    "iptables-legacy": "iptables-legacy -w -C INPUT -p tcp --dport 8080 -j ACCEPT",
    "sudo": "sudo /usr/bin/killall -0 haproxy",
    "sudo with a link": "/usr/bin/sudo -n pidof haproxy",
    "busybox": "busybox wget -q -O /dev/null " + GET,
    "busybox's wget": f"/run/bin/wget -q -O /dev/null {GET}",
    "busybox's killall": "/run/bin/killall -0 haproxy",
    "busybox's test": "/run/bin/test -e /run/ready",
    "test": "/usr/bin/test -f /run/ready",
    "sh": "/usr/bin/sh /run/bin/count.sh",
    "bash": "/usr/bin/bash /run/bin/port.sh",
    "timeout": "/usr/bin/timeout 20 pidof haproxy",
    "env": "/usr/bin/env pidof haproxy",
    "a script": "/run/bin/count.sh",
    "a linked script": "/run/bin/check",
    "a virtual environment": "/run/venv/bin/python -m probe",
    "a script of a virtual environment": "/run/venv/bin/probe",
    "start-stop-daemon": "/usr/sbin/start-stop-daemon --status --name haproxy",
}
# These need to signal root's process, to see its sockets, or to read the firewall.
ONLY_AS_ROOT = re.compile(r"^(pkill|killall|iptables|fuser|busybox's killall)")
# keepalived 2.2.7 starts a link under a name in the directory of its target.
FAIL_IN_OLD = re.compile(r"^(pidof|nc|busybox's|a virtual|a linked|iptables$)")
# Each has its effect when the instance fails: the command, and one that succeeds from then on.
NOTIFICATIONS = (
    ("/usr/sbin/ip route add blackhole 198.51.100.0/24", "ip route | grep blackhole"),
    ("/usr/sbin/iptables-legacy -w -A INPUT -p tcp --dport 81 -j DROP", "iptables-legacy -S | grep 81"),
    ("/usr/sbin/sysctl -w net.ipv4.ip_nonlocal_bind=1", "grep 1 /proc/sys/net/ipv4/ip_nonlocal_bind"),
    ("/run/bin/touch /run/notified/by-busybox", "ls /run/notified/by-busybox"),
    ("/usr/bin/sudo -u nobody touch /run/notified/by-sudo", "ls /run/notified/by-sudo"),
    ("/usr/bin/pkill -x worker", "! pgrep -x worker"),
)
SET_UP = f"""
mkdir -m 755 /run/bin /run/app /run/venv /run/venv/bin; mkdir -m 1777 /run/notified; cd /run/bin
for name in wget killall test touch; do ln -s $(command -v busybox) $name; done
printf '#!/bin/sh\\n[ $(ps -C haproxy --no-header | wc -l) -gt 0 ]\\n' >count.sh
printf 'exec 3<>/dev/tcp/127.0.0.1/8080\\n' >port.sh
printf '#!/bin/sh\\nexec "$(dirname "$0")/helper"\\n' >../app/check
printf '#!/bin/sh\\nexec pgrep -x haproxy\\n' >../app/helper
ln -s ../app/check check
cp /usr/bin/sleep worker; ./worker 600 >/dev/null 2>&1 &

cd /run/venv; ln -s {PYTHON} bin/python; echo 'home = {os.path.dirname(PYTHON)}' >pyvenv.cfg
packages=lib/python{sys.version_info[0]}.{sys.version_info[1]}/site-packages; mkdir -p $packages
echo 'import socket; socket.create_connection(("127.0.0.1", 8080))' >$packages/probe.py
printf '#!/run/venv/bin/python\\nimport probe\\n' >bin/probe
chmod 755 bin/probe /run/bin/count.sh /run/app/*

mount -t tmpfs -o mode=750 none /etc/sudoers.d
echo 'nobody ALL=(root) NOPASSWD: /usr/bin/killall, /usr/bin/pidof' >/etc/sudoers.d/checks
echo 'Defaults !fqdn' >>/etc/sudoers.d/checks
printf 'listen web\\nmode http\\nbind 127.0.0.1:8080\\nhttp-request return status 200\\n' >/run/haproxy.cfg
"""
RULE = "INPUT -p tcp --dport 8080 -j ACCEPT"
START = f"""
haproxy -q -D -n 200 -f /run/haproxy.cfg -p /run/haproxy.pid; touch /run/ready
iptables -A {RULE}; iptables-legacy -w -A {RULE}
"""
END = f"kill $(cat /run/haproxy.pid); rm /run/ready; iptables -D {RULE}; iptables-legacy -w -D {RULE}"


def configuration(commands, user):
    text = f"global_defs {{;script_user {user};vrrp_version 3;}};"
    text += "track_file fault {;file /run/fault;init_file 0;}"
    for number, command in enumerate(commands.values(), 100):
        text += f"""
            vrrp_script s{number} {{;script "{command}";interval 8;timeout 60;}}
            vrrp_instance i{number} {{
                interface eth0;virtual_router_id {number};advert_int 0.5;track_script {{;s{number};}}
                virtual_ipaddress {{;192.0.2.{number};}}
            }}"""
        if ipvs():
            text += f"""
                virtual_server 192.0.2.9 {number} {{
                    lb_algo rr;lb_kind NAT;protocol TCP;alpha;delay_loop 8
                    real_server 192.0.2.2 {number} {{
                        MISC_CHECK {{;misc_path "{command}";misc_timeout 60;}}
                    }}
                }}"""
    for number, (command, _) in enumerate(NOTIFICATIONS, 200):
        text += f"""
            vrrp_instance i{number} {{
                interface eth0;virtual_router_id {number};advert_int 0.5;track_file {{;fault weight 0;}}
                virtual_ipaddress {{;192.0.2.{number};}};notify_fault "{command}" root
            }}"""
    return text.replace(";", "\n") + "\n"


def wait_for(box, commands, is_up):
    """Wait until the address, and the real server, of each command are there or gone."""
    listings = {"ip -o address": "192.0.2.NUMBER/"}
    if ipvs():
        listings["ipvsadm -Ln"] = "192.0.2.2:NUMBER "
    for listing, entry in listings.items():
        entries = {name: entry.replace("NUMBER", str(number)) for number, name in enumerate(commands, 100)}
        tests = "".join(
            f'[[ $all {"==" if is_up else "!="} *"{each}"* ]] || wrong+="{name}, "\n'
            for name, each in entries.items()
        )
        box.write("/run/look", f'all=$({listing})\n{tests}echo "$wrong"; [ -z "$wrong" ]')
        box.wait("sleep 1; bash /run/look")


def keepalived_runs(name, command, user):
    """Keepalived disables a path through a linked directory, and searches PATH only for root."""
    if command.startswith("/bin/") or (user != "root" and not command.startswith("/")):
        return False
    return Keepalived.version() >= (2, 3) or not FAIL_IN_OLD.match(name)


def follow_application(user, program):
    commands = {
        name: command
        for name, command in COMMANDS.items()
        if (user == "root" or not ONLY_AS_ROOT.match(name))
        and (program == OURS or keepalived_runs(name, command, user))
    }
    with contextlib.closing(Box(program)) as box:
        box.run(SET_UP + START)
        box.write("/etc/keepalived/keepalived.conf", configuration(commands, user))
        box.run("keepalived -n -l >/run/log 2>&1 &")
        wait_for(box, commands, is_up=True)
        box.run(END)
        wait_for(box, commands, is_up=False)
        if program == OURS or Keepalived.version() >= (2, 3):
            assert all(box.call(effect)[0] for _, effect in NOTIFICATIONS)
            box.run("echo 1 >/run/fault")
            for _, effect in NOTIFICATIONS:
                box.wait(effect)
