"""OpenStack Octavia's templates and command lines: a daemon for VRRP and one for each UDP listener."""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor

import jinja2
import pytest
from lab.box import OURS, THEIRS, UNPACKED, Box
from lab.needs import lacking

LACKING = lacking("keepalived", "ipvsadm")
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

OCTAVIA = UNPACKED / "usr/lib/python3/dist-packages/octavia"
SPACE = "amphora-haproxy"
CONSTANTS = {
    "AMPHORA_NAMESPACE": SPACE,
    "LVS_PROTOCOLS": ["UDP"],
    "HEALTH_MONITOR_UDP_CONNECT": "UDP-CONNECT",
}
VIP = {
    "ip_address": "198.51.100.10",
    "ip_version": 4,
    "network_cidr": "198.51.100.0/24",
    "gateway": "198.51.100.254",
}
VRRP = {
    "check_script_path": "/usr/bin/true", "vrrp_check_interval": 5, "vrrp_fail_count": 2,
    "vrrp_success_count": 2, "vrrp_group_name": "pair", "amp_role": "MASTER", "amp_intf": "eth1",
    "amp_vrrp_id": 1, "amp_priority": 100, "vrrp_garp_refresh": 5, "vrrp_garp_refresh_repeat": 2,
    "advert_int": 1, "vrrp_auth_type": "PASS", "vrrp_auth_pass": "secret", "amp_vrrp_ip": "198.51.100.1",
    "peers_vrrp_ips": ["198.51.100.2"], "vips": [VIP],
}  # fmt: skip
NETWORK = f"""
ip netns add {SPACE}
ip -n {SPACE} -batch - <<END
link add eth1 up type veth peer name far1
link set far1 up
address add 198.51.100.1/24 dev eth1
END
"""
INSIDE = f"ip netns exec {SPACE}"


def render(folder, name, **values):
    loader = jinja2.FileSystemLoader(OCTAVIA / folder / "templates")
    templates = jinja2.Environment(
        loader=loader, trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.do"]
    )
    return templates.get_template(name).render(values, constants=CONSTANTS, lib_consts={})


def listener(port):
    member = {
        "id": "m",
        "address": "198.51.100.101",
        "ip_version": 4,
        "protocol_port": port,
        "weight": 2,
        "enabled": True,
    }
    monitor = {
        "id": "h", "type": "UDP-CONNECT", "enabled": True, "delay": 30, "timeout": 30, "fall_threshold": 3,
        "check_script_path": "/usr/bin/true",
    }  # fmt: skip
    pool = {"id": "p", "protocol": "udp", "lb_algorithm": "wrr", "enabled": True, "members": [member]}
    own = {"id": port, "enabled": True, "protocol_port": port, "protocol_mode": "udp"}
    own["default_pool"] = pool | {"health_monitor": monitor}
    balancer = {"id": "b", "enabled": True, "vips": [VIP], "listener": own}
    return render("common/jinja/lvs", "keepalivedlvs.cfg.j2", loadbalancer=balancer)


def start(box, name, config, **pid_files):
    box.write(f"/run/{name}.conf", config)
    unit = render(
        "amphorae/backends/agent/api_server", "keepalived.systemd.j2", amphora_nsname=SPACE,
        keepalived_cmd="/usr/sbin/keepalived", administrative_log_facility=1,
        keepalived_cfg=f"/run/{name}.conf", keepalived_pid=f"/run/{name}.pid", **pid_files,
    )  # fmt: skip
    box.run(re.search("ExecStart=(.*)", unit)[1])


def observe(program):
    look = f"{INSIDE} sh -c 'ipvsadm -Sn; ip -4 -br address; ip route show table 1; ip rule' | sort"
    with contextlib.closing(Box(program)) as box:
        box.run(NETWORK)
        start(box, "vrrp", render("amphorae/drivers/keepalived/jinja", "keepalived_base.template", **VRRP))
        for port in (53, 123):
            start(
                box,
                port,
                listener(port),
                vrrp_pid=f"/run/{port}.vrrp.pid",
                check_pid=f"/run/{port}.check.pid",
            )
        box.wait(f"test $({look} | grep -c -e '^-a ' -e 'lookup 1' -e '^default') = 4")
        box.run("test /run/53.check.pid -nt /run/53.conf")  # or Octavia reports that the listener restarts
        running = box.run(look)
        box.run("kill $(cat /run/53.pid)")
        box.wait("test -z \"$(find /run -maxdepth 1 -name '53*.pid')\"")
        return running, box.run(look)


@pytest.mark.real_clock
def test_three_daemons_share_a_namespace_as_keepalived_does():
    with ThreadPoolExecutor() as pool:
        theirs, ours = pool.map(observe, (THEIRS, OURS))

    assert ours == theirs
    assert [(":53 " in text, ":123 " in text) for text in ours] == [(True, True), (False, True)]
