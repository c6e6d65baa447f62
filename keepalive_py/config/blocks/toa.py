"""The extension block `toa { }`: the client's address behind FULLNAT. Pure.

`insert` is for the balancer, which puts the client's address into a TCP option. `module` is for real servers,
where a kernel module or our eBPF program reads that option.

```
toa {
    insert {
        interface eth0                   # else all
    }
}
```

```
toa {
    module toa {
        source program
        trust 10.200.0.0/24
    }
}
```

A real server can use kernel modules instead of the eBPF program:

```
toa {
    module toa {
        flavour dpvs
        source file /opt/toa/toa.ko      # else modprobe
        verify toa4 toa6
    }
    module bce_ttm {
        parameter tcpopt_ttm 253
        optional
    }
    listen 10.0.0.11 6604                # `keepalive-py --role realserver`: health, metrics, /peer
}
```

A *layout* is a format of the TCP option (see `wire/toa.py`). A *flavour* is a vendor's variant of the kernel
module, and decides which layouts the module is expected to read.

Each subclass of `Kind` parses and writes one type of value, and its `name` is the syntax that messages show.
The keyword is word 0 of a line. The parser warns of more than `WORDS` words after it. With `IS_TEXT`, the
value may contain blanks, `!` and `#`.

The parser calls `on_finish` at the end of a block. The `Draft` has the block's `values` by field name, and
its `head`, such as the name after `module`. `refuse` drops the block, while `report` and `warn` keep it.
"""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import Network, PrefixKind
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, keyword
from keepalive_py.config.schema.value_types import (
    Block,
    Choice,
    Flag,
    HostInterface,
    Integer,
    Seconds,
    Text,
    first_argument,
    literal_address,
    words_of,
)
from keepalive_py.net import Endpoint

__all__ = ["LAYOUT_NAMES", "Parameter", "Source", "SourceKind", "Toa", "ToaInsert", "ToaModule"]

FLAVOURS: Final = ("alibaba", "dpvs", "huawei", "ucloud", "ttm", "uoa", "vtoa", "other")
LAYOUT_NAMES: Final = ("toa4", "toa6", "ucloud", "ttm6")  # see wire/toa.py
NO_LAYOUT: Final = "none"
_MODULE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,54}")  # MODULE_NAME_LEN of linux/module.h
_PARAMETER = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class SourceKind(enum.Enum):
    """The source of a module. PROGRAM: the eBPF program of this package takes its place."""

    MODPROBE = "modprobe"
    FILE = "file"
    DKMS = "dkms"
    PROGRAM = "program"


@dataclass(frozen=True, slots=True)
class Source:
    """Where a module comes from.

    `name` is the path of a file, or the name for modprobe(8) or dkms(8); "" is the module's own name."""

    kind: SourceKind = SourceKind.MODPROBE
    name: str = ""

    def __str__(self) -> str:
        return f"{self.kind.value} {self.name}".rstrip()


