"""Turn events into log lines, FIFO lines, scripts to run and mails. Pure.

Log parsers, FIFO readers and mail filters rely on these texts, so they are exactly those of keepalived 2.4.3
where it has the same event. Each table maps a type of event to the function that formats it; an event without
a row produces nothing there.

A server is *down* when it has failed, and *withdrawn* when a reload or a stop takes it out of the kernel's
table. A service is withdrawn when all its servers are. A `quiet` event has notifications, but no log line.
`messages_of` gives the texts of one kind of check, and a `Line` is a text or None.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.model import GlobalDefs, Script
from keepalive_py.health.events import (
    AttemptFailed,
    CheckArmed,
    CheckFailed,
    CheckPassed,
    CheckReported,
    Event,
    Failback,
    Failover,
    GroupMemberAdded,
    GroupMemberRemoved,
    PartPassed,
    PoolEmptied,
    PoolRestored,
    QuorumGained,
    QuorumLost,
    ServerDown,
    ServerEjected,
    ServerEvent,
    ServerKeptDespiteFailure,
    ServerReadmitted,
    ServerReleased,
    ServerRemoved,
    ServerSuppressed,
    ServerUp,
    ServerWithdrawn,
    ServiceRemoved,
    ServiceWithdrawn,
    SlowStart,
    SorryServerIn,
    SorryServerOut,
    WeightChanged,
)
from keepalive_py.health.messages.check_messages import Line, messages_of
from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Address, Endpoint


@dataclass(frozen=True, slots=True)
class MailText:
    subject: str
    body: str


def log_line(event: Event) -> str | None:
    """Return the line for the log, at level INFO; None: nothing is logged."""
    line = LOG.get(type(event))
    return line(event) if line is not None else None


def fifo_line(event: Event) -> str | None:
    """Return the line for lvs_notify_fifo and notify_fifo, without its line end."""
    state = STATES.get(type(event))
    if state is None or not _notifies(event):
        return None
    if isinstance(event, ServerEvent):
        return f"RS {_rs(event)} {vs_name(event.vs)} {state}"
    return f"VS {vs_name(event.vs)} {state}"


def script(event: Event) -> Script | None:
    """Return the notify script to run."""
    choose = SCRIPTS.get(type(event))
    return choose(event) if choose is not None and _notifies(event) else None


def is_about_service(event: Event) -> bool:
    """Tell whether the event concerns a whole virtual server, and not one of its real servers."""
    return isinstance(event, QuorumGained | QuorumLost | Failover | Failback | ServiceWithdrawn)


def mail(event: Event, defs: GlobalDefs, router_id: str) -> MailText | None:
    """Return the mail to send if `smtp_alert` is set for the server."""
    if isinstance(event, CheckReported):  # this event says that a mail about a check is due
        if defs.no_checker_emails and not event.server_changed:
            return None
        body = messages_of(event.check).mail(event)
        return _server_mail(event, "UP" if event.server_up else "DOWN", body, router_id)
    if isinstance(event, ServerWithdrawn) and event.notify:
        return _server_mail(event, "DOWN", f"=> {_leaving(event)} <=", router_id)
    text = QUORUM_MAILS.get(type(event))
    if text is None or not event.vs.smtp_alert:
        return None
    subject = f"[{router_id}] Virtualserver {vs_name(event.vs)} - {STATES[type(event)]}"
    return MailText(subject, f"=> {text(event)} <=")


def address_line(address: Address, *, added: bool) -> str:
    """Return the line for an address of this host that ha_suspend depends on."""
    return f"Netlink reflector reports IP {address} {'added' if added else 'removed'}"


def _notifies(event: Event) -> bool:
    """Tell whether FIFO and script may get the event. Only a withdrawn server's event can forbid that."""
    return event.notify if isinstance(event, ServerWithdrawn) else True


def _server_mail(event: ServerEvent, state: str, body: Line, router_id: str) -> MailText | None:
    if body is None or not event.rs.smtp_alert or event.rs.is_leaving:
        return None
    subject = f"[{router_id}] Realserver {_rs(event)} of virtual server {vs_name(event.vs)} - {state}"
    return MailText(subject, body)


def _rs(event: ServerEvent) -> str:
    return rs_name(event.vs, event.rs.endpoint)


def _server_up(event: ServerUp) -> Line:
    if event.quiet:
        return None
    if event.rs.inhibit_on_failure:
        return f"Enabling service {_rs(event)} of VS {vs_name(event.vs)}"
    return f"Adding service {_rs(event)} to VS {vs_name(event.vs)}"


