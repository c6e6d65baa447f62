"""The verdicts against real clients, with IPVS."""

import pytest
from lab.generated_faults import run_cases
from lab.hidden_server import check_hidden_server
from lab.needs import load
from lab.setups import MISTAKES, WORKING, check_mistake, check_working

pytestmark = pytest.mark.release  # CI has this subject with nftables


@pytest.mark.parametrize("name", WORKING)
def test_a_working_setup_keeps_its_address_and_raises_nothing_critical(tmp_path, name):
    check_working(tmp_path, name)


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_named_and_leaves_a_master(tmp_path, name):
    load("ipip", "ip6_tunnel")
    check_mistake(tmp_path, name)


@pytest.mark.parametrize("method", ["FNAT", "DR", "TUN"])
@pytest.mark.parametrize("reaches_it", [True, False], ids=["a late client", "no client"])
def test_a_scanner_does_not_hide_a_server_that_hangs(tmp_path, monkeypatch, method, reaches_it):
    check_hidden_server(tmp_path, monkeypatch, "ipvs", method, reaches_it=reaches_it)


def test_the_verdict_on_a_generated_change_is_that_of_the_clients():
    assert [each.text for each in run_cases("ipvs", range(3)) if not each.is_named] == []
