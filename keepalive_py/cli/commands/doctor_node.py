"""`keepalive-ctl doctor` on a node: examine its services and VRRP instances.

`examine_node` asks the daemon for its status if one runs, reads the configuration, and runs the tests of the
package `diagnosis`: `Doctor` for the services, and `InstanceDoctor` for VRRP. The two may need different
network namespaces, which `run_in` enters.

The result is an `Examination`. It has a report for each service and instance, and the *gaps*: the things that
could not be examined.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from keepalive_py.cli.commands.doctor_conclusion import conclude, uncovered_problems
from keepalive_py.cli.commands.doctor_selection import require_valid, select, source_of
from keepalive_py.cli.running_config import Reading, read_running
from keepalive_py.client.api import NotAnswered, RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import read
from keepalive_py.diagnosis.services import services_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.messages.names import vs_label
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.pools.members import Member, fill_pools
from keepalive_py.pools.members import source_of as pool_source
from keepalive_py.problem import Problem

if TYPE_CHECKING:
    from keepalive_py.diagnosis.doctor import DaemonView, Examination
    from keepalive_py.diagnosis.instances import VrrpResult

Row = dict[str, Any]  # a JSON object from the daemon

MAX_TIMEOUT: Final = 60.0
# Seconds to wait for the traffic of any client, and of the client that --client names.
WAIT = 3.0
WAIT_FOR_NAMED = 30.0


def examine_node(args: argparse.Namespace) -> tuple[Examination, list[Problem]]:
    """Return the examination, and the daemon's problems that the examination does not cover."""
    from keepalive_py.diagnosis.doctor import Doctor, Examination

    status, daemon_error = ask_daemon(args.control)
    # A daemon runs but does not answer, so it is not known which files it uses.
    if daemon_error and not args.file:
        raise KeepaliveError(f"{daemon_error}; name its configuration with -f")
    daemon = None if status is None else daemon_view(status, args.control)
    options = source_of(args, status)  # which files to read: the command line's, or else the daemon's
    reading = _read_config(args, options, status)
    loaded = reading.loaded
    config = require_valid(loaded.config, options)
    if any(vs.has_dns_pools for vs in config.virtual_servers):
        config = with_running_members(config, args.control)
    chosen: Sequence[VirtualServer] = ()
    group_member = None  # the named address and port; other members of a virtual_server_group are skipped
    names_vrrp_instance = args.service in config.vrrp_instances
    if not names_vrrp_instance:
        chosen, group_member = select(config, args.service)
    instances = instances_of(config, args.service, chosen) if options.run_vrrp else []
    wait = args.wait or (WAIT_FOR_NAMED if args.client else WAIT)

    def run_doctor() -> Examination:
        doctor = Doctor(config, loaded.diagnostics, daemon, args.timeout, wait, args.client)
        return doctor.examine(chosen, group_member)

    def examine_services() -> Examination:
        return run_in(table_namespace(args, options, config), run_doctor) if chosen else Examination()

    services, vrrp = examine_with_vrrp(examine_services, instances, config, loaded.diagnostics, args, options)
    gaps = [gap for gap in (daemon_error, reading.warning) if gap]
    examination = conclude(services, vrrp, config, args, other_gaps=gaps, files_differ=reading.files_differ)
    for report in examination.reports:
        report.direct_into(table_namespace(args, options, config))
    return examination, uncovered_problems(examination, daemon.problems if daemon else (), args)


def _read_config(args: argparse.Namespace, options: Options, status: Row | None) -> Reading:
    """Read the daemon's running configuration, unless there is none or the command line names another."""
    if status is None or args.file or args.extra_file or args.config_id:
        return Reading(read(options))
    return read_running(options, args.control, status["configuration"]["digest"])


def daemon_view(status: Row, control: str) -> DaemonView:
    from keepalive_py.diagnosis.doctor import DaemonView

    toa = status["client_addresses"]
    return DaemonView(
        dataplane=str(status["table"]["dataplane"]),
        problems=[Problem.from_json(row) for row in status["problems"]],
        toa_trouble=toa["trouble"] if toa else None,  # "": TOA works; None: the daemon does not insert it
        handshakes=lambda: ask_daemon(control, "/v1/handshakes").body,
    )


