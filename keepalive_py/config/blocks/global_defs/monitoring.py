"""The interfaces through which other programs watch the daemon. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keepalive_py.config.schema.declarations import OnDuplicate, OnMissingValue, keyword
from keepalive_py.config.schema.global_value_types import OptionalWord
from keepalive_py.config.schema.value_types import Flag, Seconds, Text, Word

__all__ = ["SNMP_PARTS", "MonitoringSettings"]

SNMP_PARTS: Final = frozenset({"vrrp", "checker", "rfcv2", "rfcv3"})


@dataclass(frozen=True, kw_only=True)
class MonitoringSettings:
    """The interfaces through which other programs watch the daemon."""

    __slots__ = ()  # one of several bases of `GlobalDefs`, which has the slots

    snmp_socket: str | None = keyword(
        "snmp_socket",
        Text(alone=True),
        default=None,
        on_duplicate=OnDuplicate.REFUSED,
        on_missing=OnMissingValue.ERROR,
        doc="AgentX socket of snmpd: unix:PATH or tcp:HOST:PORT; by default /var/agentx/master.",
    )
    enable_snmp_vrrp: bool = keyword(
        "enable_snmp_vrrp", Flag(), default=False, doc="Serve the VRRP part of keepalived's MIB."
    )
    enable_snmp_keepalived: bool = keyword(
        "enable_snmp_keepalived", Flag(), default=False, doc="Older name of enable_snmp_vrrp."
    )
    enable_snmp_checker: bool = keyword(
        "enable_snmp_checker", Flag(), default=False, doc="Serve the virtual and real servers by SNMP."
    )
    enable_snmp_rfc: bool = keyword(
        "enable_snmp_rfc", Flag(), default=False, doc="Serve the VRRP MIBs of both RFCs."
    )
    enable_snmp_rfcv2: bool = keyword(
        "enable_snmp_rfcv2", Flag(), default=False, doc="Serve the VRRP MIB of RFC 2787."
    )
    enable_snmp_rfcv3: bool = keyword(
        "enable_snmp_rfcv3", Flag(), default=False, doc="Serve the VRRP MIB of RFC 6527."
    )
    enable_traps: bool = keyword("enable_traps", Flag(), default=False, doc="Send SNMP traps.")
    snmp_vs_stats_update_interval: float = keyword(
        "snmp_vs_stats_update_interval",
        Seconds(0.001, 30),
        default=5.0,
        unit="s",
        since="after 2.2.7",
        doc="Maximum age of the counters of virtual servers in SNMP.",
    )
    snmp_rs_stats_update_interval: float | None = keyword(
        "snmp_rs_stats_update_interval",
        Seconds(0.001, 30),
        default=None,
        unit="s",
        since="after 2.2.7",
        doc="Maximum age of the counters of real servers in SNMP. The shorter of this interval and "
        "snmp_vs_stats_update_interval applies to all counters.",
    )
    enable_dbus: bool = keyword(
        "enable_dbus", Flag(), default=False, doc="Put the VRRP instances on the system bus."
    )
    dbus_service_name: str = keyword(
        "dbus_service_name",
        Word(),
        default="org.keepalived.Vrrp1",
        on_missing=OnMissingValue.ERROR,
        doc="Name of the daemon on D-Bus.",
    )
    dbus_no_interface_name: str = keyword(
        "dbus_no_interface_name",
        OptionalWord("none"),
        default="none",
        since="after 2.2.7",
        doc="Word in the D-Bus path of an instance that has no interface.",
    )

    def snmp_parts(self) -> frozenset[str]:
        """Return those of SNMP_PARTS that are enabled."""
        parts = {
            "vrrp": self.enable_snmp_vrrp or self.enable_snmp_keepalived,
            "checker": self.enable_snmp_checker,
            "rfcv2": self.enable_snmp_rfc or self.enable_snmp_rfcv2,
            "rfcv3": self.enable_snmp_rfc or self.enable_snmp_rfcv3,
        }
        return frozenset(part for part, is_enabled in parts.items() if is_enabled)
