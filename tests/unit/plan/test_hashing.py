"""A hashing scheduler refuses no client of a server with weight 0, whatever has caused that weight."""

import pytest
from strategies import loaded

from keepalive_py.config.model import SchedulerFlag
from keepalive_py.dataplane.fullnat.source_hash import predict_source_hash_problems, source_hash_problems
from keepalive_py.health.decision import Decision, decide
from keepalive_py.health.lifecycle import start
from keepalive_py.plan.apply import apply
from keepalive_py.plan.desired import desired
from keepalive_py.plan.diff import diff
from keepalive_py.plan.hashing import gains_persistence

SORRY = "sorry_server 10.0.0.9 80\nsorry_server_inhibit"
BACKUP = "backup_real_server 10.0.0.9 80 {\n}"


def config_of(scheduler, more="", weights=(1, 1)):
    servers = "".join(f"real_server 10.0.0.{n} 80 {{\nweight {w}\n}}\n" for n, w in enumerate(weights, 1))
    head = f"virtual_server 192.0.2.1 80 {{\nprotocol TCP\nlb_kind NAT\nlb_algo {scheduler}"
    return loaded(f"{head}\n{servers}{more}\n}}\n").config


def pool_of(config, drained_by_agent=False):
    (service,), _ = start(config, 0.0)
    if drained_by_agent:
        service.servers[0].weight = 0
    return decide(service)


def service_of(config, pool, **options):
    (entry,) = desired(config, [pool], **options).values()
    return entry.service


def falls_back(service):
    return SchedulerFlag.SCHED1 in service.flags


@pytest.mark.parametrize("scheduler", ["sh", "mh"])
@pytest.mark.parametrize(("more", "agent"), [("", True), (SORRY, False), (BACKUP, False)])
def test_any_cause_of_weight_zero_sets_the_flag(scheduler, more, agent):
    config = config_of(scheduler, more)
    assert falls_back(service_of(config, pool_of(config, agent)))


@pytest.mark.parametrize("scheduler", ["sh", "mh"])
@pytest.mark.parametrize("weights", [(1, 1), (0, 1)])
def test_the_weights_of_the_file_set_no_flag(scheduler, weights):
    config = config_of(scheduler, weights=weights)
    assert not falls_back(service_of(config, pool_of(config)))


@pytest.mark.parametrize(("more", "agent"), [("", True), (SORRY, False)])
def test_dh_stays_for_an_agent_and_a_sorry_server(more, agent):
    config = config_of("dh", more)
    assert service_of(config, pool_of(config, agent)).scheduler == "dh"


@pytest.mark.parametrize(
    ("more", "weights", "agent", "runs_as", "told"),
    [
        ("", (1, 1), False, ("sh", 0), None),
        ("", (1, 1), True, ("rr", 300), "runs as rr"),
        ("persistence_timeout 20", (1, 1), True, ("rr", 20), "runs as rr"),
        (SORRY, (1, 1), False, ("rr", 300), "runs as rr"),
        (BACKUP, (1, 1), False, ("rr", 300), "runs as rr"),
        ("sh-fallback", (1, 1), False, ("sh", 0), None),
        ("sh-fallback", (0, 1), False, ("rr", 300), "runs as rr"),
        ("", (0, 1), False, ("sh", 0), "hang"),
        ("", (8, 1), False, ("sh", 0), "equal shares"),
        ("sh-port", (1, 1), False, ("sh", 0), "sh-port has no effect"),
    ],
)
def test_the_fullnat_kernel_gets_a_substitute_and_status_names_it(more, weights, agent, runs_as, told):
    config = config_of("sh", more, weights)
    pool = pool_of(config, agent)
    service = service_of(config, pool, sh_has_fallback=False)
    assert (service.scheduler, service.persistence_timeout) == runs_as
    assert gains_persistence(config.virtual_servers[0], pool) == (runs_as == ("rr", 300))
    problems = source_hash_problems(config, desired(config, [pool], sh_has_fallback=False))
    assert [told in problem.what for problem in problems] == ([True] if told else [])
    predicted = predict_source_hash_problems(config)
    assert [told in problem.what for problem in predicted] == ([True] if told and not agent else [])


@pytest.mark.parametrize(
    ("scheduler", "more", "has_fallback"),
    [("sh", "", True), ("mh", "", True), ("dh", "", True), ("sh", "", False), ("sh", "sh-fallback", False)],
)
def test_no_step_into_or_out_of_a_drain_refuses_clients(scheduler, more, has_fallback):
    config = config_of(scheduler, more)
    pools = Decision([1, 1]), Decision([0, 1], diverts=True, has_idle_server=True)
    serving, drained = (desired(config, [pool], sh_has_fallback=has_fallback) for pool in pools)
    for table, want in ((serving, drained), (drained, serving)):
        for step in diff(want, table):
            table = apply([step], table)
            (entry,) = table.values()
            skips = entry.service.scheduler != scheduler or (has_fallback and falls_back(entry.service))
            assert skips or len(entry.serving()) == 2, step
        assert table == want


@pytest.mark.parametrize(
    ("before", "edits_of_idle"), [([100, 100, 0], [1, 0]), ([100, 100, 100], [1, 0]), ([100, 1, 0], [])]
)
def test_an_idle_server_of_mh_follows_a_change_of_all_weights(before, edits_of_idle):
    config = config_of("mh", weights=(1, 1, 1))
    have, want = (desired(config, [Decision(each, has_idle_server=True)]) for each in (before, [1, 1, 0]))
    edited = [step.destination for step in diff(want, have)]
    assert [each.weight for each in edited if str(each.endpoint) == "10.0.0.3:80"] == edits_of_idle
