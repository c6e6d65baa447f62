"""The fast path, in a table of its own: a kernel without flowtables refuses only that. Pure."""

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
    """Return the table without its flowtable NAME."""
    built = Objects()
    rules = (
        rule.only(kind.family, kind.protocol)
        + rule.load(*kind.in_connection)
        + rule.is_in(name)
        + rule.offload_to(NAME)
        for kind, name in add_service_sets(built, "services", services)
    )
    built.chains["forward"] = Chain(tuple(sorted(rules)), Hooks.OFFLOAD)
    return built
