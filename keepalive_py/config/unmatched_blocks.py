"""Find the `virtual_server` blocks of the side file that have lost the service which they extend. Pure.

A block that matches no virtual server of the main file is read as a service of its own. That is right for a
whole service, and harmless for the remains of a removed one. But after a changed port or a typo in the
block's first line, the service runs without its extensions, such as its allow list. Only a comparison with
the running configuration tells these cases apart.
"""

from __future__ import annotations

from collections.abc import Hashable

from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.side_file import UnmatchedBlock

__all__ = ["lost_extensions"]


def lost_extensions(old: Config, new: Config) -> list[UnmatchedBlock]:
    """Return the blocks that newly match no service.

    Left out are whole services, and the blocks of a removed service if no service was added.
    """
    known = {(block.head, block.protocol) for block in old.unmatched_blocks}
    blocks = [block for block in new.unmatched_blocks if (block.head, block.protocol) not in known]
    if not blocks:
        return []
    has_lost_match = bool(old.extended_services - new.extended_services)
    services = {vs.where for vs in new.virtual_servers}

    def is_whole_service(block: UnmatchedBlock) -> bool:
        if block.where not in services:  # it was left out
            return False
        # An extension can have a protocol and real servers too, so these suffice only if none has gone.
        could_be_new = block.has_servers and block.protocol is not None and not has_lost_match
        return block.has_main_keywords or could_be_new

    extensions = [block for block in blocks if not is_whole_service(block)]
    if _has_added_service(old, new, extensions):
        return extensions
    old_heads = {vs.head for vs in (*old.virtual_servers, *old.empty_services)}
    # If the main file still has the head, the block's protocol is wrong, unless that service has gone.
    removed = _transports(old, []) - _transports(new, extensions)
    staying = {vs.head for vs in _without(new, extensions)}
    gone = old_heads - staying
    return [
        block
        for block in extensions
        if block.head not in gone and (block.head, block.protocol) not in removed
    ]


def _without(config: Config, blocks: list[UnmatchedBlock]) -> list[VirtualServer]:
    """Return the virtual servers that do not come from these blocks."""
    positions = {block.where for block in blocks}
    return [vs for vs in config.virtual_servers if vs.where not in positions]


def _transports(config: Config, ignored: list[UnmatchedBlock]) -> set[Hashable]:
    return {(vs.head, vs.protocol) for vs in _without(config, ignored)}


def _has_added_service(old: Config, new: Config, extensions: list[UnmatchedBlock]) -> bool:
    """Return whether `new` has a further service or line of a group, even one that has no servers yet."""
    old_empty = {vs.head for vs in old.empty_services}
    before = {(vs.head, vs.protocol, line) for vs in old.virtual_servers for line in _lines(vs, old)}
    for vs in _without(new, extensions):
        is_known = all((vs.head, vs.protocol, line) in before for line in _lines(vs, new))
        if not is_known and vs.head not in old_empty:
            return True
    known_heads = old_empty | {vs.head for vs in old.virtual_servers} | {block.head for block in extensions}
    return any(vs.head not in known_heads for vs in new.empty_services)


def _lines(vs: VirtualServer, config: Config) -> tuple[Hashable, ...]:
    return (None,) if vs.group is None else config.groups[vs.group].members
