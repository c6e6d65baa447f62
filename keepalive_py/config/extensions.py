"""Top-level blocks that keepalived does not have. Pure.

To add a block, declare a dataclass with `keyword()` fields (see `schema/declarations.py`), and register a
function that returns its `Block` in `EXTRA_BLOCKS`. The function imports the block's module, so that the
module is loaded only when it is needed. The first line of the class's docstring describes the block in the
reference.

These blocks may be in the main file or in the side file (`keepalive_py.conf`). `Config.extensions` has a
tuple of the parsed blocks for each keyword. If a `Block` has a `head`, such as the NAME of `webhook NAME`,
the class's `on_finish` finds that value in `draft.head`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keepalive_py.config.schema.value_types import Block, Word

__all__ = ["EXTRA_BLOCKS"]


def _dpvs() -> Block:
    from keepalive_py.config.blocks.dpvs import DpvsAgent

    return Block(DpvsAgent)


def _flowtable() -> Block:
    from keepalive_py.config.blocks.flowtable import Flowtable

    return Block(Flowtable)


def _bgp_announcer() -> Block:
    from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer

    return Block(BgpAnnouncer)


def _control() -> Block:
    from keepalive_py.config.blocks.control import ControlApi

    return Block(ControlApi)


def _webhook() -> Block:
    from keepalive_py.config.blocks.control import Webhook

    return Block(Webhook, head=Word())


def _toa() -> Block:
    from keepalive_py.config.blocks.toa import Toa

    return Block(Toa)


def _reconcile() -> Block:
    from keepalive_py.config.blocks.reconcile import Reconcile

    return Block(Reconcile)


def _session_replication() -> Block:
    from keepalive_py.config.blocks.session_replication import SessionReplication

    return Block(SessionReplication)


def _cluster() -> Block:
    from keepalive_py.config.blocks.cluster import Cluster

    return Block(Cluster)


EXTRA_BLOCKS: Final[dict[str, Callable[[], Block]]] = {
    "dpvs": _dpvs,
    "flowtable": _flowtable,
    "bgp_announcer": _bgp_announcer,
    "control": _control,
    "webhook": _webhook,
    "toa": _toa,
    "reconcile": _reconcile,
    "session_replication": _session_replication,
    "cluster": _cluster,
}
