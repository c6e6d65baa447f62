"""Tell whether the running configuration would fight the nodes that run some damaged files. Pure.

It would if the files validly remove a virtual address, or change what the routers of a VRRP instance must
agree on. A line that is absent through an error, or lies beyond the cut of a file, is not validly removed.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import chain
from typing import Any, Final

from keepalive_py.config.blocks.virtual_server_group import GroupMember
from keepalive_py.config.damage import FileEdit, is_guarded, looks_like_include
from keepalive_py.config.language.diagnostics import Diagnostic, Grade
from keepalive_py.config.model import Config
from keepalive_py.config.outline import Form, Key, Line, Outline
from keepalive_py.config.vrrp_consistency import version_of
from keepalive_py.net import Address

__all__ = ["would_fight"]

AGREED: Final = {"virtual_router_id", "version", "auth_type", "auth_pass", "key", "unicast_peer"}
CUT_CODES: Final = ("missing-brace", "unfinished-block")


def would_fight(edit: FileEdit, damage: Collection[Diagnostic], unread: Collection[Diagnostic]) -> bool:
    """Return false in any case for damage of an access list, a name or the local addresses.

    `unread` is the damage which shows that a file is unreadable, or is cut between two blocks.
    """
    if edit.loses_list or any(is_guarded(edit, loss) for loss in damage):
        return False
    errors = _Errors(edit, damage, unread)
    (old_routed, old_served), (routed, served) = _addresses(edit.old), _addresses(edit.new)
    lost = _attracted(edit.running) - served.keys()
    removed = {address: lines for address, lines in old_served.items() if address in lost} | old_routed
    if any(not errors.explain(lines) for address, lines in removed.items() if address not in routed):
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
        else was[fact].name != "virtual_router_id" and not errors.explain([was[fact]])  # it cannot be removed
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
    """The new errors of the files, as possible causes of the absence of old lines."""

    def __init__(
        self, edit: FileEdit, damage: Collection[Diagnostic], unread: Collection[Diagnostic]
    ) -> None:
        self._edit = edit
        known = {(line.key, line.text) for line in edit.old if not line.is_valid}
        self._faulty = [line for line in edit.new if not line.is_valid and (line.key, line.text) not in known]
        # Each stands for one old line of its block.
        self._spare = Counter(edit.former[line.key[:-1]] for line in self._faulty if self._is_spare(line))
        self._misread: set[Line] = set()  # the old lines for which one stands
        joined = [line for loss in damage for line in edit.lines_of(loss) if line.form is not Form.BLOCK]
        self._text = "".join(f" {word} " for line in (*self._faulty, *joined) for word in line.words)
        self._present = {edit.former[line.key]: line for line in edit.new}
        self._last = {line.span.file: line for line in edit.new}
        self._lacks_files = bool(unread) or any(map(looks_like_include, self._faulty))
        self._cut: set[str] = set()
        self._garbled: set[str] = set()
        for loss in damage:
            at = loss.rendered_at or loss.subject
            if at and (loss.code in CUT_CODES or loss in unread):
                self._cut.add(at.file)
            elif loss.code.endswith("-brace") or loss.code == "duplicate-vrid":
                continue
            elif at and loss.grade is Grade.DAMAGE and loss.code != "template":
                self._garbled.add(at.file)
            elif not edit.lines_of(loss):  # as in a definition, or in a template's values
                self._garbled.update(line.span.file for line in edit.old)

    def is_sound(self, line: Line, instance: Line) -> bool:
        """Tell whether a new line is valid, or only lies in an unread instance, and is no stump."""
        is_last = line.span.file in self._cut and self._last[line.span.file] is line
        is_misplaced = line.parent is instance and instance.keyword is None
        is_valid = line.is_valid or (is_misplaced and line.name in AGREED)
        return is_valid and not (is_last and line.parent is not None and not line.parent.is_closed)

    def explain(self, lines: list[Line]) -> bool:
        """Tell whether an error may have made one of these old lines vanish."""
        if any(old in self._misread or self._is_unread(old) or self._is_still_written(old) for old in lines):
            return True
        for old in lines:
            if self._spare[old.key[:-1]]:
                self._spare[old.key[:-1]] -= 1
                self._misread.add(old)
                return True
        return False

    def _is_spare(self, line: Line) -> bool:
        """A stray word is no address, and an entry that still has an old address stands for no other."""
        if line.form is not Form.ENTRY:
            return True
        lost = (old.words[0].partition("/")[0] for old in self._edit.gone_beside(line))
        return not line.text.isalpha() and not any(address in line.text for address in lost)

    def _is_still_written(self, old: Line) -> bool:
        value = old.words[0 if old.form is Form.ENTRY else 1 if old.form is Form.BLOCK else -1]
        value = f" {value} " if old.form is Form.SETTING else value.partition("/")[0]  # it may be glued
        unexpanded = (line.key[:-1] for line in self._faulty if line.words[0].startswith(("$", "~")))
        places = (self._edit.former[place] for place in unexpanded)
        return value in self._text or any(old.key[: len(each)] == each for each in places)

    def _is_unread(self, old: Line) -> bool:
        files = set(old.files())
        if files & self._garbled or (self._lacks_files and old.span.file not in self._last):
            return True
        if not files & self._cut:
            return False
        # A cut takes only the end of a file, and leaves open the blocks around it.
        around = (self._present.get(old.key[:depth]) for depth in range(len(old.key) - 1, 0, -1))
        if (block := next(filter(None, around), None)) is not None and block.is_closed:
            return False
        later = (
            line
            for line in self._edit.old
            if line.span.file == old.span.file and line.span.line > old.span.line
        )
        swallowed = {line.words for line in self._faulty if line.form is Form.BLOCK}  # for lack of a `}`
        return not any(
            line.key in self._edit.new or (not line.parent and line.words in swallowed) for line in later
        )
