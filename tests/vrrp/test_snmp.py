"""SNMP through Debian's snmpd, beside the real keepalived."""

import contextlib
import re
import signal
import socket
import subprocess
from ipaddress import ip_address

import pytest
from lab.box import OURS, THEIRS
from lab.workbench import Workbench

from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.wire import vrrp

CENTREON = "/usr/lib/nagios/plugins/centreon_plugins.pl"
K, V2, V3 = ".1.3.6.1.4.1.9586.100.5", ".1.3.6.1.2.1.68", ".1.3.6.1.2.1.207"
CONFIG = """
global_defs {;router_id node1;script_user root;snmp_socket unix:HOME/agentx;enable_traps;}
vrrp_script good {;script "/usr/bin/test ! -e /nothing";weight 20;interval 30;}
vrrp_script bad {;script /usr/bin/false;interval 30;}
track_file bonus {;file HOME/bonus;init_file 2;}
vrrp_sync_group G {;group {;B;C;};track_interface {;far0;};notify_master /usr/bin/true;}
vrrp_instance A {;interface eth0;virtual_router_id 51;priority 200;version 3;advert_int 0.2
virtual_ipaddress {;192.0.2.10;192.0.2.11/24 label eth0:1;}
virtual_ipaddress_excluded {;198.51.100.12/24 dev far0 scope link;}
track_script {;good;};track_file {;bonus;};track_interface {;far0;};notify_master /usr/bin/true;}
vrrp_instance B {;interface eth0;virtual_router_id 52;use_vmac;virtual_ipaddress {;192.0.2.20/24;};}
vrrp_instance C {;interface eth0;virtual_router_id 53;version 3;nopreempt;unicast_peer {;192.0.2.2;}
virtual_ipaddress {;192.0.2.30/24;};}
vrrp_instance F {;interface eth0;virtual_router_id 54;state MASTER;track_script {;bad;}
authentication {;auth_type PASS;auth_pass secret;};virtual_ipaddress {;192.0.2.40/24;};}
"""
SERVERS = """
track_file down {;file HOME/down;init_file 0;weight 0;}
virtual_server_group pair {;192.0.2.50-51 80;fwmark 5;}
virtual_server 192.0.2.10 80 {;lb_algo wrr;lb_kind NAT;protocol TCP;snmp_name web;sorry_server 192.0.2.109 80
real_server 192.0.2.101 80 {;weight 3;snmp_name one;FILE_CHECK {;track_file down;};}
real_server 192.0.2.102 80 {;weight 1;};}
virtual_server group pair {;lb_algo rr;lb_kind DR;protocol UDP;real_server 192.0.2.101 80 {;weight 1;};}
"""
# Objects that differ on purpose or by the moment; docs/snmp.md has the reasons.
NOT_COMPARED = re.compile(
    rf"{K}\.1\.(1|3\.[12])\.0"  # the version; the address of a mail server that is not configured
    rf"|{V2}\.1\.3\.1\.(7|13)\..*"  # the master's address; a time
    rf"|{V3}\.1\.(1\.1\.1\.12|2\.4|2\.5\.1\.(12|13))\..*"  # a time, discontinuity, refresh rate
    rf"|{K}\.2\.(3\.1\.11|6\.1\.11)\.[234].*"  # it denies that these are tracked and advertised
    rf"|{V2}\..*\.54"  # its walk leaves this instance out
    rf"|{K}\.2\.13\.1\.3\.1"  # each has its own file
)


