"""Convert the settings and states of BFD sessions to and from JSON values. Pure.

During an upgrade in place, they go from the process of the old program to that of the new one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from keepalive_py.checkers.bfd import bfd_verdict
from keepalive_py.config.blocks.bfd_instance import Authentication, BfdInstance, BfdKey
from keepalive_py.config.secret import Secret
from keepalive_py.health.verdict import Failed, Passed, Verdict
from keepalive_py.net import parse_address

PLAIN_FIELDS: Final = (
    "name", "min_rx", "min_tx", "idle_tx", "multiplier", "passive", "max_hops", "multihop", "weight",
    "reverse",
)  # fmt: skip


def export_instance(instance: BfdInstance) -> dict[str, Any]:
    """Return an instance as JSON values. They include the passwords, so never write them to a file."""
    return {
        **{name: getattr(instance, name) for name in PLAIN_FIELDS},
        "ttl": instance.sent_ttl,
        "has_ttl": instance.ttl is not None,
        "neighbor": str(instance.neighbor),
        "source": None if instance.source is None else str(instance.source),
        "authentication": instance.authentication,
        "keys": [(key.id, key.secret.text, key.file) for key in instance.keys if key.secret is not None],
    }


def parse_instance(saved: Mapping[str, Any]) -> BfdInstance:
    return BfdInstance(
        **{name: saved[name] for name in PLAIN_FIELDS},
        ttl=saved["ttl"] if saved["has_ttl"] else None,
        neighbor=parse_address(saved["neighbor"]),
        source=parse_address(saved["source"]) if saved["source"] else None,
        authentication=Authentication(saved["authentication"]) if saved["authentication"] else None,
        keys=tuple(BfdKey(number, Secret(text), file) for number, text, file in saved["keys"]),
    )


def export_verdict(verdict: Verdict | None) -> tuple[bool, str] | None:
    """Return whether the session is up, with the detail; None if its state is unknown."""
    if not isinstance(verdict, Passed | Failed):
        return None
    return isinstance(verdict, Passed), verdict.detail


def parse_verdict(saved: tuple[bool, str] | None) -> Verdict | None:
    return None if saved is None else bfd_verdict(*saved)
