"""The daemon's forks, which happen before it imports the code that reads a configuration.

After a fork, both processes share their memory until one of them writes to a page (copy-on-write). Python
writes to every object that it uses, so the VRRP process would be left with its own copy of modules that only
the main process needs. Forking early, with only the modules that both need, keeps it small.
"""

from __future__ import annotations

import gc

from keepalive_py.kernel import namespaces
from keepalive_py.system import background, forked, identity, late_imports, process, upgrade
from keepalive_py.system.options import Options

# This import also loads most of the modules that both processes need.
from keepalive_py.vrrp.supervisor import MODULE as VRRP_MODULE

__all__ = ["first_steps"]


def first_steps(options: Options) -> background.Starter | None:
    """Go into the background if the options ask for it, and fork the future VRRP process. Raises OSError.

    Return the handle of the starter: the original process, which waits to report the result of the start (see
    `system.background`). Return None in the foreground and after an upgrade in place.
    """
    late_imports.guard()
    process.fill_standard_descriptors()
    starter = None if options.foreground or upgrade.IS_SUCCESSOR else background.leave_starter()
    if options.run_vrrp and options.role != "realserver":
        # `dataclass(slots=True)` builds a second class, and the first is garbage. Free it before the fork.
        gc.collect()
        forked.prepare(VRRP_MODULE, identity.FORKED_VRRP, namespaces.enter, has_stderr=starter is None)
    return starter