class Node(Workbench):
    def __init__(self, home, config, *command):
        super().__init__(home, contextlib.ExitStack(), "eth0", MIBS="", SNMP_PERSISTENT_DIR=str(home))
        self.host.ip("link set eth0 address 02:00:00:00:00:01")
        self.write(config)
        (home / "master.cfg").write_text(
            f"master agentx\nagentXSocket unix:{home}/agentx\nagentXTimeout 20\n"
            "agentaddress udp:127.0.0.1:161\n"
            "rwcommunity test 127.0.0.1\ntrap2sink 127.0.0.1 test\n"
        )
        (home / "traps.cfg").write_text("disableAuthorization yes\n")
        self.command = command

    def start(self):
        home = self.home
        self.spawn(
            "traps", "snmptrapd", "-f", "-Lo", "-On", "-X", "-C", "-c", f"{home}/traps.cfg", "127.0.0.1"
        )
        eventually(lambda: "NET-SNMP" in self.log("traps"), within=60, what=lambda: self.log("traps"))
        self.start_snmpd()
        self.daemon = self.spawn("log", *self.command, "-nlGx", *self.files)

    def start_snmpd(self):
        modules = "vacm_conf,snmpNotifyTable,snmpTargetAddrEntry,snmpTargetParamsEntry"
        words = ("-f", "-Lo", "-C", "-c", f"{self.home}/master.cfg", "-I", modules)
        self.snmpd = self.spawn("snmpd", "snmpd", *words)
        eventually(lambda: "NET-SNMP" in self.log("snmpd"), within=60, what=lambda: self.log("snmpd"))

    def snmp(self, program, *words):
        words = (program, "-v2c", "-ctest", "-On", "-t20", "-r0", "127.0.0.1", *words)
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return self.host.call(subprocess.Popen, words, env=self.environment, **options).communicate()[0]

    def walk(self, *roots):
        text = "".join(self.snmp("snmpbulkwalk", root) for root in roots)
        return {
            oid: value.strip() for oid, value in re.findall(r"^(\.\S+) = (?!No )(.*)", text, re.MULTILINE)
        }

    def get(self, oid):
        return self.snmp("snmpget", oid).rpartition(": ")[2].strip()

    def wait(self, oid, value):
        eventually(
            lambda: self.get(oid) == value, within=60, what=lambda: f"{oid} = {self.get(oid)}\n{self.log()}"
        )

    def traps(self, pattern):
        """Return the traps from their name on."""
        lines = re.findall(r"= OID: (.*)", self.log("traps").replace(K, "K"))
        return {" ".join(line.split()) for line in lines if re.match(pattern, line)}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    own, other = tmp_path_factory.mktemp("ours"), tmp_path_factory.mktemp("theirs")
    ours = Node(own, CONFIG + SERVERS, OURS, "--dataplane", "memory", "--control", f"{own}/ctl")
    theirs = Node(other, CONFIG, THEIRS, "-P")
    with ours.stack, theirs.stack:
        for node in (ours, theirs):
            node.start()
        for node in (ours, theirs):
            for instance in (1, 2, 3):
                node.wait(f"{K}.2.3.1.4.{instance}", "2")
            node.wait(f"{K}.2.3.1.8.1", "222")
            for instance in (1, 2, 3):
                node.wait(f"{K}.2.6.1.10.{instance}.1", "1")
        yield ours, theirs


@pytest.fixture
def ours(nodes):
    return nodes[0]


def test_a_walk_of_vrrp_is_that_of_keepalived(nodes):
    ours, theirs = (node.walk(f"{K}.1", f"{K}.2", V2, V3) for node in nodes)

    differences = {
        oid: (ours.get(oid), theirs.get(oid))
        for oid in sorted(ours.keys() | theirs.keys())
        if ours.get(oid) != theirs.get(oid) and not NOT_COMPARED.fullmatch(oid)
    }
    assert not differences, "\n".join(f"{oid} {values}" for oid, values in differences.items())
    assert len(ours) > 300
    assert ours[f"{K}.1.1.0"].startswith('STRING: "Keepalived v')


def test_the_traps_of_vrrp_are_those_of_keepalived(nodes):
    ours, theirs = nodes
    pattern = rf"K\.2\.10|{V2}|{V3}"
    eventually(lambda: len(theirs.traps(V3)) == 3, within=60, what=lambda: theirs.log("traps"))

    eventually(
        lambda: ours.traps(pattern) == theirs.traps(pattern),
        within=20,
        what=lambda: "\n".join(sorted(ours.traps(pattern) ^ theirs.traps(pattern))),
    )


