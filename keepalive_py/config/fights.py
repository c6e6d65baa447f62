"""Tell whether the running configuration would fight the nodes that run damaged or held files. Pure.

It would if the files validly remove a virtual address, or change what the routers of a VRRP instance must
agree on. A valid new line always counts. An absent line counts only if no new error is in its place.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from itertools import chain
from typing import Any, Final

from keepalive_py.config.blocks.virtual_server_group import GroupMember
from keepalive_py.config.blocks.vrrp.authentication import Authentication
from keepalive_py.config.damage import FileEdit, is_guarded
from keepalive_py.config.differences import digest
from keepalive_py.config.language.diagnostics import Diagnostic, Grade
from keepalive_py.config.model import Config
from keepalive_py.config.outline import Form, Key, Line, Outline
from keepalive_py.config.vrrp_consistency import group_of, version_of
from keepalive_py.net import Address

__all__ = ["fights", "would_fight"]

AGREED: Final = {
    "virtual_router_id",
    "version",
    "auth_type",
    "auth_pass",
    "key",
    "unicast_peer",
    "advert_int",
    "mcast_dst_ip",
}
# The keywords of `global_defs` that are the default of one of those.
DEFAULTS: Final = {
    "vrrp_version": "version",
    "vrrp_mcast_group4": "mcast_dst_ip",
    "vrrp_mcast_group6": "mcast_dst_ip",
}


def would_fight(edit: FileEdit, damage: Collection[Diagnostic], losses: Collection[Diagnostic]) -> bool:
    """Return false in any case for damage of an access list, a name or the local addresses.

    `losses` are all new losses of the files, also those that are no damage.
    """
    if edit.loses_list or any(is_guarded(edit, loss) for loss in damage):
        return False
    return any(fights(edit, damage, losses))


def fights(edit: FileEdit, damage: Collection[Diagnostic], losses: Collection[Diagnostic]) -> Iterator[str]:
    """Yield a digest of each difference that the nodes would fight over. Other files with the very same
    difference give the same digest."""
    errors = _Errors(edit, [loss for loss in losses if loss.exit_class or loss in damage])
    (old_routed, old_served), (routed, served) = _addresses(edit.old), _addresses(edit.new)
    lost = _attracted(edit.running) - served.keys()
    removed = {address: lines for address, lines in old_served.items() if address in lost} | old_routed
    # A template's variable vanishes from all its lines, although only one of them may become an error.
    unsure = {word.partition("/")[0] for old in edit.gone if not errors.is_removed(old) for word in old.words}
    for address, lines in removed.items():
        if address not in routed and str(address) not in unsure and all(map(errors.is_removed, lines)):
            yield digest([str(address), "alone" if errors.has_block(lines[0]) else "with its block"])
    rivals = {rival for loss in damage for rival in loss.rivals}
    for title, block in edit.old.blocks(()).items():
        if block.name == "vrrp_instance":
            taken = (routed.get(line.value.address, ()) for line in _routed_lines(block))
            titles = {title, *(line.key[0] for lines in taken for line in lines)}
            misspelt = (each for each in edit.new if each.keyword is None and each.words[1:] == (block.text,))
            heirs = [*(heir for each in titles for heir in edit.new.by_key.get((each,), ())), *misspelt]
            changed = [_disagreements(edit, block, heir, errors, heir.key[0] in rivals) for heir in heirs]
            own = [each for heir, each in zip(heirs, changed, strict=True) if heir.key == block.key]
            if not (len(own) > 1 and not all(own)):  # a copy with its name is the mistake
                yield from chain(*changed)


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


def _disagreements(
    edit: FileEdit, old: Line, new: Line, errors: _Errors, has_taken_number: bool
) -> list[str]:
    before, after = _agreement(edit.running, old.text), _agreement(edit.files, new.text)
    if not before or before == after:
        return []
    was, now = _agreed_lines(edit.old, old), _agreed_lines(edit.new, new)
    former_words = {line.words for line in old.walk()}
    names: set[str] = set()
    for fact in was.keys() ^ now.keys():
        if fact in now:
            is_valid = errors.is_sound(now[fact], new)
            is_valid |= _is_in_misspelt_block(now[fact]) and now[fact].words not in former_words
        else:
            is_valid = was[fact].name != "virtual_router_id" and errors.is_removed(was[fact])  # it must stay
        if is_valid:
            names.update(fact[0][:1], fact[0][-1:])
    names &= AGREED - {"virtual_router_id"} if has_taken_number else AGREED
    changed = (name for name in names if before[name] != after.get(name))
    return [digest([old.text, name, repr(after.get(name))]) for name in changed]


def _is_in_misspelt_block(line: Line) -> bool:
    """Tell whether a password or a peer is unread only because a block around it is misspelt."""
    block = line.parent
    if block is None or block.parent is None or not block.parent.is_closed:
        return False
    is_unread = block.keyword is None or block.parent.keyword is None
    return is_unread and (line.name in AGREED or block.name in AGREED)


def _agreement(config: Config, name: str) -> dict[str, object]:
    """Return the value in effect for each keyword of AGREED."""
    if (instance := config.vrrp_instances.get(name)) is None:
        return {}
    version = version_of(instance, config.global_defs)
    authentication = instance.authentication or Authentication()
    keys = instance.hmac.keys if instance.hmac else ()
    return {
        "virtual_router_id": instance.virtual_router_id,
        "version": version,
        "auth_type": authentication.type,
        "auth_pass": authentication.password and authentication.password.text,
        "key": [(key.id, key.file, key.secret and key.secret.text) for key in keys],
        "unicast_peer": sorted({str(peer.address) for peer in instance.unicast_peers}),
        # Version 2 drops an advert with another interval (RFC 3768 section 7.1). Version 3 adopts it.
        "advert_int": int(instance.advert_interval) if version == 2 else None,
        "mcast_dst_ip": None if instance.unicast_peers else group_of(instance, config.global_defs),
    }


def _agreed_lines(outline: Outline, instance: Line) -> dict[tuple[Key, str], Line]:
    lines = {
        (line.key[len(instance.key) :], line.text): line
        for line in instance.walk()
        if line.form is not Form.BLOCK
    }
    defaults = (line for name in DEFAULTS for line in outline.by_key.get(("global_defs", name), ()))
    return lines | {(("global_defs", DEFAULTS[line.name]), line.text): line for line in defaults}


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

    def has_block(self, old: Line) -> bool:
        """Tell whether the instance, service or group of an old line is still there."""
        return old.key[:1] in self._present

    def is_removed(self, old: Line) -> bool:
        """Tell whether an absent line counts: the innermost block around its place has no error."""
        place = old.key[:-1]
        while place not in self._present:
            place = place[:-1]
        return self._blocks.isdisjoint(((), place))
