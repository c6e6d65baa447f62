"""Lower or withdraw what a daemon that no longer runs has left announced.

After a crash, or a stop that keeps the table, the kernel still forwards, but nobody checks the servers. The
node would go on attracting clients, and send them to servers that have died meanwhile. So each end is
followed by `keepalive-ctl announcer withdraw --unless-restarted`, which waits for the next daemon (`grace`).
A daemon that stops starts that command itself, with any unit or none. After a crash, its unit does.

If no daemon comes, the routes become the last resort, because all nodes may have ended for the same cause:
the switches decide whether another node is better. They are withdrawn only if the daemon's last status says
so (`LeftRoutes`). The next daemon finds the addresses, and announces them fully when their checks pass.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator
from typing import Final

from keepalive_py.announcer.grace import RESTART_TIME
from keepalive_py.announcer.status_file import STATUS_FILE, LeftRoutes, parse_left_routes
from keepalive_py.config.blocks.bgp_announcer import HOLD_INTERFACE, STATE_DIRECTORY
from keepalive_py.config.blocks.session_replication import LOCAL_INTERFACE
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Outcome
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.net import Address
from keepalive_py.system import log, stored_files, subprocesses
from keepalive_py.system.state_directory import StateDirectory

__all__ = ["LeftAddresses", "start_withdrawal"]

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


class LeftAddresses:
    """The addresses of a daemon that has ended. All methods block, and raise KeepaliveError or OSError.

    `routes` and `ownership` are read from the state directory, unless the caller has newer ones.
    """

    def __init__(
        self,
        state_directory: str,
        open_kernel: OpenKernel = Rtnetlink,
        routes: LeftRoutes | None = None,
        ownership: Ownership | None = None,
    ) -> None:
        self._directory = state_directory
        self._open_kernel = open_kernel
        self._routes = routes
        self._ownership = ownership

    def routes(self) -> LeftRoutes:
        """Return what the last status says. Without one, the routes have to be withdrawn."""
        saved = self._routes or stored_files.load(
            self._directory, STATUS_FILE, parse_left_routes, read_only=True
        )
        return saved or LeftRoutes()

    def exist(self) -> bool:
        """Return whether this network namespace has any of them, or the local routes."""
        routes = self.routes()
        with self._placement(routes) as placement:
            local = placement.kernel.links().get(LOCAL_INTERFACE) if routes.interface else None
            return bool(placement.found()) or (local is not None and local.up)

    def give_way(self) -> Outcome:
        """Lower the routes if that is possible and wanted, and otherwise withdraw them."""
        return self.lower() if self.routes().drain_interface else self.withdraw()[0]

    def lower(self, still_served: Collection[Address] = ()) -> Outcome:
        """Move the announced addresses to the drain interface, if there is one. The local routes stay, as in
        a drain, and so do the host's own addresses that are `still_served`."""
        routes = self.routes()
        with self._placement(routes) as placement:
            spared = {address for address, _ in placement.adoptable if address in still_served}
            moves = {routes.interface: routes.drain_interface} if routes.drain_interface else {}
            wanted = {
                address: name if address in spared else moves.get(name, name)
                for address, name in placement.found().items()
                if name is not None
            }
            return placement.place(wanted)

    def withdraw(self, still_served: Collection[Address] = ()) -> tuple[Outcome, bool]:
        """Remove the addresses, and withdraw the local routes. The host gets back those of its own addresses
        that are `still_served`.

        Returns what became of the addresses, and whether there were local routes.
        """
        with self._placement(self.routes()) as placement:
            if any(address in still_served for address, _ in placement.adoptable):
                placement.give_back(still_served)
                placement.adoptable = placement.ownership.adopted
            return placement.place({}), placement.kernel.set_down(LOCAL_INTERFACE)

    def forget(self) -> None:
        """Delete the last status: what is on its interfaces later is another daemon's."""
        StateDirectory(self._directory).remove(STATUS_FILE.name)

    @contextlib.contextmanager
    def _placement(self, routes: LeftRoutes) -> Iterator[AddressPlacement[str]]:
        ownership = self._ownership
        if ownership is None:
            ownership = Ownership(self._directory)
            ownership.load()
        names = [routes.interface, routes.drain_interface, HOLD_INTERFACE] if routes.interface else []
        names += [*ownership.interfaces(), *(name for _, name in ownership.adopted)]
        with contextlib.closing(self._open_kernel()) as kernel:
            # Each interface is a position of its own, so that an address can stay where it is.
            placement = AddressPlacement(
                kernel,
                ownership,
                {name: name for name in names if name},
                gap=routes.delete_before_add,
                tells_neighbours=False,
            )
            placement.adoptable = ownership.adopted
            placement.find_unrecorded_moves()
            yield placement