def test_refused_adverts_are_counted_and_cause_traps(ours):
    def send(version, router_id):
        fields = {"priority": 1, "interval": 1, "addresses": (ip_address("192.0.2.10"),), "authentication": 1}
        advert = vrrp.encode(vrrp.Advert(version=version, virtual_router_id=router_id, **fields))
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sender:
            header = vrrp.ipv4_header(ip_address("192.0.2.2"), vrrp.GROUP_IPV4, len(advert), 1, 255, 112)
            header = header[:10] + vrrp.checksum(header).to_bytes(2) + header[12:]
            sender.sendto(header + advert, ("far0", 0x0800, 0, 0, bytes.fromhex("01005e000012")))

    # A is of version 3, whose checksum includes the addresses; B has no password; nobody has 99.
    for words in ((2, 51), (3, 51), (3, 51), (2, 52), (2, 99)):
        ours.host.call(send, *words)

    for number, count in ((1, "2"), (2, "1"), (3, "2")):  # the last on eth0 and on the VMAC
        ours.wait(f"{V2}.2.{number}.0", count)
        ours.wait(f"{V3}.1.2.{number}.0", count)
    assert "INTEGER: 3" in ours.walk(f"{V3}.1.2.5.1.6").values()
    expected = {
        *(f"{V3}.0.2 {V3}.1.2.5.1.6 = INTEGER: {reason}" for reason in (2, 3)),
        f"{V2}.0.2 {V2}.1.5.0 = IpAddress: 192.0.2.2 {V2}.1.6.0 = INTEGER: 2",
    }
    eventually(
        lambda: ours.traps(rf"({V2}|{V3})\.0\.2") == expected, within=60, what=lambda: ours.log("traps")
    )


def test_the_check_of_centreon_says_the_same_of_both(nodes):
    words = "--plugin=apps::keepalived::snmp::plugin --mode=vrrp-status --hostname=127.0.0.1 --verbose"
    words += " --snmp-community=test --snmp-version=2c --snmp-timeout=20"

    for _ in range(2):  # the first run only saves the states
        checks = [
            node.spawn("centreon", CENTREON, *words.split(), f"--statefile-dir={node.home}") for node in nodes
        ]
        assert checks[0].wait(60) == checks[1].wait(60)

    ours, theirs = (node.log("centreon") for node in nodes)
    assert ours == theirs
    assert "master" in ours


def test_servers_have_their_rows_and_traps(ours):
    expected = {
        "1.1.2.1": 'STRING: "pair"', "2.1.3.1.1": "Gauge32: 5", "2.1.7.1.2": "Hex-STRING: C0 00 02 33",
        "3.1.2.2": "INTEGER: 3", "3.1.8.2": "INTEGER: 2", "3.1.9.1": "INTEGER: 2", "3.1.21.1": "Gauge32: 2",
        "3.1.30.1": "Counter64: 0", "3.1.71.1": 'STRING: "web"', "4.1.2.1.1": "INTEGER: 2",
        "4.1.4.1.2": "Hex-STRING: C0 00 02 65", "4.1.7.1.2": "INTEGER: 3", "4.1.55.1.2": 'STRING: "one"',
    }  # fmt: skip
    walk = ours.walk(f"{K}.3")
    assert {oid: walk.get(f"{K}.3.{oid}") for oid in expected} == expected

    (ours.home / "down").write_text("1\n")
    ours.wait(f"{K}.3.4.1.6.1.2", "2")
    assert eventually(lambda: ours.traps(r"K\.3\.5\.0\.1"), within=60, what=ours.log) == {
        "K.3.5.0.1 K.3.4.1.3 = INTEGER: 1 K.3.4.1.4 = Hex-STRING: C0 00 02 65 K.3.4.1.5 = Gauge32: 80 "
        "K.3.4.1.6 = INTEGER: 2 K.3.3.1.2 = INTEGER: 2 K.3.3.1.5 = INTEGER: 1 "
        "K.3.3.1.6 = Hex-STRING: C0 00 02 0A K.3.3.1.7 = Gauge32: 80 K.3.3.1.8 = INTEGER: 1 "
        'K.3.3.1.21 = Gauge32: 1 K.3.3.1.20 = Gauge32: 2 K.1.2.0 = STRING: "node1"'
    }
    (ours.home / "down").write_text("0\n")
    ours.wait(f"{K}.3.4.1.6.1.2", "1")


