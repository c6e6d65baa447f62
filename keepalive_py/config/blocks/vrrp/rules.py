"""Lines of `virtual_rules` and `static_rules`: the syntax of `ip rule add` (ip-rule(8)). Pure.

An `OptionReader` is a cursor over the words of a line: `value` and `number` advance it to an option's value.
A BadValue that is raised here drops the line. A problem passed to `report` keeps the rule: `finish` raises it
together with the rule, which the parser then uses. `loses=False` says that no setting is ignored.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.options import (
    KEEPALIVED_PROTOCOL,
    Interface,
    OptionReader,
    read_realms,
    read_tos,
    to_number,
)
from keepalive_py.config.blocks.vrrp.routes import FAMILIES, number_or_name
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind
from keepalive_py.config.schema.value_types import UINT32, words_of
from keepalive_py.net import Family

__all__ = ["RuleLine", "VirtualRule", "number_rules"]

ACTIONS: Final = ("nop", "blackhole", "prohibit", "unreachable")
INTERFACES: Final = {"iif": "iifname", "dev": "iifname", "oif": "oifname"}
IP_PROTOCOLS: Final = {
    "icmp": 1, "igmp": 2, "tcp": 6, "udp": 17, "gre": 47, "esp": 50, "ah": 51, "ipv6-icmp": 58, "sctp": 132,
}  # fmt: skip
DEFAULT_PRIORITY: Final = 16384


@dataclass(frozen=True, slots=True, kw_only=True)
class VirtualRule:
    """A routing rule that a MASTER sets. `attributes` have the names of linux/fib_rules.h without FRA_."""

    text: str  # as written
    family: Family = Family.INET
    source: Interface | None = None  # an address with a prefix length, as in `ipaddress`; None: all
    destination: Interface | None = None
    attributes: tuple[tuple[str, Any], ...] = ()
    is_inverted: bool = False
    has_priority: bool = True  # otherwise `number_rules` gives it one
    track_group: str = ""
    is_tracked: bool = True  # not `no_track`


@dataclass(frozen=True, slots=True)
class RuleLine(Kind):
    """A rule. `is_static`: of `static_rules`."""

    is_static: bool = False
    name: str = "rule as in `ip rule add`"

    def parse(self, line: LogicalLine) -> VirtualRule:
        return _RuleReader(OptionReader(line), self.is_static).read()

    def write(self, value: VirtualRule) -> str:
        return value.text


def number_rules(rules: Iterable[VirtualRule], counts: Counter[Family]) -> Iterator[VirtualRule]:
    """Yield the rules, with a priority for each rule that has none.

    These priorities count down from DEFAULT_PRIORITY for each address family. So a later rule is evaluated
    before an earlier one, as with `ip rule add`. `counts` has the number of such rules so far, and is
    updated, so that several calls can share one numbering."""
    for rule in rules:
        if rule.has_priority:
            yield rule
        else:
            attributes = {**dict(rule.attributes), "priority": DEFAULT_PRIORITY - counts[rule.family]}
            counts[rule.family] += 1
            yield replace(rule, attributes=tuple(attributes.items()))


class _RuleReader:
    """The parser of one rule. The methods that return a bool say whether they know the current word."""

    def __init__(self, options: OptionReader, is_static: bool) -> None:
        self.options = options
        self.is_static = is_static
        self.values: dict[str, Any] = {}  # the fields of `VirtualRule`, except `text` and `attributes`
        self.attributes: dict[str, Any] = {"protocol": KEEPALIVED_PROTOCOL}

    def read(self) -> VirtualRule:
        options = self.options
        attributes = self.attributes
        while options.advance():
            if not (self._read_selector() or self._read_action() or self._read_flag()):
                raise options.invalid("an option of `ip rule add`")
        if "action" not in attributes:
            raise BadValue("the rule has no action", word=0, expected="a table, goto, nop, blackhole ...")
        if "priority" not in attributes:
            # A placeholder until `number_rules` assigns the final priority.
            attributes["priority"] = DEFAULT_PRIORITY
            self.values["has_priority"] = False
            # Make the message point to the first word of the line.
            options.index = 0
            options.report(
                "the rule has no priority", f"such rules count down from {DEFAULT_PRIORITY}", loses=False
            )
        # A rule can only jump forward: `priority 100 goto 200` is valid, `priority 100 goto 50` is not.
        if attributes.get("goto", UINT32) <= attributes["priority"]:
            raise BadValue("`goto` must lead to a higher priority than that of the rule", word=0)
        text = words_of(*[word.text for word in options.line.words])
        return options.finish(
            VirtualRule(text=text, attributes=tuple(sorted(attributes.items())), **self.values)
        )

    def _read_selector(self) -> bool:
        options = self.options
        attributes = self.attributes
        word = options.word
        if word in ("from", "to"):
            self._read_prefix("source" if word == "from" else "destination")
        elif word == "fwmark":
            self._read_fwmark()
        elif word in ("tos", "dsfield"):
            attributes["tos"] = read_tos(options)
        elif word in INTERFACES:
            attributes[INTERFACES[word]] = options.interface()
        elif word == "uidrange":
            attributes["uid_range"] = _read_range(options, UINT32)
        elif word in ("sport", "dport"):
            attributes[f"{word}_range"] = _read_range(options, 65535, allows_single=True)
        elif word == "ipproto":
            attributes["ip_proto"] = _read_ip_protocol(options)
        elif word == "tunnel-id":
            attributes["tun_id"] = options.number(0, 2**64 - 1)
        elif word == "not":
            self.values["is_inverted"] = True
        else:
            return False
        return True

    def _read_prefix(self, field: str) -> None:
        if self.options.value("a prefix or `all`") in ("all", "any", "default"):
            return
        prefix = self.options.prefix()
        family = Family.INET if prefix.version == 4 else Family.INET6
        if self.values.setdefault("family", family) is not family:
            raise BadValue("the rule has IPv4 and IPv6 addresses", word=self.options.index)
        self.values[field] = prefix

    def _read_fwmark(self) -> None:
        mark, slash, mask = self.options.value("a fwmark").partition("/")
        for name, text in (("fwmark", mark), ("fwmask", mask if slash else str(UINT32))):
            number = to_number(text)
            if number is None or not 0 <= number <= UINT32:
                raise self.options.invalid("MARK or MARK/MASK")
            self.attributes[name] = number

    def _read_action(self) -> bool:
        options = self.options
        attributes = self.attributes
        word = options.word
        if word in ("table", "lookup"):
            self._set_action("to_tbl")
            attributes["table"] = number_or_name(options.value("a routing table"))
        elif word == "l3mdev":
            self._set_action("to_tbl")
            attributes["l3mdev"] = 1
        elif word == "goto":
            self._set_action("goto")
            attributes["goto"] = options.number(1, UINT32)
        elif word in ACTIONS or (word == "type" and options.peek() in ACTIONS):
            self._set_action(options.value("an action") if word == "type" else word)
        elif word == "realms":
            attributes["flow"] = read_realms(options)
        elif word == "suppress_prefixlength":
            attributes["suppress_prefixlen"] = options.number(0, 128)
        elif word == "suppress_ifgroup":
            attributes["suppress_ifgroup"] = options.number(0, UINT32)
        else:
            return False
        return True

    def _set_action(self, action: str) -> None:
        if "action" in self.attributes:
            raise BadValue("a rule has one action", word=self.options.index)
        self.attributes["action"] = action

    def _read_flag(self) -> bool:
        options = self.options
        word = options.word
        if word in ("priority", "preference", "order"):
            self.attributes["priority"] = options.number(0, UINT32)
        elif word == "no_track":
            self.values["is_tracked"] = False
        elif word == "track_group" and self.is_static:
            self.values["track_group"] = options.value("the name of a track_group")
        elif word == "protocol":
            # Consume the value and ignore it: every rule gets the protocol `keepalived`.
            options.value("a protocol")
            options.report("the rules of keepalived have its protocol")
        elif word in FAMILIES:
            self.values["family"] = FAMILIES[word]
        else:
            return False
        return True


def _read_range(options: OptionReader, high: int, *, allows_single: bool = False) -> tuple[int, int]:
    text = options.value("a range, such as 1-9")
    if allows_single and "-" not in text:
        text = f"{text}-{text}"
    match = re.fullmatch(r"([0-9]{1,10})-([0-9]{1,10})", text)
    if match is None or not int(match[1]) <= int(match[2]) <= high:
        raise options.invalid("a range, such as 1-9")
    return int(match[1]), int(match[2])


def _read_ip_protocol(options: OptionReader) -> int:
    text = options.value("an IP protocol")
    number = IP_PROTOCOLS.get(text, to_number(text))
    if number is None or not 0 <= number <= 255:
        raise options.invalid("a number, or " + ", ".join(IP_PROTOCOLS))
    return number
