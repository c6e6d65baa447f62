"""Clients leave a drained, disabled or dead server of the nftables dataplane."""

from lab import departures


def test_a_drain_refuses_no_client(chain):
    departures.check_drain_with_schedulers(chain, ("wrr", "sh", "mh", "dh", "fo"), "NAT")


def test_drain_and_disable(chain):
    departures.check_drain_and_disable(chain, 4, "FNAT")


def test_a_drain_waits_for_udp_flows_that_are_sending(chain):
    departures.check_wait_for_flows(chain, "FNAT")


def test_the_clients_of_a_failed_server_move(chain):
    departures.check_move_flows(chain, "FNAT")
