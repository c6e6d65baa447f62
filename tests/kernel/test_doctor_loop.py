"""Two nodes that are the DR servers of their own service, and both balance."""

from contextlib import closing

import pytest
from lab.setups import Pair, Setup, V
from lab.site import service
from lab.visitors import visiting

SERVING = (
    f"sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2; ip address add {V} dev lo"
)


@pytest.mark.parametrize(
    ("scheduler", "is_group", "cause"),
    [("rr", False, "vrrp_balancing_loop"), ("rr", True, "vrrp_balancing_loop"), ("mh", False, None)],
)
def test_the_loop_is_named_where_clients_fail(tmp_path, scheduler, is_group, cause):
    config = service("DR", servers=("10.2.0.1", "10.2.0.2")).replace("lvs_sched rr", f"lvs_sched {scheduler}")
    if is_group:
        grouped = config.replace(f"virtual_server {V} 80", "virtual_server group web")
        assert grouped != config
        config = f"virtual_server_group web {{\n{V} 80\n}}\n{grouped}"
    with closing(Pair(tmp_path, Setup("DR", config, nodes=SERVING, program=80))) as pair:
        pair.masters = lambda: [
            host for host in (pair.node, pair.partner) if V in host.output(["ip", "address", "show", "eth0"])
        ]
        pair.start_both()
        with visiting(pair.ask) as served:
            results = [
                pair.doctor("--wait", "5"),
                pair.doctor("--wait", "5", "--control", str(pair.backup.control), host=pair.partner),
            ]
        causes = [each["cause"] and each["cause"]["kind"] for each in results]
        assert (all(served), causes) == (cause is None, [cause] * 2), results
        assert "server_lacks_address" not in str(results)
