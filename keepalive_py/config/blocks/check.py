"""Keywords of every `*_CHECK` block: timing, target and source. Pure.

The classes of the checkers are in `checkers/`. They inherit from `CheckConfig` or `NetworkCheckConfig`, and
the parser gets them from a registry.

A field that is declared with `keyword(...)` is one line of the block. While the parser reads a block, it
collects the values by field name in a `Draft` (`draft.values`). `build_check` then fills in the missing
values, and makes the frozen dataclass:

    virtual_server 192.0.2.1 80 {
        delay_loop 5
        real_server 10.0.0.1 80 {           delay_loop = 5          inherited
            TCP_CHECK {                     warmup = 5              `SameAs("delay_loop")` in DEFAULTS
                connect_port 8080           target = 10.0.0.1:8080  the server's address, the check's port
            }
        }
    }
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

from keepalive_py.config.arguments import MIN_HIDDEN
from keepalive_py.config.keywords import guards
from keepalive_py.config.keywords.forwarding import Tunnel
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import (
    UNSET,
    BadValue,
    Draft,
    Keyword,
    SameAs,
    extra_keyword,
    field_names,
    finish_block,
    keyword,
    keywords_of,
)
from keepalive_py.config.schema.value_types import (
    UINT32,
    HostInterface,
    Integer,
    IpAddress,
    Seconds,
    Switch,
)
from keepalive_py.config.secret import hide_in_reply
from keepalive_py.net import Address, Endpoint, family_of

if TYPE_CHECKING:
    from keepalive_py.config.blocks.bfd_instance import BfdInstance
    from keepalive_py.config.blocks.track_file import TrackFile

# With `lenient`, a word such as `5;` is reported, and its leading number is used.
INTERVAL: Final = Seconds(0.000001, lenient=True)
DELAY: Final = Seconds(0.0, lenient=True)
TIMEOUT: Final = Seconds(0.000001, 4294.967295, lenient=True)

# The keywords that schedule a check and count its results.
TIMING: Final = (
    "delay_loop",
    "retry",
    "fall",
    "rise",
    "delay_before_retry",
    "warmup",
    "alpha",
    "log_all_failures",
)


@dataclass(slots=True)
class CheckContext:
    """Data from outside of a check's block, in `draft.context`.

    `server` is the real server; its port is that of the virtual server if it has none. `service_delay_loop`
    is the virtual server's delay_loop in seconds, valid in `on_finish` only. The mappings hold what is
    declared above this virtual server. `gets_port_later`: SRV records will give the server its port.
    """

    server: Endpoint
    track_files: Mapping[str, TrackFile]
    bfd_instances: Mapping[str, BfdInstance]
    service_delay_loop: float = 60.0
    gets_port_later: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckConfig:
    """The base class of every `*_CHECK` block. A subclass describes its kind of check in the class
    variables."""

    KIND: ClassVar[str] = ""  # the block's name in the file
    SUMMARY: ClassVar[str] = "A health check."  # its row in the reference
    EXAMPLE: ClassVar[str] = ""  # typical lines of its block for the reference, with `; ` between them
    GUIDE: ClassVar[str] = "[Checks](checks.md#examples)"  # a link, relative to docs/
    SINCE: ClassVar[str] = ""  # like `Keyword.since`: "ours" if keepalived does not have this check
    # Its own defaults for inherited keywords. They override those of its base classes.
    DEFAULTS: ClassVar[Mapping[str, Any]] = {"warmup": SameAs("delay_loop")}
    # Keywords without a field of their own. Those of a subclass are added to those of its base classes.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (guards.FALL,)
    WITHOUT: ClassVar[tuple[str, ...]] = ()  # keywords of the base classes that it lacks, such as `TIMING`
    PORTLESS: ClassVar[bool] = False  # a network check that needs no port
    OVER_UDP: ClassVar[bool] = False  # a network check that sends datagrams
    TESTS_UDP: ClassVar[bool] = False  # it suits a UDP service even without OVER_UDP; for `config lint`
    NAMES_A_BLOCK: ClassVar[bool] = False  # it refers to an earlier block, so it changes with that block
    IN_WORKER: ClassVar[bool] = False  # a Python function, which `python_checks` calls
    # A `CheckMessages` and a `CheckBehaviour` of `health`, which cannot be imported here. None: the defaults.
    MESSAGES: ClassVar[Any] = None
    BEHAVIOUR: ClassVar[Any] = None

    delay_loop: float = keyword(
        "delay_loop", INTERVAL, default=60.0, inherit=True, unit="s", doc="Time from one check to the next."
    )
    retry: int = keyword(
        "retry",
        Integer(0, lenient=True),
        default=1,
        inherit=True,
        doc="Consecutive failures after the first one until the server is down.",
    )
    delay_before_retry: float = keyword(
        "delay_before_retry", DELAY, default=1.0, inherit=True, unit="s", doc="Delay before a retry."
    )
    rise: int = keyword(
        "rise",
        guards.RISE,
        default=1,
        inherit=True,
        since="ours",
        doc="Consecutive successes until a server that is down is up.",
    )
    warmup: float = keyword(
        "warmup",
        DELAY,
        default=60.0,
        inherit=True,
        unit="s",
        default_text="that of delay_loop",
        doc="The first check runs within this time after the start; 0: at once.",
    )
    alpha: bool = keyword(
        "alpha", Switch(), default=False, inherit=True, doc="Start as down until the first success."
    )
    log_all_failures: bool = keyword(
        "log_all_failures",
        Switch(),
        default=False,
        inherit=True,
        doc="Log also failures that only cause a retry.",
    )
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_open(cls, draft: Draft) -> None:
        """Share the context of the real server. The parser calls this before the block's content."""
        assert draft.parent is not None
        draft.context = draft.parent.context

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Validate and repair `draft.values`, once the inherited values and the target are filled in."""

    def identity(self) -> tuple[object, ...]:
        """Return what keepalived compares at a reload to decide that a check is the same and keeps its state.
        The timing is not part of it."""
        return (self.KIND,)

    def reload_identity(self) -> tuple[object, ...]:
        """Return the key by which a reload matches a check with its former version.

        It equals `identity()`, except that a script is named by its configured path. The target of a symbolic
        link may change without making it another check."""
        return self.identity()

    def label(self) -> str:
        """Return the name of this check in log lines, after its real server: the program of MISC_CHECK, the
        instance of BFD_CHECK, the file of FILE_CHECK. Empty for all others."""
        return ""

    def arguments(self) -> tuple[str, ...]:
        """Return the values that a server or a function may repeat, and that no message may quote."""
        return ()

    def hide_arguments(self, detail: str) -> str:
        """Return the detail of a verdict without the `arguments`."""
        return hide_in_reply(detail, [text for text in self.arguments() if len(text) >= MIN_HIDDEN])

    def expand(self) -> tuple[CheckConfig, ...]:
        """Return the checks of this block: itself, or with SMTP_CHECK one for each `host`."""
        return (self,)

    def for_member(self, endpoint: Endpoint, weight: int) -> CheckConfig:
        """Return this check of a `dns_pool`, adapted to one member. The caller sets its target."""
        return self

    def carry_weight(self, former: CheckConfig, requested: int) -> int:
        """Convert a weight that the `former` version of this check has requested, when a reload keeps the
        check.

        AGENT_CHECK overrides this: its agent asks for a share of the server's weight, which the reload may
        change."""
        return requested

    def partial_delay(self) -> float:
        """Return the seconds between the parts of a check that is down, if the check has several parts.

        The parts of HTTP_GET are its URLs. It returns 0 with `fast_recovery`."""
        return self.delay_loop


def reachable(address: Address, draft: Draft) -> Address:
    """The `check` callback of `connect_ip`: refuse an address of another family than an earlier `bindto`."""
    source = draft.values.get("bindto")
    if source is not None and family_of(source) is not family_of(address):
        raise BadValue(
            f"`{address}` cannot be reached from {source}", expected="an address of the same family"
        )
    return address


def same_family(address: Address, draft: Draft) -> Address:
    """The `check` callback of `bindto`: require the family of an earlier `connect_ip`, or else of the server.

    So an IPv6 check of an IPv4 server must have its `connect_ip` above its `bindto`."""
    target = draft.values.get("connect_ip", draft.context.server.address)
    if family_of(address) is not family_of(target):
        raise BadValue(f"`{address}` cannot reach {target}", expected="an address of the same family")
    return address


class ServicePath(NamedTuple):
    """The path of a client's packets to a server: to the `virtual` address, by DR or through a `tunnel`.

    With `check_via_service`, the *relay* (`observer/relay.py`) sends the packets of a check along this path.
    """

    virtual: Address
    tunnel: Tunnel | None

    @property
    def checksum(self) -> int:
        """A number that stands for the path in the identity of a check, in place of the check's `fwmark`.

        The identity is part of the health state that the daemon saves, so this formula must not change. The
        two masks once made the number a firewall mark, and remain only for that compatibility."""
        tunnel = self.tunnel and (self.tunnel.type.value, self.tunnel.port, self.tunnel.checksum.value)
        return zlib.crc32(self.virtual.packed + repr(tunnel).encode()) & 0x3FF33FFF | 0x40000000


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkCheckConfig(CheckConfig):
    """A check over the network. `target` is the resolved connect_ip and connect_port."""

    SPEAKS: ClassVar[str] = ""  # the protocol of its server, if that is not in `KIND`
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "connect_ip",
            IpAddress(),
            check=reachable,
            doc="Address to check; by default that of the real server.",
        ),
        extra_keyword(
            "connect_port",
            Integer(1, 65535, lenient=True),
            doc="Port to check; by default that of the real server.",
        ),
    )

    target: Endpoint
    bindto: Address | None = keyword(
        "bindto", IpAddress(), default=None, check=same_family, doc="Source address of the check."
    )
    # `check_via_service` has chosen `bindto`. If the node lacks that address, the check runs without it.
    is_bindto_optional: bool = field(default=False, compare=False)
    bind_port: int = keyword(
        "bind_port", Integer(1, 65535, lenient=True), default=0, doc="Source port; needs bindto."
    )
    bind_if: str | None = keyword(
        "bind_if", HostInterface(), default=None, doc="Outgoing interface; required for link-local IPv6."
    )
    connect_timeout: float = keyword(
        "connect_timeout",
        TIMEOUT,
        default=5.0,
        inherit=True,
        unit="s",
        doc="Timeout for connecting and for each reply.",
    )
    fwmark: int = keyword(
        "fwmark", Integer(0, UINT32, lenient=True), default=0, doc="Firewall mark of the check's packets."
    )
    service_path: ServicePath | None = None  # from check_via_service, for DR and TUN

    @classmethod
    def server_protocol(cls) -> str:
        """Return the protocol of its server, such as `redis` for REDIS_CHECK. The test kit mocks that."""
        return cls.SPEAKS or cls.KIND.removesuffix("_CHECK").lower()

    def ticket(self) -> bytes:
        """Return the token by which the check asks the relay for its `service_path`. Every process computes
        the same token."""
        name = repr((self.KIND, self.label(), self.target, self.service_path)).encode()
        # Two CRCs give 8 bytes without importing hashlib, which would load OpenSSL.
        return zlib.crc32(name).to_bytes(4) + zlib.crc32(name[::-1]).to_bytes(4)

    def identity(self) -> tuple[object, ...]:
        return (
            self.KIND,
            self.target,
            self.bindto,
            self.bind_port,
            self.bind_if,
            self.connect_timeout,
            self.fwmark if self.service_path is None else self.service_path.checksum,
        )


def build_check(draft: Draft, outer: Sequence[Mapping[str, Any]]) -> CheckConfig | None:
    """Build the check; return None if it is refused. `outer` are the sources of inherited values in
    order: real server, virtual server, global_defs."""
    inherit(draft.block, draft.values, outer)
    if issubclass(draft.block, NetworkCheckConfig) and not _set_target(draft):
        return None
    result: CheckConfig | None = finish_block(draft)
    return result


def inherit(block: type, values: dict[str, Any], outer: Sequence[Mapping[str, Any]]) -> None:
    """Fill in the fields that `values` lacks.

    An inheritable field comes from the first mapping in `outer` that has it. Otherwise a field gets the value
    in the class's `DEFAULTS`, or else the default of its keyword."""
    same_as_fields: list[tuple[str, str]] = []  # resolved last: the other field may not be set yet
    for name, inherits, value in _field_defaults(block):
        if name in values:
            continue
        if inherits:
            for outer_values in outer:
                if name in outer_values:
                    value = outer_values[name]
                    break
        if isinstance(value, SameAs):
            same_as_fields.append((name, value.field))
        elif value is not UNSET:
            values[name] = value
    for name, other in same_as_fields:
        values[name] = values[other]


