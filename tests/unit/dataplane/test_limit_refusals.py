"""Where `max_connections` and `max_connection_rate` cannot hold, a reload refuses them by name."""

import asyncio
from types import SimpleNamespace

import pytest
from until import until

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.dataplane import MemoryDataplane
from keepalive_py.dataplane.capabilities import Capabilities
from keepalive_py.dataplane.fullnat.patched_kernel import NAME as PATCHED
from keepalive_py.dataplane.limits import component
from keepalive_py.dataplane.limits.component import ServiceLimits
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.net import DPVS, IPVS

SYNC_DAEMON = "global_defs {\nlvs_sync_daemon eth0 id 1\n}\n"


def loaded(line, protocol="TCP", before=""):
    server = "real_server 10.0.0.1 80 {\n}"
    text = (
        f"{before}virtual_server 192.0.2.1 80 {{\n{line}\nprotocol {protocol}\nlvs_sched rr\n{server}\n}}\n"
    )
    return load("/lb.conf", Documents({"/lb.conf": text}), ReadOptions(), REGISTRY)


def create_limits(capabilities):
    return ServiceLimits(
        SimpleNamespace(name=capabilities.forwarder), capabilities, TableReconciler(MemoryDataplane())
    )


@pytest.mark.parametrize("forwarder", [DPVS, PATCHED])
@pytest.mark.parametrize("keyword", ["max_connections", "max_connection_rate"])
async def test_a_forwarder_without_our_rules_refuses_a_limit(forwarder, keyword):
    config = loaded(f"{keyword} 5").config
    capabilities = Capabilities(forwarder)

    (loss,) = await capabilities.review_reload(config)
    assert loss.text.startswith("TCP 192.0.2.1:80: ")
    assert f"`{keyword}`" in loss.text

    limits = create_limits(capabilities)
    await capabilities.prepare(config)
    await limits.configure(config)  # as at a start
    assert [(problem.kind, problem.where) for problem in capabilities._condition.problems] == [
        ("limit_missing", "TCP 192.0.2.1:80")
    ]
    assert limits._table.kernel is None
    await limits.close(keep_table=False)
    capabilities._condition.forget()


async def test_limits_that_take_long_to_install_are_a_problem_meanwhile(monkeypatch):
    monkeypatch.setattr(component, "RELOAD_PATIENCE", 0)
    limits = create_limits(Capabilities(IPVS))
    is_written = asyncio.Event()
    monkeypatch.setattr(limits, "_write", is_written.wait)

    await limits.configure(loaded("max_connection_rate 5").config)
    assert [problem.kind for problem in limits._condition.problems] == ["limit_missing"]

    is_written.set()
    await until(lambda: not limits._condition.problems)
    await limits.close(keep_table=False)


async def test_udp_is_not_limited_beside_the_sync_daemon_of_ipvs():
    limits = create_limits(Capabilities(IPVS))

    (loss,) = await limits.review_reload(loaded("max_connections 5", "UDP", SYNC_DAEMON).config)
    assert "`lvs_sync_daemon`" in loss.text
    assert not await limits.review_reload(loaded("max_connections 5", "TCP", SYNC_DAEMON).config)
    assert not await limits.review_reload(loaded("max_connections 5", "UDP").config)


@pytest.mark.parametrize(
    ("line", "protocol"),
    [
        ("max_connections 5", "SCTP"),
        ("max_connections -1", "TCP"),
        ("max_connections 200k", "TCP"),
        ("max_connections 200,000", "TCP"),
        ("max_connection_rate 0.5", "TCP"),
    ],
)
def test_a_limit_that_cannot_hold_as_written_is_an_error_and_not_a_lower_limit(line, protocol):
    result = loaded(line, protocol)

    assert result.diagnostics
    assert not result.config.virtual_servers[0].has_limits


async def test_a_kernel_that_frees_no_places_runs_the_service_with_its_rate_alone(monkeypatch):
    monkeypatch.setattr("keepalive_py.dataplane.limits.component.frees_deleted_elements", lambda: False)
    limits = create_limits(Capabilities(IPVS))
    limits._config = loaded("max_connections 5\nmax_connection_rate 7").config

    await limits._choose_services()

    (service,) = limits._services
    assert (service.vs.max_connections, service.vs.max_connection_rate) == (0, 7)
    (problem,) = limits._unenforceable
    assert (problem.kind, problem.where) == ("limit_missing", "TCP 192.0.2.1:80")
