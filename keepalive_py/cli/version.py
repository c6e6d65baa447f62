"""The name and version that both the command line and the log show.

If the program was started under the name `keepalived`, it imitates keepalived's version, for tools that read
it. `identity.command_line()` is empty unless that is the case.
"""

from __future__ import annotations

import os
import sys

from keepalive_py import __version__
from keepalive_py.system import identity
from keepalive_py.system.identity import COMPATIBLE

__all__ = ["NAME", "running_on", "title", "version_text"]

NAME = f"Keepalive_py v{__version__}"
# The build options that --version lists under the name `keepalived`.
FEATURES = "NFTABLES LVS REGEX VRRP VRRP_AUTH VRRP_VMAC JSON BFD INIT=systemd SYSTEMD_NOTIFY"


def title() -> str:
    return f"{COMPATIBLE}, {NAME}" if identity.command_line() else NAME


def version_text() -> str:
    """Return the text of --version. Under keepalived's name, the first line has only keepalived's version,
    because programs search that line for the last version in it.
    """
    if not identity.command_line():
        return f"{NAME}\n{running_on()}"
    options = "configure options: --enable-json --enable-bfd --enable-regex"
    return "\n\n".join(
        (COMPATIBLE, f"This is {NAME}\n{running_on()}", options, f"Config options:  {FEATURES}")
    )


def running_on() -> str:
    """Return kernel and Python version."""
    system = os.uname()
    return f"Running on {system.sysname} {system.release} with Python {sys.version.split()[0]}"
