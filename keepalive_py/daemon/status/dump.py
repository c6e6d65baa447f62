"""The text that SIGUSR1 writes: configuration and state in keepalived's layout.

There are two files, as in keepalived: one of the daemon itself, one of its checkers. The state comes from the
rows of `snapshot.virtual_server`: a `row` is the API's JSON object for a service, a server or a check.
"""

from __future__ import annotations

import dataclasses
import os
import resource
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from keepalive_py.checkers.misc import MiscCheck, exit_status_of
from keepalive_py.checkers.web.http import HttpCheckConfig
from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.model import (
    Config,
    Forwarding,
    GlobalDefs,
    RealServer,
    SchedulerFlag,
    VirtualServer,
    VirtualServerGroup,
)
from keepalive_py.config.schema.value_types import Script
from keepalive_py.daemon.status.dump_globals import shared_settings
from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.service_state import ServiceState
from keepalive_py.net import Family

Lines = Iterator[str]
Json = Mapping[str, Any]

DEFAULT_LINES: Final = {
    "retry": "   Retry count = {}",
    "delay_before_retry": "   Retry delay = {:f}",
    "warmup": "   Warmup = {:f}",
}


def parent_data(config: Config, process: Mapping[str, object]) -> str:
    return join_lines(
        global_definitions(config.global_defs),
        section("Process"),
        (f" {name} = {value}" for name, value in process.items()),
    )


def check_data(config: Config, topology: Iterable[str] = (), checks: Iterable[str] = ()) -> str:
    """`topology` and `checks` are the lines of `virtual_server` and of `checkers`."""
    return join_lines(
        global_definitions(config.global_defs),
        section("LVS Topology"),
        groups(config),
        topology,
        section("Health checkers"),
        checks,
        track_files(config),
    )


def join_lines(*parts: Iterable[str]) -> str:
    return "".join(f"{line}\n" for part in parts for line in part)


def section(title: str, indent: str = "") -> Lines:
    yield f"{indent}------< {title} >------"


def global_definitions(settings: GlobalDefs) -> Lines:
    """Yield the settings that keepalived names differently, then all others that are set."""
    yield from section("Global definitions")
    yield f" Network namespace = {settings.net_namespace or '(default)'}"
    yield f" Network namespace ipvs = {ipvs_namespace(settings)}"
    if settings.router_id:
        yield f" Router ID = {settings.router_id}"
    yield from mail_definitions(settings)
    yield f" LVS flush = {'true' if settings.lvs_flush else 'false'}"
    yield f" LVS flush on stop = {settings.lvs_flush_on_stop.value}"
    yield f" Script security {'enabled' if settings.enable_script_security else 'disabled'}"
    yield from (f" {line}" for line in shared_settings(settings))  # alerts, VRRP, SNMP and others
    for field in dataclasses.fields(settings):
        value = getattr(settings, field.name)
        if value != field.default and field.name not in NAMED_AS_KEEPALIVED:
            yield f" {field.name} = {as_text(value)}"


# The fields that `global_definitions` has already written under keepalived's titles.
NAMED_AS_KEEPALIVED: Final = {
    "net_namespace",
    "net_namespace_ipvs",
    "router_id",
    "mail",
    "lvs_flush",
    "lvs_flush_on_stop",
    "enable_script_security",
}


def ipvs_namespace(settings: GlobalDefs) -> str:
    # None means that IPVS is in the daemon's own namespace, and "" that it is in the host's default
    # namespace.
    name: str | None = settings.net_namespace_ipvs
    return "(main namespace)" if name is None else name or "(default)"


def mail_definitions(settings: GlobalDefs) -> Lines:
    mail = settings.mail
    if mail.server is not None:
        yield f" Smtp server = {mail.server.address}"
        yield f" Smtp server port = {mail.server.port}"
    elif mail.server_name:
        yield f" Smtp server = {mail.server_name}"
        yield f" Smtp server port = {mail.server_port}"
    if mail.helo_name:
        yield f" Smtp HELO name = {mail.helo_name}"
    yield f" Smtp server connection timeout = {mail.connect_timeout:g}"
    if mail.sender:
        yield f" Email notification from = {mail.sender}"
    for address in mail.to:
        yield f" Email notification = {address}"


def as_text(value: object) -> str:
    return quote(value) if isinstance(value, Script) else str(value)


def quote(script: Script) -> str:
    return " ".join(f"'{word}'" for word in script.argv)


# ------------------------------------------------------------ topology


def groups(config: Config) -> Lines:
    for group in config.groups.values():
        yield from section("Virtual server group", " ")
        yield from virtual_server_group(group)


def virtual_server_group(group: VirtualServerGroup) -> Lines:
    yield f" Virtual Server Group = {group.name}"
    for member in group.members:
        if member.addresses is None:
            yield f"   FWMARK = {member.fwmark}"
        elif len(member.addresses) == 1:
            yield f"   VIP = {member.addresses.first}, VPORT = {member.port}"
        else:
            span = member.addresses
            yield f"   VIP Range = {span.first}-{span.last}, VPORT = {member.port}"