def vrrp_namespace(args: argparse.Namespace, options: Options, config: Config) -> str | None:
    """Return the namespace on the doctor's command line, or else the daemon's own, in which VRRP runs.

    As at the daemon's start, its command line (`options`) wins over `net_namespace`.
    """
    return args.namespace or options.namespace or config.global_defs.net_namespace


def table_namespace(args: argparse.Namespace, options: Options, config: Config) -> str | None:
    """Choose like `vrrp_namespace`, but let `net_namespace_ipvs` move the table out of the daemon's own.

    That keyword may be "", for the default namespace, so only None counts as not set.
    """
    settings = config.global_defs
    by_precedence = (args.namespace, settings.net_namespace_ipvs, options.namespace, settings.net_namespace)
    return next((name for name in by_precedence if name is not None), None)


def instances_of(config: Config, name: str | None, chosen: Sequence[VirtualServer]) -> list[VrrpInstance]:
    """Return all instances, that of this name, or those with the addresses of the chosen services."""
    addresses = {service.address for service in services_of(config, chosen)} if name else set()
    instances = []
    for instance in config.vrrp_instances.values():
        has_address = any(line.address in addresses for line in instance.virtual_addresses)
        # An incomplete instance cannot run, for example because it has no virtual_router_id.
        if instance.is_complete and (name in (None, instance.name) or has_address):
            instances.append(instance)
    return instances


def examine_with_vrrp(
    examine_services: Callable[[], Examination],
    instances: Sequence[VrrpInstance],
    config: Config,
    diagnostics: Sequence[Diagnostic],
    args: argparse.Namespace,
    options: Options,
) -> tuple[Examination, VrrpResult]:
    """Return the results about the services and about the VRRP instances.

    `InstanceDoctor` captures adverts from its creation on. It is created first, so that the time that
    `examine_services` takes also counts as listening time.
    """
    from keepalive_py.diagnosis.instances import InstanceDoctor, VrrpResult

    def read_rows() -> dict[str, Row] | None:
        reply = ask_daemon(args.control, "/v1/vrrp").body
        return reply and {row["instance"]: row for row in reply["instances"]}

    def read_problems() -> list[Problem]:
        status = ask_daemon(args.control).body
        return [Problem.from_json(row) for row in status["problems"]] if status else []

    if not instances:
        return examine_services(), VrrpResult()
    namespace = vrrp_namespace(args, options, config)
    try:
        doctor = run_in(namespace, lambda: InstanceDoctor(config, instances, read_rows))
    except OSError as error:
        gap = f"cannot examine VRRP: {error.strerror}; run this as root"
        return examine_services(), VrrpResult(gaps=[gap])
    with contextlib.closing(doctor):
        services = examine_services()
        # A backup takes over after about three intervals without an advert, so listen at least that long.
        for_adverts = min(3 * max(instance.advert_interval for instance in instances), MAX_TIMEOUT)
        wait = args.wait or max(WAIT_FOR_NAMED if args.client else WAIT, for_adverts)
        vrrp = run_in(namespace, lambda: doctor.examine(diagnostics, read_problems, wait, args.client))
    return services, vrrp


class DaemonReply(NamedTuple):
    body: Row | None
    error: str = ""  # why a running daemon has not answered; "" also if none runs


def ask_daemon(path: str, resource: str = "/v1/status") -> DaemonReply:
    try:
        return DaemonReply(Client(path).get(resource))
    except (NotAnswered, RequestRejected) as error:
        # `Client` raises NotAnswered while it handles the socket's error, so that error is its `__context__`.
        is_absent = isinstance(error.__context__, FileNotFoundError | ConnectionRefusedError)
        return DaemonReply(None, "" if is_absent else f"cannot ask the daemon: {error}")


def with_running_members(config: Config, control: str) -> Config:
    """Give each `dns_pool` the servers that the daemon has from it. Without a daemon it has none."""
    reply = ask_daemon(control, "/v1/servers").body or {"servers": []}
    members: dict[tuple[str, str], list[Member]] = {}
    for row in reply["servers"]:
        # A server with a `departure` is no longer listed by its source.
        if not row.get("departure"):
            endpoint = Endpoint(parse_address(row["address"]), row["port"])
            member = Member(endpoint, row["configured_weight"], row.get("backup", False))
            members.setdefault((row["service"], row.get("source", "")), []).append(member)
    return fill_pools(config, lambda vs, pool: members.get((vs_label(vs), pool_source(pool)), ()))
