"""The automatic fallback to nftables, beside a firewall that denies a client in `input`."""

import contextlib
import json
import sys
from pathlib import Path

import pytest
from lab.chain import CLIENT, VIP, Chain, ask, service

from keepalive_py.lab.waiting import LabError, eventually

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
        (tmp_path / "keepalive-ctl").symlink_to(Path(built.daemon.program).with_name("keepalive-ctl"))
        built.daemon.program = str(program)
        yield built


def ban(chain, rules=f"ip saddr {CLIENT[4]} tcp dport 80 drop", more=""):
    hook = "type filter hook input priority 0"
    table = f"table inet filter {{\n{more}\nchain input {{\n{hook}\n{rules}\n}}\n}}\n"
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


def refusal(chain, *words):
    with pytest.raises(LabError) as error:
        chain.ctl(*words)
    return str(error.value)


def test_a_reload_that_would_close_a_service_is_refused_and_the_keyword_opens_it(chain):
    ban(chain)
    chain.run(OTHER)
    chain.daemon.config.write_text(WEB + OTHER)
    assert "would bypass the firewall" in refusal(chain, "reload", "--preview")
    assert "would bypass the firewall" in refusal(chain, "reload")
    chain.ctl("reload", "--confirm")
    assert not is_served(chain)
    chain.run(WEB, OTHER, service(4, 82, method="NAT"))  # what is closed already blocks no other edit
    chain.run(service(4, 80, "bypass_input_filter", method="NAT"), OTHER)
    eventually(lambda: is_served(chain), within=20, what=chain.daemon.tail)


def test_a_ban_on_all_ports_lets_no_new_service_open_and_closes_none_that_runs(chain):
    ban(chain, f"ip saddr {CLIENT[4]} tcp dport 22 drop")
    chain.run(WEB)
    ban(chain, f"ip saddr {CLIENT[4]} drop")
    chain.daemon.config.write_text(WEB + OTHER)
    assert "would bypass the firewall" in refusal(chain, "reload")
    chain.daemon.stop()
    chain.run(WEB, OTHER)
    assert (is_served(chain), is_served(chain, 81)) == (True, False)
    text = eventually(lambda: chain.problems().get("filter_bypassed"), within=20, what=chain.daemon.tail)
    assert "critical" in text


def test_a_rollback_opens_a_removed_service_also_after_a_boot(chain):
    chain.run(WEB, OTHER)
    ban(chain)
    chain.run(OTHER)
    chain.daemon.config.write_text(WEB + OTHER)
    assert "would serve clients that the firewall denies" in refusal(chain, "reload", "--preview")
    chain.daemon.stop()
    chain.node.output(["nft", "flush", "ruleset"])
    ban(chain)
    chain.run(OTHER)
    chain.ctl("config", "rollback", "1")
    assert is_served(chain)


@pytest.mark.parametrize(("services", "is_given_up"), [((WEB,), True), ((WEB, OTHER), False)])
def test_an_address_is_given_up_only_if_all_its_services_are_closed(chain, services, is_given_up):
    ban(chain)
    chain.run(*services)
    url = "http://localhost/v1/ready"
    answer = chain.node.output(["curl", "-s", "--unix-socket", str(chain.daemon.control), url])
    assert (f"cannot forward {VIP[4]}" in answer) == is_given_up


@pytest.mark.release(only=["0.10.0"])  # CI has other cases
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


def test_a_start_opens_a_removed_service_that_the_files_bring_back(chain):
    chain.run(WEB, OTHER)
    chain.run(OTHER)
    boot(chain)
    assert (is_served(chain, 81), is_served(chain)) == (True, True)
