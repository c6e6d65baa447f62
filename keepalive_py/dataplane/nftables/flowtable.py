"""The rules that offload the services' connections to a flowtable, the kernel's fast path. Pure.

They have a table of their own, so a kernel without flowtables refuses only that table.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keepalive_py.dataplane.session_rules.service_sets import add_service_sets
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects
from keepalive_py.kernel_resources import Hooks
from keepalive_py.plan.table import ServiceKey

NAME: Final = "established"


def table(services: Iterable[ServiceKey]) -> Objects:
    """Return the table's sets and its chain. The caller adds the flowtable NAME with its interfaces."""
    built = Objects()
    rules = []
    for kind, set_name in add_service_sets(built, "services", services):
        is_of_kind = rule.only(kind.family, kind.protocol)
        is_to_service = rule.load(*kind.in_connection) + rule.is_in(set_name)
        rules.append(is_of_kind + is_to_service + rule.offload_to(NAME))
    built.chains["forward"] = Chain(tuple(sorted(rules)), Hooks.OFFLOAD)
    return built
