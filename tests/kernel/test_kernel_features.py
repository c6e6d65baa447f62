"""A reload adds each feature on each kernel and dataplane, while a service has clients."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from lab import imitated_kernel
from lab.chain import POOLS, VIP, Chain, ask, service
from lab.daemons import QuickKeepalivePy
from lab.dpvs_agent import DpvsAgent
from lab.kernel_features import DENIED, DENY, FEATURES, HOSTS, is_expected, other, reload_to
from strategies import loaded

from keepalive_py.dataplane import capabilities
from keepalive_py.lab.waiting import eventually


def chain_on(host, directory):
    if host in ("ipvs", "nftables", "dpvs"):
        return contextlib.closing(Chain(directory, host, QuickKeepalivePy))
    return contextlib.closing(Chain(directory, "ipvs", imitated_kernel.on_kernel(host)))


def add_each_feature(chain, host, head, method, require_service):
    """Return the unexpected outcomes."""
    outcomes, done = {}, threading.Event()

    def visit():
        while not done.wait(0.05):
            require_service()

    with ThreadPoolExecutor() as threads:
        visits = threads.submit(visit)
        try:
            for name, (_, word, line, blocks) in FEATURES.items():
                text = POOLS + head + blocks + service(4, 80, line, method=method)
                outcomes[name] = reload_to(chain.daemon, text, word)
                if "virtual_server" in blocks:
                    chain.run(head, service(method=method))
        finally:
            done.set()
        visits.result()
    require_service()
    return {name: outcome for name, outcome in outcomes.items() if not is_expected(name, host, outcome)}


@pytest.mark.release  # CI has the present kernel and the last release
@pytest.mark.parametrize("host", [each for each in HOSTS if each != "dpvs"])
@pytest.mark.real_clock  # its clients must meet the daemon at work
def test_a_new_feature_works_or_is_refused_or_is_named(host, tmp_path):
    def require_service():
        with chain.connect() as new:
            assert ask(new)
        assert ask(old)

    with chain_on(host, tmp_path) as chain:
        chain.run(service(method="NAT"))
        old = chain.connect()
        assert add_each_feature(chain, host, "", "NAT", require_service) == {}


def test_the_same_with_dpvs(tmp_path):
    def require_service():
        assert chain.node.call(agent.forwards, f"{VIP[4]}-80-tcp")

    with chain_on("dpvs", tmp_path) as chain:
        agent = DpvsAgent()
        head = f"dpvs {{\nagent {chain.node.run(agent.start())}\ndevice dpdk0\n}}\n"
        chain.run(head, service())
        unexpected = add_each_feature(chain, "dpvs", head, "FNAT", require_service)
        chain.daemon.stop()
        chain.node.run(agent.stop())
    assert unexpected == {}


def test_each_declared_feature_has_a_case():
    head = POOLS + "dpvs {\n}\n"
    configs = [loaded(head + blocks + service(4, 80, line)).config for *_, line, blocks in FEATURES.values()]
    assert [
        each.name for each in capabilities.FEATURES if not any(list(each.locations(c)) for c in configs)
    ] == []


@pytest.mark.parametrize("host", ["without_nftables", "old_nftables"])
def test_at_a_start_a_list_closes_its_service_and_nothing_is_tried_again(host, tmp_path):
    with chain_on(host, tmp_path) as chain:
        blocks = (
            DENY,
            service(4, 80, "daddr_group_name bad", method="NAT"),
            other("check_via_service", method="DR"),
        )
        chain.run(*blocks, service(4, 81, "redispatch", method="NAT"))
        assert "needs the nftables of Linux" in chain.problems()["access_list_missing"]
        with pytest.raises(ConnectionRefusedError):
            chain.connect()
        attempts = chain.daemon.lines().count(imitated_kernel.REFUSED)
        time.sleep(2.5)  # two steps of the back-off, and a round of the diagnosis
        assert chain.daemon.lines().count(imitated_kernel.REFUSED) == attempts > 0
        chain.run(*blocks, service(4, 82, method="NAT"))  # the known lack prevents no other change
        assert ask(chain.connect(port=82))
        assert sum("Problem: " in line and "CONFIG_NFT_QUEUE" in line for line in chain.daemon.lines()) == 1


def test_a_filter_in_input_is_named_where_the_kernel_passes_it_by(tmp_path):
    with chain_on("patched", tmp_path) as chain:
        chain.node.output(["iptables-legacy", "-A", "INPUT", "-s", DENIED, "-j", "DROP"])
        chain.run(service(method="NAT"))
        problem = eventually(
            lambda: chain.problems().get("filter_bypassed"), within=60, what=chain.daemon.tail
        )
    assert "table `raw`" in problem
    assert "address_group" not in problem
