"""Notice that another member uses local addresses of this node.

The answers of real servers then reach either node, and a part of the new connections of both fails. Nothing
is withdrawn: both nodes see the same, and neither can know which of them has the wrong file.

Each member sends its *exclusive* local addresses (`Kind.EXCLUSIVE`). The nodes of a VRRP pair may share
theirs, because only the master uses them, so these are not sent.

Without `bgp_announcer` and `local_range`, the members may be a healthy pair whose addresses another program
moves. The problem is then only a warning.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final

from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.replication.messages import Settings, decode_addresses
from keepalive_py.system.conditions import Condition

REMEDY: Final = (
    "give one of the two nodes a local_address_group with addresses of its own, load the changed local "
    "routes into its routing daemon (keepalive-ctl render), and reload it; a drain is not enough"
)
REMEDY_FOR_PAIR: Final = (
    "if another program moves the virtual addresses between the two nodes, add `ha_suspend` to the services "
    "on both; otherwise give one node a local_address_group with addresses of its own"
)


class SharedAddresses:
    """Compares the exclusive local addresses of one member with ours, and reports those in common."""

    def __init__(self, member: str) -> None:
        self._member = member
        self._theirs: dict[int, set[bytes]] = {}  # by the size of an address
        self._condition = Condition()

    def receive(self, address_size: int, body: bytes) -> None:
        """Take the member's addresses of one family. Raises ValueError."""
        self._theirs[address_size] = decode_addresses(address_size, body)

    def compare(self, settings: Settings) -> None:
        ours = settings.local_addresses
        shared = [address for address in ours if address in self._theirs.get(len(address), ())]
        if not shared:
            self._condition.clear()
            return
        evidence = str(ip_address(shared[0])) + (f" and {len(shared) - 1} more" if shared[1:] else "")
        where = f"member {self._member}"
        if settings.may_be_pair:
            what = "has local addresses of this node, so clients fail if both nodes serve at once"
            problem = Problem("local_addresses_shared", what, where, evidence, REMEDY_FOR_PAIR)
        else:
            what = "uses local addresses of this node, so answers of real servers reach the wrong node"
            problem = Problem("local_addresses_shared", what, where, evidence, REMEDY, Severity.CRITICAL)
        self._condition.set([problem])

    def forget(self) -> None:
        self._condition.forget()
