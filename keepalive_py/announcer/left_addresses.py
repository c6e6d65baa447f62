"""Lower or withdraw what a daemon that no longer runs has left announced.

After a stop that keeps the table, the kernel still forwards, but nobody checks the servers. The node would
attract clients for as long as it is stopped, and send them to servers that have died meanwhile. So the
daemon records a `Stop` in its last status, and starts `keepalive-ctl announcer withdraw --unless-restarted`,
which outlives it. That command waits for RESTART_TIME, so that a restart moves no client.

It then makes the routes the last resort, because all nodes may have been stopped: the switches decide whether
another node is better. It withdraws the routes only if the routing daemon cannot lower them. The next daemon
finds the addresses, and announces them fully when their checks pass.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Final

from keepalive_py.announcer.status_file import Stop
from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY
from keepalive_py.config.blocks.session_replication import LOCAL_INTERFACE
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Outcome, Position
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.system import log, subprocesses

__all__ = ["RESTART_TIME", "has_left_addresses", "lower_left", "start_withdrawal", "withdraw_left"]

RESTART_TIME: Final = 10.0  # s
UNIT: Final = "keepalive-py-withdraw.service"
SYSTEMCTL_TIMEOUT: Final = 5.0  # s

OpenKernel = Callable[[], Rtnetlink]


def start_withdrawal(state_directory: str, *, under_systemd: bool) -> None:
    """Start the command that waits for the next daemon. Blocks.

    systemd ends all processes of a stopped unit, so there the command runs in a unit of its own.
    """
    try:
        if under_systemd:
            _restart_unit(state_directory)
        else:
            words = ["announcer", "withdraw", "--unless-restarted", f"--state-directory={state_directory}"]
            environment = {**subprocesses.tool_environment(), "PYTHONPATH": subprocesses.PACKAGE_PARENT}
            subprocesses.start([sys.executable, "-P", "-m", "keepalive_py.cli.ctl", *words], environment)
    except (KeepaliveError, OSError, subprocess.TimeoutExpired) as error:
        log.event(f"The VIPs stay announced until `keepalive-ctl announcer withdraw` runs: {error}")
    else:
        log.info(f"Unless a daemon starts within {RESTART_TIME:.0f} s, the VIPs are lowered or withdrawn")


def _restart_unit(state_directory: str) -> None:
    """Start the unit anew, because it may still be waiting after the previous stop."""
    # Both units read /etc/default/keepalive-py. In another directory, the command would not find the stop.
    if state_directory != STATE_DIRECTORY and state_directory not in os.environ.get("WITHDRAW_ARGS", ""):
        raise KeepaliveError(f"{UNIT} needs WITHDRAW_ARGS=--state-directory={state_directory}")
    command = ["systemctl", "--no-ask-password", "--no-block", "restart", UNIT]
    result = subprocesses.run_blocking(command, SYSTEMCTL_TIMEOUT)
    if result.returncode:
        raise KeepaliveError(result.stderr.strip())


def has_left_addresses(state_directory: str) -> bool:
    """Return whether this network namespace has addresses of the announcer.

    Blocks. Raises KeepaliveError, OSError.
    """
    ownership = Ownership(state_directory)
    ownership.load()
    with contextlib.closing(Rtnetlink()) as kernel:
        placement = AddressPlacement[Position](kernel, ownership, {})
        placement.adoptable = ownership.adopted
        return bool(placement.found())


def lower_left(state_directory: str, stop: Stop, open_kernel: OpenKernel = Rtnetlink) -> Outcome:
    """Move the announced addresses to the drain interface. The local routes stay, as in a drain.

    Blocks. Raises KeepaliveError, OSError.
    """
    ownership = Ownership(state_directory)
    ownership.load()
    # Each interface is a position of its own, so that the addresses on the others stay where they are.
    names = (stop.interface, stop.drain_interface, *ownership.interfaces())
    with contextlib.closing(open_kernel()) as kernel:
        placement = AddressPlacement(
            kernel,
            ownership,
            {name: name for name in names},
            gap=stop.delete_before_add,
            tells_neighbours=False,
        )
        placement.adoptable = ownership.adopted
        wanted = {
            address: stop.drain_interface if name == stop.interface else name
            for address, name in placement.found().items()
            if name is not None
        }
        return placement.place(wanted)


def withdraw_left(state_directory: str, open_kernel: OpenKernel = Rtnetlink) -> tuple[Outcome, bool]:
    """Remove the addresses that the announcer has recorded as its own, and withdraw the local routes.

    Returns what became of the addresses, and whether there were local routes. Blocks. Raises KeepaliveError,
    OSError.
    """
    ownership = Ownership(state_directory)
    ownership.load()
    with contextlib.closing(open_kernel()) as kernel:
        # Placing the empty set removes every owned address, including those that were adopted from the host.
        placement = AddressPlacement[Position](kernel, ownership, {})
        placement.adoptable = ownership.adopted
        outcome = placement.place({})
        return outcome, kernel.set_down(LOCAL_INTERFACE)
