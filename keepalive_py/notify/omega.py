"""The warning that `omega` has no effect, because the operator has asked a stop to keep the table."""

from __future__ import annotations

from keepalive_py.config.model import Config
from keepalive_py.problem import Problem
from keepalive_py.system.options import Options

__all__ = ["ignored_omega"]


def ignored_omega(config: Config, options: Options) -> list[Problem]:
    """Return one problem for all virtual servers with `omega`, or none."""
    first = next((vs for vs in config.virtual_servers if vs.omega), None)
    if first is None or not options.keep_table or options.runs_omega:
        return []
    what = "`omega` has no effect with --dont-release-ipvs"
    where = f"{first.where.file}:{first.where.line}" if first.where else ""
    evidence = "a stop runs neither quorum_down nor notify_down"
    remedy = "remove `omega`, or that option (-I), except once in /etc/default/keepalive-py"
    return [Problem("omega_ignored", what, where, evidence, remedy)]