class _FieldDefault(NamedTuple):
    name: str
    inherits: bool
    value: Any  # may be UNSET or a `SameAs`


@cache
def _field_defaults(block: type) -> tuple[_FieldDefault, ...]:
    class_defaults: dict[str, Any] = {}
    for owner in reversed(block.__mro__):
        class_defaults.update(vars(owner).get("DEFAULTS", {}))
    fields = field_names(block)
    return tuple(
        _FieldDefault(
            name=keyword.into,  # the field that the keyword sets
            inherits=keyword.inherit and keyword.name not in getattr(block, "WITHOUT", ()),
            value=class_defaults.get(keyword.into, keyword.default),
        )
        for keyword in keywords_of(block)
        if keyword.into in fields
    )


def _set_target(draft: Draft) -> bool:
    """Set `target`; return False if the check is refused."""
    values = draft.values
    context = draft.context
    address = values.get("connect_ip", context.server.address)
    port = values.get("connect_port", context.server.port)
    # Share the server's `Endpoint` object if the check has no target of its own.
    default_target = address is context.server.address and port == context.server.port
    target = context.server if default_target else Endpoint(address, port)
    values["target"] = target
    if address.is_link_local and address.version == 6 and values["bind_if"] is None:
        draft.refuse("no-bind-if", f"{address} is link-local and needs bind_if", "the check is left out")
    elif target.port == 0 and not context.gets_port_later and not getattr(draft.block, "PORTLESS", False):
        draft.warn(
            "port-zero",
            f"{draft.title} goes to port 0",
            "set connect_port, or a port of the server",
            loses=False,
        )
    return not draft.refused
