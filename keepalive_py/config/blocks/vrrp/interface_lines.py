"""Values of `use_vmac`, `use_ipvlan` and `garp_extra_if`. Pure.

A *VMAC* is a macvlan interface that has the MAC address of the virtual router. `group` is the interface group
of the new interface, as in ip-link(8).
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import UNSET, BadValue, Kind, MissingValue
from keepalive_py.config.schema.value_types import UINT32, Integer, literal_address, words_of
from keepalive_py.net import Address

__all__ = ["ExtraGratuitous", "ExtraGratuitousLine", "Ipvlan", "IpvlanLine", "VirtualMac", "VirtualMacLine"]

MAC: Final = re.compile(r"[0-9A-Fa-f]{1,2}(:[0-9A-Fa-f]{1,2}){4,5}")
MODES: Final = ("bridge", "private", "vepa")


@dataclass(frozen=True, slots=True, kw_only=True)
class VirtualMac:
    """The value of `use_vmac [NAME] [MAC] [group G] [netlink_notify_msg]`. None: the default."""

    interface: str | None = None
    address: str | None = None  # as written: 6 bytes, or 5 to which the VRID is appended
    group: int | None = None
    netlink_notify: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Ipvlan:
    """The value of `use_ipvlan [NAME] [IP] [bridge|private|vepa] [group G]`. None: the default."""

    interface: str | None = None
    address: Address | None = None
    prefix_length: int | None = None
    mode: str = "bridge"
    group: int | None = None


@dataclass(frozen=True, slots=True)
class ExtraGratuitous:
    """The value of `garp_extra_if [all] SECONDS`: periodic gratuitous ARP for addresses on further
    interfaces.

    An `interval` of 0 means never. Only VMAC interfaces get them, unless `on_all` is true."""

    interval: int
    on_all: bool = False


@dataclass(frozen=True, slots=True)
class ExtraGratuitousLine(Kind):
    """[all] SECONDS."""

    name: str = "[all] seconds"

    def parse(self, line: LogicalLine) -> ExtraGratuitous:
        interval = None
        on_all = False
        for index, text in enumerate(line.texts[1:], 1):
            if text == "all":
                on_all = True
            else:
                interval = Integer(0, 86400).read(text, index)  # the last number counts
        if interval is None:
            raise MissingValue(line.keyword, "a time in seconds")
        return ExtraGratuitous(interval, on_all=on_all)

    def write(self, value: ExtraGratuitous) -> str:
        return f"all {value.interval}" if value.on_all else str(value.interval)


@dataclass(frozen=True, slots=True)
class VirtualMacLine(Kind):
    """[[name] NAME] [MAC] [group N] [netlink_notify_msg]."""

    name: str = "[name] [MAC] [group N] [netlink_notify_msg]"

    def parse(self, line: LogicalLine) -> VirtualMac:
        values: dict[str, Any] = {}
        error: BadValue | None = None
        words = iter(enumerate([word.text for word in line.words[1:]], 1))
        for index, word in words:
            try:
                self._option(values, word, index, words)
            except BadValue as bad:
                error = error or bad
        if error is not None:
            # Report the first invalid option, and still use the valid ones.
            error.used = VirtualMac(**values)
            error.notes = ("the option is ignored, as in keepalived",)
            raise error
        return VirtualMac(**values)

    def _option(self, values: dict[str, Any], word: str, index: int, words: enumerate[str]) -> None:
        if word == "netlink_notify_msg":
            values["netlink_notify"] = True
        elif word == "group":
            values["group"] = _group(words, index)
        elif MAC.fullmatch(word):
            values["address"] = word
        elif ":" in word:
            raise BadValue(f"`{word}` is not a MAC address", word=index)
        else:
            # Any other word is the name of the interface. It may be introduced by `name`.
            if word == "name":
                index, word = next(words, (index, ""))
            if values.setdefault("interface", _interface(word, index)) != word:
                raise BadValue(f"`{word}` is a second name for the interface", word=index, code="extra-words")

    def write(self, value: VirtualMac) -> str:
        words = []
        if value.interface is not None:
            words += ["name", words_of(value.interface)]
        if value.address is not None:
            words.append(value.address)
        if value.group is not None:
            words += ["group", str(value.group)]
        if value.netlink_notify:
            words.append("netlink_notify_msg")
        return " ".join(words)


@dataclass(frozen=True, slots=True)
class IpvlanLine(Kind):
    """[NAME] [ADDRESS[/LENGTH]] [bridge|private|vepa] [group N]."""

    name: str = "[name] [address] [bridge|private|vepa] [group N]"

    def parse(self, line: LogicalLine) -> Ipvlan:
        values: dict[str, Any] = {}
        words = iter(enumerate([word.text for word in line.words[1:]], 1))
        for index, word in words:
            if word in MODES:
                values["mode"] = word
            elif word == "group":
                values["group"] = _group(words, index)
            # Hex digits followed by a dot or a colon begin an address. Any other word is the name of the
            # interface.
            elif re.match(r"[0-9A-Fa-f]*[.:]", word):
                address, slash, length = word.partition("/")
                values["address"] = literal_address(address, index)
                if slash:
                    values["prefix_length"] = Integer(0, 128).read(length, index)
            else:
                values["interface"] = _interface(word, index)
        return Ipvlan(**values)

    def write(self, value: Ipvlan) -> str:
        words = [] if value.interface is None else [words_of(value.interface)]
        if value.address is not None:
            length = "" if value.prefix_length is None else f"/{value.prefix_length}"
            words.append(f"{value.address}{length}")
        words.append(value.mode)
        if value.group is not None:
            words += ["group", str(value.group)]
        return " ".join(words)


def _group(words: Any, index: int) -> int:
    index, text = next(words, (index, ""))
    return Integer(0, UINT32).read(text, index)


def _interface(text: str, index: int) -> str:
    if not 0 < len(text) <= 15:
        summary = f"`{text}` is not an interface name"
        raise BadValue(summary, expected="1 to 15 characters", word=index, intended=text or UNSET)
    return text
