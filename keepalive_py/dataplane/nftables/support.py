"""The settings that the nftables dataplane refuses, and those that work differently than with IPVS. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from keepalive_py.config.model import Forwarding, SchedulerFlag
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.plan.table import Destination, Service

HASHING: Final = frozenset(("sh", "mh", "dh"))
BY_CONNECTIONS: Final = frozenset(("lc", "wlc", "sed", "nq", "lblc", "lblcr", "twos"))
SCHEDULERS: Final = HASHING | BY_CONNECTIONS | {"rr", "wrr", "fo", "none"}
MAX_DESTINATIONS: Final = 4096  # of one service
FTP_PORT: Final = 21
REMEDY: Final = "a kernel with IPVS, without `--dataplane nftables`"


def service_refusal(service: Service) -> str:
    """Return why the service cannot be added, or ""."""
    if service.scheduler not in SCHEDULERS:
        return f"the nftables dataplane has no scheduler {service.scheduler}: use wrr or mh, or {REMEDY}"
    if service.persistence_engine:
        return f"the nftables dataplane has no persistence_engine: remove it, or use {REMEDY}"
    return ""


def destination_refusal(new: Destination, present: Mapping[Endpoint, Destination]) -> str:
    """Return why the destination cannot join those that are present, or ""."""
    if new.forwarding is not Forwarding.NAT and new.forwarding is not Forwarding.FNAT:
        return f"the nftables dataplane cannot forward by {new.forwarding.value}: use NAT, FNAT, or {REMEDY}"
    if new.u_threshold or new.l_threshold:
        return f"the nftables dataplane has no uthreshold and lthreshold: remove them, or use {REMEDY}"
    if len(present) >= MAX_DESTINATIONS and new.endpoint not in present:
        return f"the nftables dataplane takes {MAX_DESTINATIONS} real servers for one service: use {REMEDY}"
    return ""


def substitutions(service: Service) -> Iterator[str]:
    """Yield the settings that are accepted, but work in another way."""
    if service.scheduler in BY_CONNECTIONS:
        yield f"lvs_sched {service.scheduler} runs as wrr"
    if SchedulerFlag.ONE_PACKET in service.flags and service.key.protocol in (Protocol.UDP, None):
        yield "ops has no effect"
