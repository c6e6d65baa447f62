"""A configuration for each seed, from the declarations of the keywords.

It has the sloppiness of real files: tails, any order, repeated, obsolete and misplaced keywords. It avoids
what docs/differences.md lists as different on purpose. HOME stands for the directory of a node.
"""

from __future__ import annotations

import random
import re
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import repeat

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import language
from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.config.schema.value_types import Choice, Flag, Integer, Interface, Seconds, Switch
from lab.generated_files.values import (
    BROKEN_SCRIPTS,
    DIFFERENT_IN_OLD,
    DIFFERENT_ON_PURPOSE,
    LEFT_OUT,
    OBSOLETE,
    VALUES,
    WEIGHTS,
)

TOP = language(REGISTRY).top
OMITTED = re.compile("|".join(LEFT_OUT.values()))
LVS_EVERY = 5  # of so many seeds, one has virtual servers
OF_LVS = re.compile(r"lvs_|checker|rs_init")
# `Writer` puts these in their places, because they refer to each other or decide the family.
PLACED = {
    "global_defs", "script_user", "vrrp_notify_fifo", "vrrp_instance", "interface", "virtual_router_id",
    "virtual_ipaddress", "no_virtual_ipaddress", "native_ipv6", "vrrp_sync_group", "group", "vrrp_script",
    "script", "track_script", "track_file", "file", "track_interface", "virtual_server",
    "virtual_server_group", "ip_family", "real_server", "TCP_CHECK", "MISC_CHECK", "misc_path", "FILE_CHECK",
}  # fmt: skip
TEST = '"/usr/bin/test -e HOME/good"'
COMMENTS = (" # note", " ! note", "#note", "!note")
RANGES = ("/24", "/32", "-5")
ADDRESS = re.compile(r"\d+(\.\d+){3}|[0-9a-f:]*::[0-9a-f:]+")
READABLE = re.compile(r'(?!.*brd.*255[^ "])"?[0-9a-f.:]+([/" #!]|$)')
NUMBER = re.compile(r"-?[\d.]+|.*/\d+")
TAILS = (";", ";", "s", ",")


@dataclass(frozen=True)
class File:
    text: str
    steps: tuple[str, ...]


def has_lvs(seed: int) -> bool:
    return seed % LVS_EVERY == LVS_EVERY - 1


def grammar_at(path: str) -> Grammar:
    grammar = TOP
    for name in filter(None, path.split("/")):
        grammar = grammar.blocks[name]
    return grammar


def values_of(path: str, keyword: Keyword, is_ipv6: bool = False) -> list[str]:
    """Return the values of a keyword in the block `path`. Raises KeyError if it has none."""
    values = VALUES.get(f"{path.rpartition('/')[2]}/{keyword.name}") or VALUES.get(keyword.name)
    if values:
        return values[is_ipv6] if isinstance(values, tuple) else values
    kind = getattr(keyword.kind, "kind", keyword.kind)
    if isinstance(kind, Flag) or (keyword.no_effect_reason and not isinstance(kind, Integer | Switch)):
        return [""]
    if isinstance(kind, Switch):
        return ["", "", "on", "true", "yes", "off", "false", "no"]
    if isinstance(kind, Choice):
        return list(kind.values)
    if isinstance(kind, Integer):
        return [str(number) for number in range(max(kind.low - 1, 0), min(kind.low + 3, kind.high) + 1)]
    raise KeyError(f"{path}/{keyword.name} has no values, and no reason to be left out")