def test_a_weight_is_an_override_that_the_configured_weight_ends(ours):
    weight = f"{K}.3.4.1.7.1.2"

    ours.snmp("snmpset", weight, "i", "9")

    (override,) = ours.control("overrides")["overrides"]
    assert (override["server"], override["weight"], override["by"]) == ("192.0.2.101:80", 9, "snmp")
    assert (ours.get(weight), ours.get(f"{K}.3.4.1.7.2.1")) == ("9", "1")
    ours.snmp("snmpset", weight, "i", "3")
    assert ours.control("overrides")["overrides"] == []


def test_a_refused_set_leaves_the_override_of_an_operator(ours):
    first, second = f"{K}.3.4.1.7.1.2", f"{K}.3.4.1.7.2.1"
    service = ours.control("servers")["servers"][0]["service"]
    ours.control("disable", "192.0.2.101:80", "--service", service, "--for", "1h", "--force")
    before = ours.control("overrides")["overrides"]

    assert "commitFailed" in ours.snmp("snmpset", first, "i", "7", second, "i", "0")

    fields = "server", "service", "action", "by", "expires_at"
    equal(
        lambda: [[each[name] for name in fields] for each in ours.control("overrides")["overrides"]],
        [[each[name] for name in fields] for each in before],
        within=30,
        what="the overrides",
    )
    ours.control("enable", "192.0.2.101:80", "--service", service)


def test_a_set_that_would_empty_a_pool_is_undone_as_a_whole(ours):
    first, second = f"{K}.3.4.1.7.1.2", f"{K}.3.4.1.7.2.1"

    assert "commitFailed" in ours.snmp("snmpset", first, "i", "7", second, "i", "0")

    ours.wait(first, "3")
    assert ours.get(second) == "1"


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("2.3.1.7.1 i 255", "wrongValue"), ("2.3.1.7.1 i 0", "wrongValue"), ("2.3.1.13.1 i 3", "wrongValue"),
        ("2.3.1.7.1 s high", "wrongType"), ("2.3.1.7.9 i 5", "noCreation"), ("2.3.1.8.1 i 5", "notWritable"),
        ("3.4.1.7.1.2 i -1", "wrongValue"), ("3.4.1.7.1.1 i 1", "noCreation"),
    ],
)  # fmt: skip
def test_a_wrong_set_is_refused(ours, words, error):
    assert error in ours.snmp("snmpset", *f"{K}.{words}".split())


def test_priority_and_preemption_are_set_until_a_reload(ours):
    ours.snmp("snmpset", f"{K}.2.3.1.7.1", "i", "120", f"{K}.2.3.1.13.1", "i", "2")

    assert [ours.get(f"{K}.2.3.1.{column}.1") for column in (4, 7, 8, 13)] == ["2", "120", "142", "2"]
    ours.daemon.send_signal(signal.SIGHUP)
    ours.wait(f"{K}.2.3.1.8.1", "222")
    assert ours.get(f"{K}.2.3.1.13.1") == "1"


def test_a_restart_of_snmpd_is_a_problem_that_ends_by_itself(ours):
    def problems():
        return [each["kind"] for each in ours.control("status")["problems"] if "snmp" in each["kind"]]

    ours.snmpd.kill()
    ours.snmpd.wait(60)
    eventually(lambda: problems() == ["snmp_unavailable"], within=60, what=ours.log)
    ours.start_snmpd()

    ours.wait(f"{K}.2.3.1.4.1", "2")
    assert problems() == []


def test_the_traps_of_a_stop_arrive(ours):
    ours.daemon.terminate()

    assert ours.daemon.wait(60) == 0
    eventually(
        lambda: len(ours.traps(r"K\.2\.10.*(1\.4|1\.1\.3) = INTEGER: 5")) == 5, within=60, what=ours.log
    )
    assert "internal error" not in ours.log().lower()
