"""What the daemon does while it is still small: it forks before it loads the code that reads a configuration.

A fork keeps each page that the other process writes to, and Python writes to whatever it uses. So the VRRP
process is smallest if it starts with only the modules that both need.
"""

from __future__ import annotations

import gc

from keepalive_py.kernel import namespaces
from keepalive_py.system import background, forked, identity, late_imports, process, upgrade
from keepalive_py.system.options import Options
from keepalive_py.vrrp.supervisor import MODULE as VRRP_MODULE  # with most of what both need

__all__ = ["first_steps"]


def first_steps(options: Options) -> background.Starter | None:
    """Return the process that waits for a daemon in the background. Raises OSError."""
    late_imports.guard()
    process.fill_standard_descriptors()
    starter = None if options.foreground or upgrade.IS_SUCCESSOR else background.leave_starter()
    if options.run_vrrp and options.role != "realserver":
        gc.collect()  # each dataclass with slots leaves its first class behind
        forked.prepare(VRRP_MODULE, identity.FORKED_VRRP, namespaces.enter, has_stderr=starter is None)
    return starter