@dataclass(frozen=True, slots=True)
class SourceOfModule(Kind):
    WORDS = 2
    IS_TEXT = True
    name: str = "modprobe [NAME] | file PATH | dkms [NAME] | program"

    def parse(self, line: LogicalLine) -> Source:
        word = first_argument(line, self.name)
        name_or_path = line.text(2) or ""
        try:
            kind = SourceKind(word)
        except ValueError:
            raise BadValue(
                f"`{word}` is not a source of modules", expected=self.name, code="unknown-choice"
            ) from None
        if kind is SourceKind.FILE and not name_or_path.startswith("/"):
            raise BadValue(
                "the path of a module must be absolute", expected="a path such as /opt/toa/toa.ko", word=2
            )
        return Source(kind, name_or_path)

    def write(self, value: Source) -> str:
        return words_of(value.kind.value, *([value.name] if value.name else []))


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter of a module, as in /sys/module/NAME/parameters."""

    name: str
    value: str

    def __str__(self) -> str:
        return f"{self.name}={self.value}"


@dataclass(frozen=True, slots=True)
class ParameterKind(Kind):
    WORDS = 2
    IS_TEXT = True
    name: str = "NAME VALUE"

    def parse(self, line: LogicalLine) -> Parameter:
        name = first_argument(line, self.name)
        value = line.text(2)
        if not _PARAMETER.fullmatch(name):
            raise BadValue(f"`{name}` is not the name of a parameter", expected=self.name)
        if value is None or not re.fullmatch(r"[^\s\"']+", value):
            raise BadValue(f"parameter {name} needs a value of one word", expected=self.name, word=2)
        return Parameter(name, value)

    def write(self, value: Parameter) -> str:
        return words_of(value.name, value.value)


@dataclass(frozen=True, slots=True)
class LayoutNames(Kind):
    """Layouts of the TCP option; `none` disables the verification."""

    name: str = f"{' | '.join(LAYOUT_NAMES)} ... | {NO_LAYOUT}"

    def parse(self, line: LogicalLine) -> tuple[str, ...]:
        first_argument(line, self.name)  # raises if there is no argument
        words = [word.text for word in line.words[1:]]
        if words == [NO_LAYOUT]:
            return ()
        for index, word in enumerate(words, 1):
            if word not in LAYOUT_NAMES:
                raise BadValue(
                    f"`{word}` is not a layout of the option",
                    expected=self.name,
                    word=index,
                    code="unknown-choice",
                )
        return tuple(dict.fromkeys(words))

    def write(self, value: tuple[str, ...]) -> str:
        return " ".join(value) or NO_LAYOUT


@dataclass(frozen=True, slots=True)
class ModuleName(Kind):
    """The name of a kernel module. The kernel reads `-` as `_`."""

    WORDS = 1
    IS_TEXT = True
    name: str = "NAME"

    def parse(self, line: LogicalLine) -> str:
        text = first_argument(line, "the name of a kernel module")
        if not _MODULE.fullmatch(text):
            raise BadValue(
                f"`{text}` is not the name of a kernel module",
                expected="letters, digits, `_`",
                code="bad-name",
            )
        return text.replace("-", "_")


@dataclass(frozen=True, slots=True)
class ListenAddress(Kind):
    WORDS = 2
    name: str = "ADDRESS PORT"

    def parse(self, line: LogicalLine) -> Endpoint:
        address = literal_address(first_argument(line, self.name))
        return Endpoint(address, Integer(1, 65535).read(line.text(2) or "", word=2))

    def write(self, value: Endpoint) -> str:
        return f"{value.address} {value.port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ToaModule:
    """A kernel module or eBPF program that reads the option.

    `layouts` is None without a `verify` line; the flavour then decides which layouts are verified. It is
    empty for `verify none`."""

    name: str
    flavour: str = keyword(
        "flavour",
        Choice({name: name for name in FLAVOURS}),
        default="",
        doc="Variant of the module; by default derived from its name.",
    )
    module_source: Source = keyword(
        "source",
        SourceOfModule(),
        default=Source(),
        doc="Source of the module; `program` is the eBPF program of keepalive_py.",
    )
    parameters: tuple[Parameter, ...] = keyword(
        "parameter", ParameterKind(), repeated=True, default=(), doc="Module parameter."
    )
    trust: tuple[Network, ...] = keyword(
        "trust",
        PrefixKind(),
        repeated=True,
        default=(),
        doc="Network of the balancers from which `source program` accepts the option, besides loopback. The "
        "program needs at least one.",
    )
    optional: bool = keyword(
        "optional",
        Flag(),
        default=False,
        doc="The host counts as healthy even if this module does not work.",
    )
    layouts: tuple[str, ...] | None = keyword(
        "verify",
        LayoutNames(),
        default=None,
        doc="TCP option layouts that the module must read; by default those of its flavour.",
    )
    option_kind: int = keyword(
        "option_kind",
        Integer(1, 255),
        default=0,
        doc="Number of the TCP option, if it differs from that of the layout.",
    )
    statistics: str = keyword(
        "statistics",
        Text(),
        default="",
        doc="File with the counters of the module, if it differs from that of its flavour.",
    )
    where: Span | None = field(default=None, compare=False)

    @property
    def is_program(self) -> bool:
        return self.module_source.kind is SourceKind.PROGRAM

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["name"] = draft.head
        siblings = draft.parent.values.get("modules", ()) if draft.parent is not None else ()
        if any(module.name == draft.head for module in siblings):
            draft.refuse("duplicate", f"there is already a module {draft.head}: this one is left out")
        names = [parameter.name for parameter in draft.values.get("parameters", ())]
        for name in {name for name in names if names.count(name) > 1}:
            draft.report("duplicate", f"module {draft.head} has parameter {name} twice", field="parameters")
        is_program = draft.values.get("module_source", Source()).kind is SourceKind.PROGRAM
        if is_program and names:
            draft.report("no-parameter", "`source program` has no parameters: ignored", field="parameters")
            draft.values["parameters"] = ()
        if not is_program and draft.values.get("trust"):
            draft.warn("no-trust", "a kernel module trusts every sender: `trust` needs `source program`")


# The number of the TCP option that `insert` sends. It must be above 69, so that it cannot collide with the
# standard options, which IANA numbers from 0 up. A `module` only reads the option, and may name 1 to 255.
OptionKind: Final = Integer(70, 254)


@dataclass(frozen=True, slots=True, kw_only=True)
class ToaInsert:
    """Send the client's address to real servers in a TCP option (FULLNAT on a standard kernel)."""

    interfaces: tuple[str, ...] = keyword(
        "interface",
        HostInterface(),
        repeated=True,
        default=(),
        doc="Interface that clients use; by default all interfaces.",
    )
    option_kind: int = keyword("option_kind", OptionKind, default=254, doc="Number of the TCP option.")
    option_kind_ipv6: int = keyword(
        "option_kind_ipv6",
        OptionKind,
        default=0,
        doc="Number of the TCP option for IPv6 clients, if it differs from option_kind. The modules of "
        "Alibaba's kernel need 253.",
    )
    mtu: int = keyword(
        "mtu",
        Integer(576, 65535),
        default=1280,
        unit="bytes",
        doc="Largest packet that gets the TCP option. Set at most the MTU of the path to the real servers.",
    )
    where: Span | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Toa:
    """Pass the client's address to real servers behind FULLNAT, and read it there."""

    insert: ToaInsert | None = keyword(
        "insert",
        Block(ToaInsert),
        default=None,
        doc="Send the client's address to real servers.",
    )
    modules: tuple[ToaModule, ...] = keyword(
        "module",
        Block(ToaModule, head=ModuleName()),
        repeated=True,
        default=(),
        doc="A kernel module for this host.",
    )
    watch_only: bool = keyword(
        "watch_only", Flag(), default=False, doc="Watch the modules, but never load one."
    )
    check_interval: float = keyword(
        "check_interval",
        Seconds(0.1, 86400),
        default=10.0,
        unit="s",
        doc="Interval between checks that the modules are loaded.",
    )
    verify_interval: float = keyword(
        "verify_interval",
        Seconds(0, 604800),
        default=300.0,
        unit="s",
        doc="Interval between test handshakes that verify the modules; 0: only after a change.",
    )
    listen: tuple[Endpoint, ...] = keyword(
        "listen",
        ListenAddress(),
        repeated=True,
        default=(),
        doc="Address where `--role realserver` serves health, metrics and the client's address by HTTP.",
    )
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        if draft.is_second("toa"):
            draft.refuse("duplicate", "there is already a toa block: this one is left out")
        if not draft.values.get("modules") and "insert" not in draft.values:
            draft.warn(
                "no-module",
                "toa has neither `insert` nor a module: nothing is loaded or verified",
                loses=False,
            )