def virtual_server(service: ServiceState, row: Json) -> Lines:
    yield from section("Virtual server", " ")
    vs = service.vs
    yield f" {title(vs)}"
    yield f"   Address family = {'inet6' if vs.family is Family.INET6 else 'inet'}"
    defaults = dict(vs.defaults)  # what the block sets for its checks; their own default timeout is 5 s
    yield f"   connection timeout = {defaults.get('connect_timeout', 5):f}"
    yield f"   delay_loop = {vs.delay_loop:f}"
    yield f"   lvs_sched = {vs.scheduler}"
    for number, flag in enumerate((SchedulerFlag.SCHED1, SchedulerFlag.SCHED2, SchedulerFlag.SCHED3), 1):
        yield f"   flag-{number} = {enabled(flag in vs.scheduler_flags)}"
    if vs.scheduler in ("sh", "mh"):
        yield f"   {vs.scheduler}-port = {enabled(SchedulerFlag.SCHED2 in vs.scheduler_flags)}"
        yield f"   {vs.scheduler}-fallback = {enabled(SchedulerFlag.SCHED1 in vs.scheduler_flags)}"
    yield f"   One packet scheduling = {enabled(SchedulerFlag.ONE_PACKET in vs.scheduler_flags)}"
    if vs.persistence_timeout:
        yield f"   persistence timeout = {vs.persistence_timeout}"
    if vs.persistence_netmask is not None:
        yield f"   persistence granularity = {vs.persistence_netmask}"
    if vs.persistence_engine:
        yield f"   persistence engine = {vs.persistence_engine}"
    yield f"   protocol = {vs.protocol.name}"
    yield f"   alpha is {on(vs.alpha)}"
    yield f"   omega is {on(vs.omega)}"
    for name, line in DEFAULT_LINES.items():
        if name in defaults:
            yield line.format(defaults[name])
    yield f"   Inhibit on failure is {on(vs.inhibit_on_failure)}"
    yield f"   quorum = {vs.quorum}, hysteresis = {vs.hysteresis}"
    yield from scripts("   Quorum up notify script", vs.quorum_up)
    yield from scripts("   Quorum down notify script", vs.quorum_down)
    if vs.ha_suspend:
        yield f"   Using HA suspend, {'suspended' if row['suspended'] else 'active'}"
    yield f"   Using smtp notification = {yes(vs.smtp_alert)}"
    if vs.virtualhost:
        yield f"   VirtualHost = '{vs.virtualhost}'"
    yield f"   default forwarding method = {forwarding(vs)}"
    yield from sorry_server(vs, row)
    # keepalived's layout has this line. It is constant here.
    yield "   alive = 1"
    yield f"   quorum_state_up = {int(row['quorum_up'])}"
    for server, server_row in zip(service.servers, row["real_servers"], strict=True):
        yield from real_server(server.rs, server_row)


def title(vs: VirtualServer) -> str:
    if vs.group is not None:
        return f"VS GROUP = {vs_name(vs)}"
    if vs.endpoint is None:
        return f"VS FWMARK = {vs.fwmark}"
    return f"VS VIP = {vs.endpoint.address}, VPORT = {vs.endpoint.port}"


def forwarding(server: VirtualServer | RealServer) -> str:
    if server.forwarding is not Forwarding.TUN:
        return str(server.forwarding.value)
    tunnel = server.tunnel
    port = f", port = {tunnel.port}" if tunnel.port else ""
    return f"TUN, type = {tunnel.type.name}{port}, csum = {tunnel.checksum.name}"


def sorry_server(vs: VirtualServer, row: Json) -> Lines:
    sorry = vs.sorry_server
    if sorry is not None:
        yield f"   sorry server = {rs_name(vs, sorry.endpoint)}"
        yield f"     forwarding method = {sorry.forwarding.value}"
        yield f"     Inhibit on failure is {on(sorry.inhibit)}"
        yield f"     in use = {yes(row['sorry_server']['in_use'])}"


def real_server(rs: RealServer, row: Json) -> Lines:
    # keepalived's "effective weight" is row["weight"]: the configured one, as changed by dynamic checks.
    # row["effective_weight"] is the final weight for the table, and None if the server is left out of it.
    yield from section("Real server", "   ")
    yield (
        f"   RIP = {rs.endpoint.address}, RPORT = {rs.endpoint.port}, "
        f"WEIGHT = {rs.weight} EFF WEIGHT = {row['weight']}"
    )
    yield f"   forwarding method = {forwarding(rs)}"
    if rs.is_backup:
        yield "   backup server"
    yield f"   Alpha is {on(rs.alpha)}"
    yield f"   connection limit range = {rs.lthreshold} -> {rs.uthreshold}"
    yield f"   Inhibit on failure is {on(rs.inhibit_on_failure)}"
    yield from scripts("     RS up notify script", rs.notify_up)
    yield from scripts("     RS down notify script", rs.notify_down)
    yield f"   Using smtp notification = {yes(rs.smtp_alert)}"
    yield f"   initial weight = {rs.weight}"
    yield f"   effective weight = {row['weight']}"
    yield f"   alive = {int(row['alive'])}"
    yield f"   num failed checkers = {row['failed_checks']}"
    yield f"   RS set = {int(row['effective_weight'] is not None)}"