def _server_down(event: ServerDown) -> Line:
    if event.quiet:
        return None
    if event.rs.inhibit_on_failure:
        return f"Disabling service {_rs(event)} of VS {vs_name(event.vs)}"
    return f"Removing service {_rs(event)} from VS {vs_name(event.vs)}"


def _leaving(event: Event) -> str:
    return "Shutting down" if event.reason is Reason.STOP else "Removing"


def _server_withdrawn(event: ServerWithdrawn) -> Line:
    inhibited = "(inhibited) " if event.inhibited else ""
    return f"{_leaving(event)} {inhibited}service {_rs(event)} from VS {vs_name(event.vs)}"


def _weight_changed(event: WeightChanged) -> Line:
    active = "active" if event.active else "inactive"
    return (
        f"Changing weight from {event.before} to {event.after} for {active} service {_rs(event)}"
        f" of VS {vs_name(event.vs)}"
    )


def _server_kept(event: ServerKeptDespiteFailure) -> Line:
    return (
        f"Keeping service {_rs(event)} in VS {vs_name(event.vs)} although it is down:"
        f" depool_threshold {event.vs.depool_threshold}%, {event.serving} serving, {event.needed} needed"
    )


def _server_suppressed(event: ServerSuppressed) -> Line:
    return (
        f"Not adding service {_rs(event)} to VS {vs_name(event.vs)} although it is up:"
        f" it changed too often (penalty {event.penalty:g})"
    )


def _server_ejected(event: ServerEjected) -> Line:
    pause = f" for {event.pause:.0f} s" if event.pause else ""
    return f"Ejecting service {_rs(event)} from VS {vs_name(event.vs)}{pause}: {event.evidence}"


def _slow_start(event: SlowStart) -> Line:
    if event.over:
        return f"Slow start of service {_rs(event)} of VS {vs_name(event.vs)} is over: weight {event.weight}"
    begins = f"weight {event.weight}, {event.vs.slow_start:g} s"
    return f"Slow start of service {_rs(event)} of VS {vs_name(event.vs)}: {begins}"


def _quorum_gained(event: QuorumGained) -> Line:
    return f"Gained quorum {_reached(event)} for VS {vs_name(event.vs)}"


def _quorum_lost(event: QuorumLost) -> Line:
    quorum = event.vs.quorum
    hysteresis = event.vs.hysteresis
    # With quorum 3 and hysteresis 1, keepalived logs `3-1=2`, but at a start `3-1=4`. The wrong equation is
    # kept for log parsers.
    if event.initial:
        words = "Starting with quorum down"
        total = quorum + hysteresis
    else:
        words = "Lost quorum"
        total = quorum - hysteresis
    return f"{words} {quorum}-{hysteresis}={total} > {event.weight} for VS {vs_name(event.vs)}"


def _reached(event: QuorumGained | QuorumLost) -> str:
    quorum = event.vs.quorum
    hysteresis = event.vs.hysteresis
    if isinstance(event, QuorumGained) and event.weight < quorum + hysteresis:  # it was kept over a restart
        return f"{quorum}-{hysteresis}={quorum - hysteresis} <= {event.weight}"
    return f"{quorum}+{hysteresis}={quorum + hysteresis} <= {event.weight}"


def _gained_mail(event: QuorumGained) -> str:
    return f"{'Starting with quorum up' if event.initial else 'Gained quorum'} {_reached(event)}"


def _lost_mail(event: QuorumLost) -> str:
    # As in keepalived, this mail has the formula of a gained quorum, such as `1+0=1 <= 0`.
    return f"{'Starting with quorum down' if event.initial else 'Lost quorum'} {_reached(event)}"


def _withdrawn_mail(event: ServiceWithdrawn) -> str:
    if event.reason is Reason.STOP:
        return "Shutting down"
    quorum = event.vs.quorum
    hysteresis = event.vs.hysteresis
    return f"Lost quorum {quorum}+{hysteresis}={quorum + hysteresis} <= 0"


def _failover(event: Failover | Failback) -> str:
    verb = "Enabling" if isinstance(event, Failover) else "Disabling"
    count = f"{event.usable} of {event.size} real servers can serve"
    return f"{verb} backup servers of VS {vs_name(event.vs)}: {count}"


def _sorry_in(event: SorryServerIn) -> Line:
    verb = "Enabling" if event.sorry.inhibit else "Adding"
    return f"{verb} sorry server {rs_name(event.vs, event.sorry.endpoint)} to VS {vs_name(event.vs)}"


