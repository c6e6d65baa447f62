"""Tell whether the running configuration would fight the nodes that run some damaged files. Pure.

It would if the files validly remove a virtual address, or change what the routers of a VRRP instance must
agree on. A valid new line always counts. An absent line counts only if no new error is in its place.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from itertools import chain
from typing import Any, Final

from keepalive_py.config.blocks.virtual_server_group import GroupMember
from keepalive_py.config.damage import FileEdit, is_guarded
from keepalive_py.config.language.diagnostics import Diagnostic, Grade
from keepalive_py.config.model import Config
from keepalive_py.config.outline import Form, Key, Line, Outline
from keepalive_py.config.vrrp_consistency import version_of
from keepalive_py.net import Address

__all__ = ["would_fight"]

AGREED: Final = {"virtual_router_id", "version", "auth_type", "auth_pass", "key", "unicast_peer"}


def would_fight(edit: FileEdit, damage: Collection[Diagnostic], losses: Collection[Diagnostic]) -> bool:
    """Return false in any case for damage of an access list, a name or the local addresses.

    `losses` are all new losses of the files, also those that are no damage.
    """
    if edit.loses_list or any(is_guarded(edit, loss) for loss in damage):
        return False
    errors = _Errors(edit, [loss for loss in losses if loss.exit_class or loss in damage])
    (old_routed, old_served), (routed, served) = _addresses(edit.old), _addresses(edit.new)
    lost = _attracted(edit.running) - served.keys()
    removed = {address: lines for address, lines in old_served.items() if address in lost} | old_routed
    if any(all(map(errors.is_removed, lines)) for address, lines in removed.items() if address not in routed):
        return True
    rivals = {rival for loss in damage for rival in loss.rivals}
    for title, block in edit.old.blocks(()).items():
        if block.name == "vrrp_instance":
            taken = (routed.get(line.value.address, ()) for line in _routed_lines(block))
            titles = {title, *(line.key[0] for lines in taken for line in lines)}
            misspelt = (each for each in edit.new if each.keyword is None and each.words[1:] == (block.text,))
            heirs = [*(heir for each in titles for heir in edit.new.by_key.get((each,), ())), *misspelt]
            changed = [_has_changed(edit, block, heir, errors, heir.key[0] in rivals) for heir in heirs]
            own = [
                is_changed for heir, is_changed in zip(heirs, changed, strict=True) if heir.key == block.key
            ]
            if any(changed) and not (len(own) > 1 and not all(own)):  # a copy with its name is the mistake
                return True
    return False


def _routed_lines(instance: Line) -> Iterator[Line]:
    lists = (each for each in instance.children if each.name.startswith("virtual_ipaddress"))
    return (line for each in lists for line in each.children if line.is_valid)


def _addresses(outline: Outline) -> tuple[dict[Address, list[Line]], dict[Address, list[Line]]]:
    """Return the addresses of the VRRP instances, and those of the services, each with its lines."""
    routed: dict[Address, list[Line]] = {}
    served: dict[Address, list[Line]] = {}
    for block in outline.top:
        for line in _routed_lines(block) if block.name == "vrrp_instance" else ():
            routed.setdefault(line.value.address, []).append(line)
        if block.name == "virtual_server" and block.is_valid and block.value.endpoint is not None:
            served.setdefault(block.value.endpoint.address, []).append(block)
        for line in block.children:
            if isinstance(line.value, GroupMember) and line.value.addresses is not None:
                for address in line.value.addresses.addresses():
                    served.setdefault(address, []).append(line)
    return routed, served


def _attracted(config: Config) -> set[Address]:
    """Return the addresses that the node announces or adds for its services. A service alone attracts no
    client. `quorum_up` is taken to add the addresses that its command names."""
    announcers: tuple[Any, ...] = config.extensions.get("bgp_announcer", ())
    prefixes = [prefix for block in announcers for prefix in block.prefixes]
    found = {vip.address for block in announcers for vip in block.vips}
    for vs in config.virtual_servers:
        words = re.findall(r"[\w.:]+", vs.quorum_up.command.lower()) if vs.quorum_up else []
        ranges = (member.addresses for member in config.members_of(vs) if member.addresses is not None)
        for address in (
            [vs.endpoint.address] if vs.endpoint else chain(*(each.addresses() for each in ranges))
        ):
            if vs.vip_device or str(address) in words or any(address in prefix for prefix in prefixes):
                found.add(address)
    return found


def _has_changed(edit: FileEdit, old: Line, new: Line, errors: _Errors, has_taken_number: bool) -> bool:
    before = _agreement(edit.running, old.text)
    if before is None or before == _agreement(edit.files, new.text):
        return False
    was, now = _agreed_lines(edit.old, old), _agreed_lines(edit.new, new)
    names = AGREED - {"virtual_router_id"} if has_taken_number else AGREED
    changes = (
        fact for fact in was.keys() ^ now.keys() if fact[0] and (fact[0][-1] in names or fact[0][0] in names)
    )
    return any(
        errors.is_sound(now[fact], new)
        if fact in now
        else was[fact].name != "virtual_router_id" and errors.is_removed(was[fact])  # it cannot be removed
        for fact in changes
    )


def _agreement(config: Config, name: str) -> object:
    if (instance := config.vrrp_instances.get(name)) is None:
        return None
    secrets = instance.authentication, instance.hmac and instance.hmac.keys
    peers = {peer.address for peer in instance.unicast_peers}
    return instance.virtual_router_id, version_of(instance, config.global_defs), secrets, peers


def _agreed_lines(outline: Outline, instance: Line) -> dict[tuple[Key, str], Line]:
    lines = {
        (line.key[len(instance.key) :], line.text): line
        for line in instance.walk()
        if line.form is not Form.BLOCK
    }
    default = outline.by_key.get(("global_defs", "vrrp_version"), ())
    return lines | {(("global_defs", "version"), line.text): line for line in default}


class _Errors:
    """The places of the new errors. Nothing tells which old line an error stands for."""

    def __init__(self, edit: FileEdit, errors: Collection[Diagnostic]) -> None:
        self._present = set(edit.former.values())
        self._last = {line.span.file: line for line in edit.new}
        self._lines: set[Line] = set()
        self._blocks: set[Key] = set()  # by their former keys; the empty key stands for all of the files
        for error in errors:
            lines = edit.lines_of(error)
            if not lines or error.grade is Grade.DAMAGE:  # as in a definition, an `include` or a brace
                self._blocks.add(())
                continue
            self._lines.update(lines)
            for line in lines:
                if line.form is not Form.BLOCK:
                    self._blocks.add(edit.former[line.key[:-1]])
                else:  # a valid first line gets the errors of the whole block, such as a missing setting
                    self._blocks.add(edit.former[line.key] if line.is_valid else ())

    def is_sound(self, line: Line, instance: Line) -> bool:
        """Tell whether a new line is valid, or only lies in an unread instance, and is no stump."""
        is_misplaced = line.parent is instance and instance.keyword is None
        is_valid = (line.is_valid and line not in self._lines) or (is_misplaced and line.name in AGREED)
        is_last = self._last[line.span.file] is line
        return is_valid and not (is_last and line.parent is not None and not line.parent.is_closed)

    def is_removed(self, old: Line) -> bool:
        """Tell whether an absent line counts: the innermost block around its place has no error."""
        place = old.key[:-1]
        while place not in self._present:
            place = place[:-1]
        return self._blocks.isdisjoint(((), place))
