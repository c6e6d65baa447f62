"""The warning that `omega` has no effect, because a stop keeps the table."""

from __future__ import annotations

from keepalive_py.config.model import Config
from keepalive_py.problem import Problem
from keepalive_py.system.options import Options

__all__ = ["ignored_omega"]


def ignored_omega(config: Config, options: Options) -> list[Problem]:
    """Return one problem for all virtual servers with `omega`, or none."""
    first = next((vs for vs in config.virtual_servers if vs.omega), None)
    if first is None or not options.keep_table:
        return []
    what = "`omega` has no effect with --dont-release-ipvs"
    where = f"{first.where.file}:{first.where.line}" if first.where else ""
    evidence = "a stop runs neither quorum_down nor notify_down"
    remedy = "remove that option, which the package sets in /etc/default/keepalive-py, or remove `omega`"
    return [Problem("omega_ignored", what, where, evidence, remedy)]
