"""The two kinds of findings that the rules of a trial yield, and the texts that the rules share. Pure."""

from __future__ import annotations

from dataclasses import replace

from keepalive_py.daemon.trial.views import MAX_COUNTED, ServiceView
from keepalive_py.problem import Problem, Severity


def critical(problem: Problem) -> Problem:
    """Return the problem as a finding that fails the trial."""
    return replace(problem, severity=Severity.CRITICAL)


def unverified(what: str, where: object, evidence: str = "") -> Problem:
    """Return a finding that is shown to the operator, and does not fail the trial."""
    return Problem("unverified", what, str(where), evidence, severity=Severity.NOTE)


def describe_clients(service: ServiceView) -> str:
    clients = f", known clients: {len(service.clients)}" if service.clients else ""
    return describe_connections(service.connections) + clients


def describe_connections(count: int) -> str:
    return f"recent connections: {count}" if count < MAX_COUNTED else f"recent connections: at least {count}"
