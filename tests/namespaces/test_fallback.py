"""The automatic fallback to nftables, beside a firewall that denies a client in `input`."""

import contextlib
import json
import sys

import pytest
from lab.chain import CLIENT, VIP, Chain, ask, service

from keepalive_py.lab.waiting import eventually

# The daemon, which finds no IPVS whatever the kernel has.
PROGRAM = f"""#!{sys.executable}
from keepalive_py import __main__, dataplane, errors

def lacking(namespace, agent):
    raise errors.FeatureMissing(dataplane.IPVS_FEATURES[-1], "the module ip_vs")

dataplane.FACTORIES[dataplane.IPVS] = lacking
__main__.run()
"""
WEB, OTHER = service(method="NAT"), service(4, 81, method="NAT")


@pytest.fixture
def chain(tmp_path):
    with contextlib.closing(Chain(tmp_path, "auto")) as built:
        program = tmp_path / "keepalive-py"
        program.write_text(PROGRAM)
        program.chmod(0o755)
        built.daemon.program = str(program)
        yield built


def ban(chain):
    rule = f"ip saddr {CLIENT[4]} tcp dport 80 drop"
    table = f"table inet filter {{\nchain input {{\ntype filter hook input priority 0\n{rule}\n}}\n}}\n"
    chain.node.output(["nft", "-f", "-"], stdin=table)


def is_served(chain, port=80):
    client = chain.open(chain.client, 4)
    client.settimeout(1)
    return client.connect_ex((VIP[4], port)) == 0 and bool(ask(client))


def boot(chain):
    chain.daemon.stop()
    chain.node.output(["nft", "flush", "ruleset"])
    ban(chain)
    chain.run(WEB, OTHER)


def test_a_new_service_stays_closed_until_the_rule_is_gone(chain):
    ban(chain)
    chain.run(WEB, OTHER)
    assert (is_served(chain, 81), is_served(chain)) == (True, False)
    boot(chain)
    assert (is_served(chain, 81), is_served(chain)) == (True, False)
    assert "critical" in chain.problems()["fallback_closed"]
    assert "filter_bypassed" not in chain.problems()
    chain.node.output(["nft", "delete", "table", "inet", "filter"])
    eventually(lambda: is_served(chain), within=60, what=chain.daemon.tail)


def test_the_keyword_opens_a_service_that_a_reload_has_added(chain):
    ban(chain)
    chain.run(OTHER)
    chain.run(WEB, OTHER)
    assert not is_served(chain)
    chain.run(service(4, 80, "bypass_input_filter", method="NAT"), OTHER)
    eventually(lambda: is_served(chain), within=20, what=chain.daemon.tail)


@pytest.mark.parametrize("has_record", [True, False], ids=["this release", "0.10.0"])
def test_no_ban_reload_or_boot_closes_a_service_that_has_run(chain, has_record):
    chain.run(WEB)
    ban(chain)
    chain.run(WEB, OTHER)
    assert is_served(chain)
    if not has_record:
        (chain.daemon.directory / "state/nftables_services.json").unlink()
    boot(chain)
    assert is_served(chain)


def test_a_service_that_last_ran_on_ipvs_is_closed(chain):
    chain.run(WEB, OTHER)
    record = chain.daemon.directory / "state/nftables_services.json"
    record.write_text(json.dumps({**json.loads(record.read_text()), "services": []}))  # as with IPVS
    boot(chain)
    assert not is_served(chain)