def scripts(name: str, script: Script | None) -> Lines:
    if script is not None:
        yield f"{name} = {quote(script)}"


# ------------------------------------------------------------ checkers


def checkers(service: ServiceState, row: Json) -> Lines:
    for server, server_row in zip(service.servers, row["real_servers"], strict=True):
        for checker, check_row in zip(server.checkers, server_row["checks"], strict=True):
            yield f" {row['service']} -> {server_row['server']}"
            yield f"   Enabled = {yes(not row['suspended'])}"
            yield from health_checker(checker.config, check_row)
            if isinstance(checker.config, MiscCheck):
                yield f"   Last status = {exit_status_of(checker.last)}"


def health_checker(check: CheckConfig, row: Json) -> Lines:
    weight = row["requested_weight"]
    yield f"   Up = {yes(row['up'])}"
    yield f"   Has run = {yes(row['has_run'])}"
    yield f"   Current weight = {'none' if weight is None else weight}"
    yield f"   Alpha = {yes(check.alpha)}"
    yield f"   Delay loop = {microseconds(check.delay_loop)}"
    yield f"   Warmup = {microseconds(check.warmup)}"
    yield f"   Retries = {check.retry}"
    yield f"   Delay before retry = {microseconds(check.delay_before_retry)}"
    yield f"   Retries iterations = {row['failures']}"
    yield f"   Log all failures = {yes(check.log_all_failures)}"
    if isinstance(check, NetworkCheckConfig):
        yield from connection(check)
    yield f"   Keepalive method = {check.KIND}"
    yield from settings_of_kind(check)
    yield f"   Last verdict = {last_verdict(row['last'])}"


def connection(check: NetworkCheckConfig) -> Lines:
    yield "   Connection"
    yield f"     Dest = [{check.target.address}]:{check.target.port}"
    if check.bindto is not None:
        yield f"     Bind to = [{check.bindto}]:{check.bind_port}"
    if check.bind_if is not None:
        yield f"     Bind i/f = {check.bind_if}"
    if check.fwmark:
        yield f"     Mark = {check.fwmark}"
    yield f"     Timeout = {check.connect_timeout:f}"


def settings_of_kind(check: CheckConfig) -> Lines:
    if isinstance(check, MiscCheck):
        yield f"   script = {quote(check.script)}"
        yield f"   timeout = {check.timeout}"
        yield f"   dynamic = {'YES' if check.dynamic else 'NO'}"
    elif isinstance(check, HttpCheckConfig):
        yield from http_settings(check)
    else:
        yield from other_settings(check)


def http_settings(check: HttpCheckConfig) -> Lines:
    yield f"   http protocol = {check.http_protocol}"
    yield f"   Fast recovery = {yes(check.fast_recovery)}"
    for url in check.urls:
        yield f"   Checked url = {url.path}"
        if url.digest is not None:
            yield f"     digest = {url.digest.hex()}"
        if url.regex is not None:
            yield f'     regex = "{url.regex}"{" (no match wanted)" if url.regex_no_match else ""}'
        yield "     HTTP Status Code(s)"
        for first, last in url.status:
            yield f"       {first}" if first == last else f"       {first}-{last}"


def other_settings(check: CheckConfig) -> Lines:
    """Yield the settings of a check that has no layout of its own, apart from timing and connection. A
    keyword that keepalived lacks is shown only if it is set."""
    common_fields = {field.name for field in dataclasses.fields(NetworkCheckConfig)}
    for field in dataclasses.fields(check):
        value = getattr(check, field.name)
        # "ours" marks the keywords that keepalived lacks.
        is_extension = "keyword" in field.metadata and field.metadata["keyword"].since == "ours"
        is_unset_extension = is_extension and value == field.default
        if field.name not in common_fields and not is_unset_extension:
            yield f"   {field.name} = {as_text(value)}"


def last_verdict(row: Json | None) -> str:
    if row is None:
        return "none yet"
    return " ".join(filter(None, (row["result"], row.get("reason"), row["detail"])))


def track_files(config: Config) -> Lines:
    if config.track_files:
        yield from section("Track files")
    for file in config.track_files.values():
        yield f" Track file = {file.name}"
        yield f"   File = {file.path}"
        yield f"   Weight = {file.weight}{' reverse' if file.reverse else ''}"


def process_status(started_at: float) -> dict[str, object]:
    return {
        "Process ID": os.getpid(),
        "User ID": os.geteuid(),
        "Running since": time.ctime(started_at),
        "Resident memory": f"{resident_kilobytes()} kB",
    }


def resident_kilobytes() -> int:
    """Return the resident memory, or its peak if no descriptor is left to read the present value."""
    try:
        with open("/proc/self/statm", encoding="ascii") as stream:
            return int(stream.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 1024
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def microseconds(seconds: float) -> str:
    return f"{round(seconds * 1e6)} us"


def on(value: bool) -> str:
    return "ON" if value else "OFF"


def yes(value: bool) -> str:
    return "yes" if value else "no"


def enabled(value: bool) -> str:
    return "enabled" if value else "disabled"
