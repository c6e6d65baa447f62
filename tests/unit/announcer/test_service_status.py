"""The services of a virtual address while a reload replaces the list of services."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from keepalive_py.announcer.service_status import ServiceSource, ServiceStatusReader
from keepalive_py.announcer.vips import Target, Vip
from keepalive_py.net import Family, parse_address
from keepalive_py.plan.fwmarks import NO_MARKS
from keepalive_py.plan.table import ServiceKey

KEY = ServiceKey(Family.INET, fwmark=1)


def service(*, quorum_up: bool) -> Any:
    return SimpleNamespace(is_up=quorum_up, usable=1, has_first_verdicts=True, vs=SimpleNamespace(name=None))


def test_a_reload_does_not_mix_up_services() -> None:
    """The new list may be in IPVS before the announcer knows the new configuration."""
    services = [service(quorum_up=False), service(quorum_up=True)]
    source = ServiceSource(
        clock=lambda: 0.0,
        services=lambda: services,
        table=dict,
        is_table_synced=lambda: False,
        fwmarks=lambda: NO_MARKS,
        module_status=lambda _name: None,
    )
    reader = ServiceStatusReader(source, sorry_counts=False, initial_check_timeout=1.0)
    vip = Vip(parse_address("192.0.2.1"), 0, (Target(1, KEY, KEY),))
    services = services[1:]
    (status,) = reader.services(vip)
    assert status.quorum
