"""A change of a pool has the rules for sessions computed again whenever they would differ."""

import random
from functools import partial

import pytest
from strategies import loaded

from keepalive_py.config.model import LvsTimeouts
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.dataplane.session_rules.shared_servers import count_uses, follow_uses
from keepalive_py.dataplane.session_rules.timeouts import TCP_DEFAULTS
from keepalive_py.dataplane.session_rules.wanted import Needs, server_inputs
from keepalive_py.plan.fwmarks import NO_MARKS

METHODS = {"192.0.2.1 80": "FNAT", "192.0.2.1 443": "FNAT", "192.0.2.2 80": "NAT", "fwmark 7": "FNAT"}
LOCAL = """
local_address_group local {
    10.200.0.1
}
"""
SERVICE = """
virtual_server {head} {{
    protocol TCP
    lvs_sched rr
    redispatch
    lvs_method {method}
    laddr_group_name local
    sorry_server 10.0.0.1 80
    {servers}
}}
"""


def config_of(pools):
    text = LOCAL
    for head, hosts in pools.items():
        servers = "".join(f"real_server 10.0.0.{host} 80 {{\n}}\n" for host in hosts)
        text += SERVICE.format(head=head, method=METHODS[head], servers=servers)
    return loaded(text).config


@pytest.mark.parametrize("in_ipvs", [True, False])
def test_equal_inputs_give_equal_tables(in_ipvs):
    def tables(config):
        return Needs(config, NO_MARKS, in_ipvs=in_ipvs).tables(LvsTimeouts(900, 120, 300), TCP_DEFAULTS)

    chance = random.Random(0)
    pools = dict.fromkeys(METHODS, (2,))
    config = config_of(pools)
    uses = count_uses(config)
    spared = 0
    for _ in range(100):
        pools[chance.choice(list(pools))] = chance.sample(range(1, 30), chance.choice((1, 2, 2, 2)))
        change = PoolChange.between(config, config_of(pools))
        maybe_shared = follow_uses(uses, change)
        assert dict(uses) == dict(count_uses(change.config))
        if not change.alters(partial(server_inputs, maybe_shared=maybe_shared, in_ipvs=in_ipvs)):
            assert tables(change.config) == tables(config)
            spared += 1
        config = change.config
    assert spared >= 20