def _sorry_out(event: SorryServerOut) -> Line:
    verb = "Disabling" if event.sorry.inhibit else "Removing"
    return f"{verb} sorry server {rs_name(event.vs, event.sorry.endpoint)} from VS {vs_name(event.vs)}"


def _check_armed(event: CheckArmed) -> Line:
    verb = "Activating"
    if not event.active:
        verb = "Suspending" if event.reason is Reason.SUSPENDED else "Deactivating"
    return f"{verb} healthchecker for service {_rs(event)} for VS {vs_name(event.vs)}"


def _service_gone(event: ServiceRemoved) -> Line:
    if event.vs.group is not None:
        return f"Removing Virtual Server Group [{event.vs.group}]"
    return f"Removing Virtual Server {vs_name(event.vs)}"


def _member_added(event: GroupMemberAdded) -> Line:
    mark = f"FWM {event.member.fwmark}"
    return f"VS [{_member(event) or mark}] added into group {event.vs.group}"


def _member_gone(event: GroupMemberRemoved) -> Line:
    return f"VS [{_member(event) or event.member.fwmark}] in group {event.vs.group} no longer exists"


def _member(event: GroupMemberAdded | GroupMemberRemoved) -> str:
    """Return `[FIRST]:tcp:PORT`, with `-LAST` for a range; "" if the group's line is a firewall mark."""
    span = event.member.addresses
    if span is None:
        return ""
    first = rs_name(event.vs, Endpoint(span.first, event.member.port))
    return first if span.first == span.last else f"{first}-{span.last}"


LOG: Final[Mapping[type[Event], Callable[[Any], Line]]] = {
    CheckPassed: lambda event: messages_of(event.check).passed(event),
    PartPassed: lambda event: messages_of(event.check).part_passed(event),
    AttemptFailed: lambda event: messages_of(event.check).attempt(event),
    CheckFailed: lambda event: messages_of(event.check).failed(event),
    CheckArmed: _check_armed,
    ServerUp: _server_up,
    ServerDown: _server_down,
    WeightChanged: _weight_changed,
    ServerKeptDespiteFailure: _server_kept,
    ServerReleased: lambda event: f"Service {_rs(event)} of VS {vs_name(event.vs)} is up again (it was kept)",
    ServerSuppressed: _server_suppressed,
    ServerEjected: _server_ejected,
    ServerReadmitted: lambda event: f"Readmitting service {_rs(event)} to VS {vs_name(event.vs)}",
    SlowStart: _slow_start,
    ServerRemoved: lambda event: f"service {_rs(event)} no longer exist",
    ServerWithdrawn: _server_withdrawn,
    QuorumGained: _quorum_gained,
    QuorumLost: _quorum_lost,
    Failover: _failover,
    Failback: _failover,
    SorryServerIn: _sorry_in,
    SorryServerOut: _sorry_out,
    PoolRestored: lambda event: f"Adding alive servers to the pool for VS {vs_name(event.vs)}",
    PoolEmptied: lambda event: f"Removing alive servers from the pool for VS {vs_name(event.vs)}",
    GroupMemberAdded: _member_added,
    GroupMemberRemoved: _member_gone,
    ServiceRemoved: _service_gone,
}

# The state in FIFO lines; events without one notify neither FIFO nor script.
STATES: Final[Mapping[type[Event], str]] = {
    ServerUp: "UP",
    ServerDown: "DOWN",
    ServerWithdrawn: "DOWN",
    QuorumGained: "UP",
    QuorumLost: "DOWN",
    ServiceWithdrawn: "DOWN",
    Failover: "FAILOVER",
    Failback: "FAILBACK",
}

SCRIPTS: Final[Mapping[type[Event], Callable[[Any], Script | None]]] = {
    ServerUp: lambda event: event.rs.notify_up,
    ServerDown: lambda event: event.rs.notify_down,
    ServerWithdrawn: lambda event: event.rs.notify_down,
    QuorumGained: lambda event: event.vs.quorum_up,
    QuorumLost: lambda event: event.vs.quorum_down,
    Failover: lambda event: event.vs.failover_up,
    Failback: lambda event: event.vs.failover_down,
    ServiceWithdrawn: lambda event: event.vs.quorum_down,
}

QUORUM_MAILS: Final[Mapping[type[Event], Callable[[Any], str]]] = {
    QuorumGained: _gained_mail,
    QuorumLost: _lost_mail,
    Failover: _failover,
    Failback: _failover,
    ServiceWithdrawn: _withdrawn_mail,
}
