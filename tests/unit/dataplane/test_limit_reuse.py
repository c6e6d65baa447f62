"""The rules of the limits after any change are those of a start."""

import itertools

import pytest
from strategies import loaded

from keepalive_py.dataplane.limits import rules, ruleset
from keepalive_py.dataplane.limits.component import _build
from keepalive_py.dataplane.limits.services import find_limited
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.system.interruption import Interruption

IDLE = rules.IdleTimes(900, 300)
TEXT = """
local_address_group local {
    10.200.0.1
}
virtual_server 192.0.2.1 80 {
    protocol TCP
    lvs_method NAT
    laddr_group_name local
    syn_proxy
    max_connections %d
    real_server 10.0.0.1 80 {
        lvs_method %s
        weight %d
    }
}
"""


@pytest.mark.slow
@pytest.mark.parametrize("in_ipvs", [False, True])
def test_former_rules_stay_only_if_they_are_right(in_ipvs):
    configs = [loaded(TEXT % values).config for values in itertools.product((5, 6), ("NAT", "FNAT"), (1, 2))]
    for pair in itertools.permutations(configs, 2):
        built = Objects()
        for config in pair:
            services = find_limited(config, in_ipvs=in_ipvs)
            built = _build(config, services, IDLE, built, Interruption(), in_ipvs=in_ipvs)
        assert Objects(built.chains, built.sets, built.elements) == ruleset.table(
            services, [], IDLE, in_ipvs=in_ipvs
        )