class Writer:
    """`is_old`: for keepalived 2.2.7."""

    def __init__(self, seed: int, is_old: bool) -> None:
        self.random, self.has_lvs, self.is_old = random.Random(seed), has_lvs(seed), is_old
        self.choose = self.random.choice
        self.sloppiness = self.choose((0, 0.05, 0.15))
        self.number, self.is_ipv6, self.has_group = 0, False, False
        self.marks: dict[bool, set[int]] = {False: set(), True: set()}  # by `is_ipv6`
        self.defs = self.some("global_defs", 0.04, "vrrp_garp_master_delay")
        self.defs += [self.line("global_defs", "vrrp_version", "3")] if self.chance(0.7) else []
        self.defs += (
            [self.line("global_defs", "lvs_sync_daemon")] if self.has_lvs and self.chance(0.5) else []
        )

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def makes_typo(self) -> bool:
        return self.chance(self.sloppiness)

    # ------------------------------------------------------------ lines and blocks

    def line(self, path: str, name: str, value: str | None = None) -> str:
        keyword = grammar_at(path).keywords[name]
        if value is None:
            value = self.choose(values_of(path, keyword, self.is_ipv6))
        value = value.replace("#", str(self.number))
        name = self.choose((name, name, *keyword.aliases))
        if "{" in value:
            lines = re.split(r" \| |(?<=\{) | (?=\})", value)
            if name == "virtual_ipaddress":  # keepalived ends if no address is left
                lines[1] = next(each for each in map(self.sloppy, repeat(lines[1])) if READABLE.match(each))
                return f"{name} " + "\n".join([*lines[:2], *map(self.sloppy, lines[2:])])
            is_time = name in ("garp_group", "interface_up_down_delays", "linkbeat_interfaces")
            return f"{name} " + "\n".join(self.sloppy(each, is_touchy=is_time) for each in lines)
        # With a tail, keepalived reads microseconds, ends for lack of the interface, or checks nothing.
        is_touchy = isinstance(keyword.kind, Seconds | Interface) and name != "advert_int"
        return f"{name} {self.sloppy(value, is_touchy=is_touchy or name == 'connect_ip')}".strip()

    def sloppy(self, value: str, *, is_touchy: bool = False) -> str:
        """Give each word the typos of its type, and the line those of any line."""
        if re.search(r"[{}\n]", value):
            return value
        words = re.findall(r'"[^"]*"|\S+', value)
        for index, word in enumerate(words):
            is_address, is_number = ADDRESS.fullmatch(word), NUMBER.fullmatch(word)
            if is_address and self.chance(2 * self.sloppiness):
                words[index] += self.choose(RANGES)
            elif word[0] != '"' and self.chance(self.sloppiness / 2):
                can_have_tail = is_address or is_number or (len(words) == 1 and not word.startswith("eth"))
                tails = TAILS if can_have_tail and not is_touchy else ()
                words[index] = self.choose((f'"{word}"', *(word + tail for tail in tails)))
        # Behind a script or a user, a word would name an account that does not exist.
        ends = COMMENTS if re.search('"/|root', value) else (*COMMENTS, " more")
        return " ".join(words) + (self.choose(ends) if self.chance(self.sloppiness / 2) else "")

    def command(self) -> str:
        name = self.choose(list(BROKEN_SCRIPTS)) if self.chance(0.25) else ""
        # keepalived does not report the FAULT of the other members if a script fails from the start.
        is_avoided = self.has_group and name in ("crlf-env", "no-first-line")
        return f"/run/bin/{name}" if name and not is_avoided else TEST

    def some(self, path: str, share: float, *usual: str) -> list[str]:
        """Return lines for the keywords `usual`, and for a share of the others."""
        names = list(usual)
        for name, keyword in grammar_at(path).keywords.items():
            is_known = not keyword.since or (keyword.since == "after 2.2.7" and not self.is_old)
            if name != keyword.name or name in PLACED or OMITTED.fullmatch(f"{path}/{name}".lstrip("/")):
                continue
            is_of_lvs = OF_LVS.search(name) and path in ("global_defs", "vrrp_instance")
            if is_known and self.chance(0.2 * self.has_lvs if is_of_lvs else share):
                names.append(name)
        names += [
            name for name in names if self.makes_typo() and path and not re.search("(src|dst)_ip", name)
        ]
        lines = [self.line(path, name) for name in names]
        if self.is_old:  # it keeps an address that is there twice
            for line in [line for line in lines if line.startswith("virtual_ipaddress ")][1:]:
                lines.remove(line)
            # With an interval it drops the repeats of gratuitous packets, which 2.4.3 sends.
            lines = [line for line in lines if not re.match("garp_group|vrrp_g(arp|na)_interval", line)]
        return lines + [line for line in OBSOLETE.get(path.rpartition("/")[2], ()) if self.makes_typo()]

    def block(self, head: str, lines: Iterable[str], inner: Iterable[str] = ()) -> str:
        """Lines come in any order, and mostly before the inner blocks."""
        lines = list(lines)
        for present, absent, dropped in DIFFERENT_ON_PURPOSE + DIFFERENT_IN_OLD * self.is_old:
            if re.search(present, text := "\n".join([head, *self.defs, *lines])) and not re.search(
                absent, text
            ):
                lines = [line for line in lines if not re.match(dropped, line)]
        self.random.shuffle(lines)
        lines += inner
        if self.makes_typo():
            self.random.shuffle(lines)
        opening = self.choose(("\n{", "{")) if self.makes_typo() else " {"
        return f"{head}{opening}\n" + "".join(f"{line}\n" for line in lines) + "}"

    # ------------------------------------------------------------ VRRP

    def trackers(self, script: str) -> list[str]:
        blocks = []
        for kind, name in (("script", script), ("file", "F"), ("interface", "eth2")):
            if self.chance(0.25):
                weight = self.choose(("", f"weight {self.choose(WEIGHTS)}"))
                if self.makes_typo():
                    weight = self.choose(("weight=5", "weight", "weight 5;", "weight -9x"))
                again = [f"{name} weight 3"] if self.makes_typo() else []
                blocks.append(self.block(f"track_{kind}", [], [f"{name} {weight}".strip(), *again]))
        return blocks

    def instance(self, number: int) -> str:
        path, self.number, self.is_ipv6 = "vrrp_instance", number, self.chance(0.25)
        lines = self.some(path, self.choose((0.03, 0.08)), "priority", "advert_int", "virtual_ipaddress")
        lines += [self.line(path, name) for name in ("state", "notify", "use_vmac") if self.chance(0.25)]
        lines += [self.line(path, "unicast_peer")] if self.chance(0.2) else []
        lines += [self.line(path, "native_ipv6", "")] if self.is_ipv6 and self.chance(0.2) else []
        lines += (
            [self.line(path, "no_virtual_ipaddress", "")] if self.chance(0.01) and not self.is_old else []
        )
        lines += ["interface eth0", f"virtual_router_id {number}"]
        return self.block(f"{path} I{number}", lines + self.trackers("S"))

    def group(self, members: int) -> str:
        """Its script is not that of the members: keepalived 2.4.3 may never start them then."""
        self.number, self.has_group = 9, True
        names = "".join(f"I{number}{self.choose((' ', chr(10)))}" for number in range(1, members + 1))
        lines = [f"group {{\n{names.strip()}\n}}", *self.some("vrrp_sync_group", 0.2), *self.trackers("G")]
        return self.block("vrrp_sync_group both", lines)

    def script(self, name: str) -> str:
        """Each script has its own turn to fail: the order of two results at one time is open."""
        command = self.command().replace("HOME/good", "HOME/group" if name == "G" else "HOME/good")
        lines = [f"script {command}", *self.some("vrrp_script", 0.3, "timeout")]
        return self.block(f"vrrp_script {name}", lines)

    # ------------------------------------------------------------ LVS

    def check(self) -> str:
        kind = self.choose(("TCP_CHECK",) * 9 + ("FILE_CHECK",) * 5 + ("MISC_CHECK",))
        needs = {
            "FILE_CHECK": ["track_file F"],
            "MISC_CHECK": [f"misc_path {self.command()}", "misc_timeout 20"],
        }
        return self.block(kind, needs.get(kind, []) + self.some(f"virtual_server/real_server/{kind}", 0.1))

    def port(self, number: int) -> str:
        """Return a port or mark for the head of a block."""
        return f"{number}{self.choose(TAILS)}" if self.makes_typo() else str(number)

    def server(self, number: int) -> str:
        address = f"fd02::{self.number}:{number}" if self.is_ipv6 else f"127.1.{self.number}.{number}"
        checks = [self.check() for _ in range(self.choose((0, 1, 1, 1, 2)))]
        lines = self.some("virtual_server/real_server", 0.1)
        address += self.choose(RANGES) if self.makes_typo() else ""
        return self.block(f"real_server {address} {self.port(self.choose((80, 80, 81)))}", lines, checks)

    def service(self, number: int) -> str:
        self.number, self.is_ipv6 = number, self.chance(0.2)
        address = f"fd01::{number}" if self.is_ipv6 else f"10.1.{number}.1"
        written = address + (self.choose(RANGES) if self.makes_typo() else "")
        # A mark that only the other family has is taken again, which makes another service of the same name.
        mark = min(self.marks[not self.is_ipv6] - self.marks[self.is_ipv6], default=number)
        head = self.choose(
            (f"{written} {self.port(80)}",) * 3 + (f"fwmark {self.port(mark)}", f"group V{number}")
        )
        if head.startswith("fwmark"):
            self.marks[self.is_ipv6].add(mark)
        lines = self.some("virtual_server", 0.08, "lb_algo", "lb_kind", "protocol")
        if head.startswith("fwmark") and self.chance(0.5):
            lines.append(self.line("virtual_server", "ip_family", "inet6" if self.is_ipv6 else "inet"))
        servers = [self.server(each) for each in range(1, self.choose((2, 3, 4)))]
        text = self.block(f"virtual_server {head}", lines, servers)
        text = text.replace("{\n", "{\ndelay_loop 2\n", 1)  # the default is a minute
        if all(re.search('(?m)^weight "?0', each) for each in servers) and "FILE_CHECK" in text:
            text = re.sub('(?m)^(weight "?)0', r"\g<1>1", text)  # keepalived would never gain its quorum
        if head.startswith("group"):
            members = [f"{address} {self.port(80)}", self.choose((f"{address} 443", f"{address}-3 8080"))]
            return self.block(f"virtual_server_group V{number}", members) + "\n" + text
        return text

    # ------------------------------------------------------------ the file

    def file(self) -> File:
        count = 1 if self.has_lvs else self.choose((1, 2, 3, 4))
        users = [self.instance(number) for number in range(1, count + 1)]
        can_group = count > 1 and "priority 255" not in users[0] and "fault_no_peer" not in "".join(users)
        if can_group and self.chance(0.4):
            users.insert(self.choose((0, count)), self.group(self.choose((2, count))))
        if self.has_lvs:
            # The test kernel lacks `dup` of nftables, and keepalived with a VMAC then writes no rules at all.
            users[0] = re.sub(r" ?use_vmac.*", "", users[0])
            if "lvs_sync_daemon" in "".join([*self.defs, *users]):
                users[0] = re.sub(r'(?m)^priority "?255.*', "priority 254", users[0])  # keepalived can hang
            users += [self.service(number) for number in range(1, 4)]
        used = "\n".join(users)
        tracked = [self.script(name) for name in "SG" if re.search(rf"^{name}\b", used, re.MULTILINE)]
        if re.search(r"\bF\b", used):
            head = self.choose(("track_file", "track_file", "vrrp_track_file"))
            lines = [line for line in self.some("track_file", 0.4) if not (self.has_lvs and "0 rev" in line)]
            tracked.append(self.block(f"{head} F", ["file HOME/number", *lines]))
        defs = self.block("global_defs", ["vrrp_notify_fifo HOME/fifo", *self.defs])
        defs = defs.replace("{\n", "{\nscript_user root\n", 1)  # keepalived needs it above its users
        blocks = [*users, *tracked] if self.makes_typo() else [*tracked, *users]
        text = "\n".join([defs, *blocks, *self.some("", 0.05)]) + "\n"
        return File(text, self.steps(text))

    def steps(self, text: str) -> tuple[str, ...]:
        """Fail each tracker in turn."""
        turns = [
            ("HOME/good", "script fails", "script passes"),
            ("HOME/group", "script fails group", "script passes group"),
            ("HOME/number", f"file {self.choose((1, 3, -2))}", "file 0"),
            ("eth2", "eth2 down", "eth2 up"),
            ("TCP_CHECK", "servers refuse", "servers accept"),
        ]
        steps = [step for needle, *both in turns if needle in text for step in both]
        others = [("eth0 down", "eth0 up"), ("eth1 down", "eth1 up")]
        others += [] if self.has_lvs else [("rival 254", "rival 0"), ("rival 1",)]  # their kernel is too slow
        # Members of a sync group that win and lose against one peer never settle.
        if not self.has_lvs and "vrrp_sync_group" not in text and self.chance(0.4):
            return ("start", *steps, f"elect {self.choose((77, 177))}")
        return ("start", *steps, *self.choose(others), "stop")


def generate(seed: int, is_old: bool = False) -> File:
    return Writer(seed, is_old).file()
