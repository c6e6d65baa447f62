"""Advice for the firewalls that a program generates, in the terms of that program. Pure.

A rule that `nft` or `iptables` adds to such a table is refused by the kernel, or lost at the program's next
reload. The advice has no command, because zones and the order of rules are the operator's choice.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from keepalive_py.diagnosis.firewall import INVALID, Hook, Packet, Ruleset
from keepalive_py.kernel.codecs.nft_rules import Table

FIREWALLD: Final = "firewalld"  # the name of its table
UFW_PREFIX: Final = "ufw"  # of its chains
UFW_CHAINS: Final = ("ufw-before-input", "ufw6-before-input")  # empty while ufw is disabled
PERMANENT: Final = "also with --permanent"
SEE_MANUAL: Final = "the manual's page on firewalls has the command for DR and TUN"


def advice_for_program(
    ruleset: Ruleset, table: Table, chains: Sequence[str], packet: Packet, *, meets_policy: bool
) -> str:
    """Return how to let a dropped packet pass, or "" if no program is known to generate the drop.

    The packet has passed `chains`, of which the first is the base chain.
    """
    bases = [base for base in ruleset.base_chains() if base.table == table]
    hook = next((base.hook for base in bases if base.name == chains[0]), None)
    port = ""
    if packet.protocol and packet.target_port:
        port = f"{packet.target_port}/{packet.protocol.name.lower()}"
    is_invalid_request = packet.state == INVALID and packet.source is None
    if table.name == FIREWALLD and is_invalid_request:
        return f"exempt the service from conntrack with a direct rule of firewall-cmd; {SEE_MANUAL}"
    if table.name == FIREWALLD:
        return _for_firewalld(hook, port)
    is_policy_of_ufw = meets_policy and any(ruleset.rules(table, chain) for chain in UFW_CHAINS)
    if is_policy_of_ufw or any(chain.startswith(UFW_PREFIX) for chain in chains):
        if is_invalid_request:
            return f"accept the invalid packets of the service in ufw's before.rules; {SEE_MANUAL}"
        return _for_ufw(hook, port)
    if any(base.is_owned for base in bases):
        return f"allow {port or 'these packets'} in the program that owns the table {table.name}"
    return ""


def _for_firewalld(hook: int | None, port: str) -> str:
    if hook == Hook.INPUT and port:
        return f"open {port} in the zone of the clients with firewall-cmd --add-port, {PERMANENT}"
    if hook == Hook.INPUT:
        return f"accept these packets in their zone with firewall-cmd, {PERMANENT}"
    if hook == Hook.FORWARD:
        return (
            "set StrictForwardPorts=no in firewalld.conf if it is on; otherwise accept these packets between"
            f" their zones in a policy of firewall-cmd, {PERMANENT}"
        )
    return f"find the policy or setting of firewalld that drops these packets, and change it, {PERMANENT}"


def _for_ufw(hook: int | None, port: str) -> str:
    if hook == Hook.FORWARD:
        subject = f"{port} to the real servers" if port else "these packets"
        return f"let {subject} pass with ufw route allow"
    if hook == Hook.OUTPUT:
        return f"let {port or 'these packets'} out with ufw allow out"
    return (
        f"open {port} with ufw allow"
        if port
        else "accept these packets with ufw allow, or in its before.rules"
    )
