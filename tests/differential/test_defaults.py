"""Both programs as /usr/sbin/keepalived, without options: pid files, dumps and an SNMP walk.

What differs on purpose is in defaults.toml, with the reason. An entry that matches nothing is a failure too.
"""

import contextlib
import json
import re
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from lab.box import OURS, THEIRS, Box
from lab.needs import lacking

LACKING = lacking("keepalived", "ipvsadm", "snmpd")
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

INTENDED = tomllib.loads(Path(__file__).with_name("defaults.toml").read_text())
CONFIG = """
global_defs {;router_id node1;script_user root;enable_snmp_vrrp;enable_snmp_checker;enable_snmp_rfc;}
track_file down {;file /run/down;init_file 0;weight 0;}
static_routes {;10.1.0.0/16 dev eth0;}
vrrp_instance A {;interface eth0;virtual_router_id 51;priority 255;advert_int 255
virtual_ipaddress {;192.0.2.10/24;}
virtual_routes {;10.2.0.0/16 via 192.0.2.2 dev eth0 table 7 metric 5 src 192.0.2.1 mtu lock 1400
10.3.0.0/16 nexthop via 192.0.2.2 dev eth0 weight 2 nexthop via 192.0.2.3 dev eth0 onlink
blackhole 10.4.0.0/16;default via 192.0.2.2 dev eth0 table 8 tos 0x10 advmss 1300 initcwnd 9 hoplimit 9;}
virtual_rules {;from 192.0.2.10/32 to 10.0.0.0/8 table 7 priority 100
not fwmark 5/7 iif eth0 dport 80-81 ipproto 6 prohibit priority 101;};}
virtual_server_group pair {;192.0.2.50-51 80;192.0.2.60 80;}
virtual_server 192.0.2.10 80 {;lb_algo wrr;lb_kind NAT;protocol TCP;delay_loop 1000;warmup 900;retry 200
delay_before_retry 4;connect_timeout 3;persistence_timeout 50;virtualhost www.example
quorum 1;quorum_up /usr/bin/true;sorry_server 192.0.2.109 80
real_server 192.0.2.101 80 {;weight 3;uthreshold 9;notify_up /usr/bin/true;FILE_CHECK {;track_file down;};}
real_server 192.0.2.102 80 {;weight 1;inhibit_on_failure;TCP_CHECK {;warmup 1000;bindto 192.0.2.1;};}
real_server 192.0.2.103 80 {;HTTP_GET {;warmup 1000;url {;path /;status_code 200;};};}
real_server 192.0.2.104 80 {;MISC_CHECK {;warmup 1000;misc_path /usr/bin/true;};};}
virtual_server group pair {;lb_algo sh;sh-port;lb_kind DR;protocol UDP
real_server 192.0.2.101 80 {;weight 1;};}
virtual_server fwmark 5 {;lb_algo rr;lb_kind TUN;ip_family inet;real_server 192.0.2.101 0 {;weight 1;};}
""".replace(";", "\n")
START = """
mount -t tmpfs none /var
ln -s /run /var/run
printf 'master agentx\\nagentXTimeout 60\\nrocommunity test 127.0.0.1\\n' >/run/snmpd.conf
MIBS= snmpd -Lf /run/snmpd.log -C -c /run/snmpd.conf -I vacm_conf 127.0.0.1
keepalived
"""
WALK = "MIBS= snmpbulkwalk -v2c -ctest -On -t60 -r0 -Cr100 127.0.0.1 "
ROOTS = (".1.3.6.1.4.1.9586.100.5", ".1.3.6.1.2.1.68", ".1.3.6.1.2.1.207")


def observe(program):
    """Return lines by subject."""
    seen = {}
    with contextlib.closing(Box(program)) as box:
        box.write("/etc/keepalived/keepalived.conf", CONFIG)
        box.run(START)
        box.wait("ip rule | grep -q prohibit && test $(ipvsadm -Sn | grep -c ^-a) = 8")
        for root in (f"{ROOTS[0]}.2.3.1.2", f"{ROOTS[0]}.3.3.1.2", *ROOTS[1:]):
            box.wait(f"{WALK} {root} | grep -qv No.Such")
        seen["snmp"] = box.run(";".join(WALK + root for root in ROOTS)).replace(ROOTS[0], "K")
        box.run("for signal in USR1 USR2 36; do kill -$signal $(cat /run/keepalived.pid); done")
        box.wait("cd /tmp; grep -q Interfaces keepalived.data; grep -q Track.file keepalived_check.data")
        box.wait("cd /tmp; test -s keepalived.stats -a -s keepalived.json -a -s keepalived_parent.data")
        for name in ("keepalived_check.data", "keepalived.data", "keepalived.stats"):
            seen[name] = box.run(f"cat /tmp/{name}")
        seen["keepalived.json"] = json.dumps(
            json.loads(box.run("cat /tmp/keepalived.json")), indent=0, sort_keys=True
        )
        seen["host"] = box.run("ipvsadm -Sn | sort; ip -4 -br address; ip -4 route show table all; ip rule")
        seen["files"] = box.run(
            "stat -c '%n %a' /run/{keep,vrrp,check}* /tmp/keepalived*.data /tmp/keepalived.*"
        )
        seen["second start"] = box.run("keepalived; echo status $?; pgrep -c -P1 keepalived")
        box.run("kill $(cat /run/keepalived.pid)")
        box.wait("! pidof keepalived")
        seen["stopped"] = box.run(
            "ipvsadm -Sn; ip -4 -br address; ip route; ip rule; find /run -maxdepth 1 -name '*.pid'"
        )
    return {subject: list(placed_lines(text)) for subject, text in seen.items()}


def placed_lines(text):
    """Yield the lines of a dump, each with the server or check that it belongs to."""
    place = ""
    for line in text.splitlines():
        if re.match(r" *(VS |RIP |Name =|\[.* -> )", line):
            place = line.strip()
        elif "------<" in line:
            place = ""
        if not re.match(r" *(Has run|Retries iterations)", line):  # keepalived's first check is at random
            yield f"{line.strip()} @{place}" if place else line.strip()


@pytest.fixture(scope="module")
def both():
    with ThreadPoolExecutor() as pool:
        return list(pool.map(observe, (THEIRS, OURS)))


@pytest.mark.real_clock
@pytest.mark.parametrize("subject", INTENDED)
def test_all_differences_are_listed(both, subject):
    assert both[0].keys() == INTENDED.keys()
    theirs, ours = (Counter(each[subject]) for each in both)
    lines = [f"-{line}" for line in theirs - ours] + [f"+{line}" for line in ours - theirs]
    patterns = [pattern for entry in INTENDED[subject].values() for pattern in entry]

    unlisted = [line for line in lines if not any(re.match(each, line) for each in patterns)]
    unused = [each for each in patterns if not any(re.match(each, line) for line in lines)]
    assert theirs
    assert not unlisted + unused, "\n".join(["Not listed:", *unlisted, "Listed, but equal:", *unused])
