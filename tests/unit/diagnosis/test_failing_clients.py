"""Whether a connection that the doctor saw fail concerns the service."""

from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from keepalive_py.config.model import Forwarding
from keepalive_py.diagnosis import real_server
from keepalive_py.diagnosis.evidence import Evidence, weigh
from keepalive_py.diagnosis.report import Outcome, Step, failed
from keepalive_py.diagnosis.services import Server
from keepalive_py.diagnosis.trace_checks import TraceResult
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.problem import Problem, Severity

SERVED, OTHER = map(ip_address, ("198.51.100.1", "198.51.100.2"))
WORKING, LOST = (Server(Endpoint(ip_address(f"10.3.0.{n}"), 80), Forwarding.NAT) for n in (1, 2))


@pytest.mark.parametrize(
    ("client", "server", "fails"),
    [
        pytest.param(OTHER, LOST, True, id="one lost server among working ones"),
        pytest.param(OTHER, WORKING, False, id="a client that is shut out of a working server"),
        pytest.param(OTHER, None, False, id="a client that is shut out before a server is chosen"),
        pytest.param(SERVED, WORKING, True, id="a client that is served otherwise"),
    ],
)
def test_a_dropped_connection_beside_one_that_works(client, server, fails):
    failure = failed(Step.FIREWALL, Problem("firewall_drop", "a rule drops the packet"))
    dropped = TraceResult(client, server, False, [], failure, is_cause_known=True)
    assert Evidence(traced=[dropped]).fails(dropped)
    assert Evidence(traced=[dropped, TraceResult(SERVED, WORKING, True, [])]).fails(dropped) == fails


def forged(client):
    failure = failed(Step.RETURN_PATH, Problem("answers_lost", "the client does not go on"))
    return TraceResult(client, WORKING, False, [], failure, is_cause_known=True, may_be_forged=True)


def test_a_syn_that_may_be_forged_counts_for_a_known_client_that_completes_nothing_now():
    lost = forged(SERVED)
    assert not Evidence(traced=[lost]).fails(lost)
    assert Evidence(traced=[lost], served={SERVED}).fails(lost)
    assert not Evidence(traced=[lost], served={SERVED}, new={(SERVED, LOST)}).fails(lost)


@pytest.mark.parametrize(("new", "outcome"), [((), Outcome.CRITICAL), ({(SERVED, WORKING)}, Outcome.WARNING)])
def test_answered_syns_that_stay_half_open_while_their_address_is_served_elsewhere(new, outcome):
    service = SimpleNamespace(
        key="service", servers=(WORKING, LOST), name_of=lambda server: str(server.endpoint)
    )
    problem = Problem("answers_lost", "half open", str(LOST.endpoint), severity=Severity.CRITICAL)
    inferred = replace(failed(Step.RETURN_PATH, problem), may_be_forged=True)
    evidence = Evidence(served={SERVED}, stuck=[(SERVED, LOST)] * 2, new=new)
    assert [finding.outcome for finding in weigh(service, [inferred], evidence)] == [outcome]


@pytest.mark.parametrize(
    ("readers", "sent", "read", "outcome"),
    [
        (["eBPF program"], 254, {254, 253, 200}, Outcome.OK),
        (["eBPF program"], 252, {254, 253, 200}, Outcome.WARNING),
        (["eBPF program"], 0, {254, 253, 200}, Outcome.UNTESTED),
        (["kernel module toa"], 252, set(), Outcome.UNTESTED),
        (["kernel module toa", "eBPF program"], 252, {254}, Outcome.UNTESTED),
    ],
)
def test_a_reader_of_client_addresses_is_ok_only_for_the_option_that_is_sent(readers, sent, read, outcome):
    server = WORKING._replace(forwarding=Forwarding.FNAT)
    role = real_server.Role(
        virtual=server.endpoint, protocol=Protocol.TCP, server=server, toa=readers, sent_kind=sent,
        read_kinds=read,
    )  # fmt: skip
    assert real_server._client_address(role).outcome is outcome
