"""`real_server IP [PORT] { }` in a virtual_server. Pure.

A keyword with `inherit=True` defaults to the virtual server's value of the same field. That line may come
after the real server, so a real server is built only when the whole file is known. The exception is the
forwarding method, which is copied when the block opens.

Until then the block is a `Draft`, with its `values` by field name. Its `head` is the parsed `IP [PORT]`, and
its `parent` is the virtual server's draft. The parser calls `on_open` before the block's content, and
`on_close` after it.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from keepalive_py.config.blocks.check import DELAY, INTERVAL, TIMEOUT, CheckConfig, CheckContext, build_check
from keepalive_py.config.keywords import guards
from keepalive_py.config.keywords.forwarding import Forwarding, MethodKind, Tunnel, split_method
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Draft,
    Keyword,
    Kind,
    MissingValue,
    OnDuplicate,
    OnMissingValue,
    build_block,
    extra_keyword,
    keyword,
    keywords_of,
    used_as,
)
from keepalive_py.config.schema.value_types import (
    UINT32,
    Integer,
    Script,
    ScriptLine,
    Switch,
    Text,
    Word,
    first_address,
    read_address,
)
from keepalive_py.net import Endpoint, Family

__all__ = ["CHECK_DEFAULTS", "INHERITED", "REGISTERED", "Departure", "RealServer", "ServerHead", "read_port"]

MAX_WEIGHT: Final = 2**31 - 1
# The start of `RealServer.source` for a server that has registered itself. The name of its pool follows.
REGISTERED: Final = "registered "
NO_BLOCKS: Final[Mapping[str, Any]] = {}
PORT: Final = Integer(0, 65535)
# Matches the common mistake ADDRESS:PORT, so that the message can show the right spelling.
WITH_PORT: Final = re.compile(r"([0-9]+(?:\.[0-9]+){3}|\[[0-9A-Fa-f:.]+\]):([0-9]+)")
LENIENT_PORT: Final = Integer(0, 65535, lenient=True)


def read_port(text: str, word: int) -> int:
    """Read a port; raise BadValue. `word` is the port's position in its line, for the error message.

    A malformed port is used up to its first non-digit, as in keepalived, unless that gives 0, which would
    mean all ports. So `80;` is used as 80, and `0x50` is refused.
    """
    has_nonzero_start = "1" <= text.lstrip("0")[:1] <= "9"
    kind = LENIENT_PORT if has_nonzero_start else PORT
    return kind.read(text, word)


@dataclass(frozen=True, slots=True)
class ServerHead(Kind):
    """IP [PORT]; port 0 if there is none."""

    WORDS = 2  # after the keyword; the parser warns of further words
    name: str = "IP [port]"

    def parse(self, line: LogicalLine) -> Endpoint:
        address = line.text(1)
        port = line.text(2)
        if address is None:
            raise MissingValue(line.keyword, "an IP address")
        if joined := WITH_PORT.fullmatch(address):
            expected = f"a blank before the port: `{joined[1].strip('[]')} {joined[2]}`"
            raise BadValue(f"`{address}` is not an IP address", expected=expected, code="bad-address")
        # The BadValue of an invalid port or address can carry a substitute, such as 80 for `80;`. `used_as`
        # turns that substitute into a whole endpoint, so that the server is reported but kept.
        with used_as(lambda substitute: Endpoint(first_address(address), substitute)):
            number = 0 if port is None else read_port(port, word=2)
        with used_as(lambda substitute: Endpoint(substitute, number)):
            return Endpoint(read_address(address), number)

    def write(self, value: Endpoint) -> str:
        return f"{value.address} {value.port}" if value.port else str(value.address)


# Keywords of both real and virtual servers. They have no field there: the checks inherit their values.
CHECK_DEFAULTS: Final = (
    extra_keyword(
        "retry",
        Integer(1, UINT32),
        doc="Default for the checks: failures after the first one until the server is down.",
    ),
    *guards.COUNT_DEFAULTS,
    extra_keyword("delay_before_retry", DELAY, unit="s", doc="Default for the checks: delay before a retry."),
    extra_keyword(
        "warmup", DELAY, unit="s", doc="Default for the checks: time within which the first one runs."
    ),
    extra_keyword(
        "connect_timeout",
        TIMEOUT,
        unit="s",
        doc="Default for the checks: timeout for connecting and for each reply.",
    ),
)


class Departure(enum.Enum):
    """The removal state of a server that its source (DNS or etcd) no longer lists. The package `pools` sets
    it.

    - NONE: the server is listed, or is written in the configuration.
    - STANDING_IN: it keeps serving until enough listed servers are up.
    - DRAINING: it gets no new connections, and finishes the open ones.
    - ENDED: it is still in use after `drain_timeout`, so its connections are ended.
    """

    NONE = "none"
    STANDING_IN = "standing_in"
    DRAINING = "draining"
    ENDED = "ended"


@dataclass(frozen=True, slots=True, kw_only=True)
class RealServer:
    """A `real_server` block. `endpoint` is the destination in the kernel, with its port corrected as
    keepalived does."""

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "delay_loop", INTERVAL, unit="s", doc="Default for the checks: time from one to the next."
        ),
        *CHECK_DEFAULTS,
    )

    endpoint: Endpoint
    weight: int = keyword(
        "weight",
        Integer(0, MAX_WEIGHT, lenient=True),
        default=1,
        inherit=True,
        doc="Weight for the scheduler.",
    )
    forwarding: Forwarding = keyword(
        "lvs_method",
        MethodKind(),
        default=Forwarding.NAT,
        inherit=True,
        check=split_method,  # also sets `tunnel`
        doc="Forwarding method; by default that of the virtual server, if set above this block.",
    )
    tunnel: Tunnel = Tunnel()
    uthreshold: int = keyword(
        "uthreshold",
        Integer(0, UINT32, lenient=True),
        default=0,
        doc="Number of connections, including recently closed ones, at which the server gets no new ones. "
        "0: no limit.",
    )
    lthreshold: int = keyword(
        "lthreshold",
        Integer(0, UINT32, lenient=True),
        default=0,
        doc="Number of connections below which a server that reached uthreshold gets new ones again.",
    )
    inhibit_on_failure: bool = keyword(
        "inhibit_on_failure",
        Switch(),
        default=False,
        inherit=True,
        doc="Set the weight to 0 when the server fails, instead of removing it.",
    )
    notify_up: Script | None = keyword(
        "notify_up",
        ScriptLine(lists=True),  # `lists`: several commands may be joined by `;`
        default=None,
        on_duplicate=OnDuplicate.REFUSED,
        doc="Script to run when the server becomes healthy.",
    )
    notify_down: Script | None = keyword(
        "notify_down",
        ScriptLine(lists=True),
        default=None,
        on_duplicate=OnDuplicate.REFUSED,
        doc="Script to run when the server fails.",
    )
    alpha: bool = keyword(
        "alpha", Switch(), default=False, inherit=True, doc="Start as down until the checks have passed."
    )
    smtp_alert: bool = keyword(
        "smtp_alert",
        Switch(),
        default=True,
        doc="Send a mail when the server becomes healthy or fails; by default as in global_defs.",
    )
    snmp_name: str | None = keyword(
        "snmp_name", Text(alone=True), default=None, on_missing=OnMissingValue.ERROR, doc="Name in SNMP."
    )
    virtualhost: str | None = keyword(
        "virtualhost",
        Word(),
        default=None,
        on_duplicate=OnDuplicate.WARNS,
        on_missing=OnMissingValue.ERROR,
        doc="Host header of the HTTP checks of this server.",
    )
    checks: tuple[CheckConfig, ...] = ()
    is_backup: bool = False
    # A check with `alpha` (down until the first success) cannot run on this host, so the server stays down.
    unproven: bool = False
    checks_left_out: int = 0  # the number of checks whose scripts cannot run on this host
    source: str = ""  # the pool that it comes from, such as "dns NAME"; only a running daemon sets it
    departure: Departure = Departure.NONE
    is_from_table: bool = False  # only the kernel's table knows it, so its weight may be a multiplied one
    awaits_dns: bool = False  # it comes from the saved pools, and DNS has not replied since the start
    where: Span | None = field(default=None, compare=False)

    @property
    def block_name(self) -> str:
        return "backup_real_server" if self.is_backup else "real_server"

    @property
    def label(self) -> str:
        """Its name in messages about the file."""
        return str(self.endpoint)

    @property
    def is_pattern(self) -> bool:
        """Whether this is a `dns_pool`: not a server itself, but the pattern for the pool's members."""
        return False

    @property
    def is_registered(self) -> bool:
        return self.source.startswith(REGISTERED)

    @property
    def is_leaving(self) -> bool:
        """Whether it has left its source, and gets no new connections."""
        return self.departure in (Departure.DRAINING, Departure.ENDED)

    @property
    def counts_for_pool_size(self) -> bool:
        """Whether the server counts for the size of the pool. `depool_threshold` and `failover_threshold` are
        percentages of that size."""
        return self.weight > 0 and not self.is_backup and self.departure is Departure.NONE

    @classmethod
    def on_open(cls, draft: Draft) -> None:
        """Copy the forwarding method as it is at this line, and create the context for the server's
        checks."""
        service = draft.parent
        assert service is not None
        for name in ("forwarding", "tunnel"):
            if name in service.values:
                draft.values[name] = service.values[name]
        endpoint = draft.head
        if endpoint.port == 0 and service.head.endpoint is not None:  # None with `fwmark` or `group`
            endpoint = Endpoint(endpoint.address, service.head.endpoint.port)
        top_level = service.parent.values if service.parent else {}
        draft.context = CheckContext(
            endpoint, top_level.get("track_files", NO_BLOCKS), top_level.get("bfd_instances", NO_BLOCKS)
        )

    @classmethod
    def on_close(cls, draft: Draft) -> None:
        cls.check_against_service(draft, str(draft.head.address))

    @classmethod
    def check_against_service(cls, draft: Draft, address: str) -> None:
        """Validate the thresholds, and the server's address family. `address` is for messages.

        If the virtual server has no family yet, this server sets it. A server of the other family is refused,
        with two exceptions:

        - A tunnel (TUN) can lead to either family.
        - An IPv4 server with FNAT in an IPv6 service is NAT64. That needs a `dpvs` block, which may come
          later in the file. So the draft only gets the entry "nat64_address", and `virtual_server_rules`
          decides.
        """
        if draft.values.get("lthreshold", 0) > draft.values.get("uthreshold", 0):
            draft.warn("thresholds", "IPVS refuses an lthreshold above the uthreshold", field="lthreshold")
        service = draft.parent
        assert service is not None
        if draft.values.get("forwarding") is Forwarding.TUN:
            return
        is_fullnat = draft.values.get("forwarding") is Forwarding.FNAT
        family = service.values.setdefault("family", draft.head.family)
        if family is Family.INET6 and draft.head.family is Family.INET and is_fullnat:
            draft.values["nat64_address"] = address
        elif family is not draft.head.family:
            draft.refuse(
                "family",
                f"{address} is not of the virtual server's family",
                "the server is left out",
            )


INHERITED: Final = tuple(keyword.into for keyword in keywords_of(RealServer) if keyword.inherit)


def build_real_server(draft: Draft, service: Mapping[str, Any], defaults: Mapping[str, Any]) -> RealServer:
    """Build a real server. `service` holds the final values of its virtual server, `defaults` those of
    global_defs. Ports stay as written: `virtual_server_rules` corrects them."""
    values = draft.values
    for name in (*INHERITED, "tunnel"):
        if name not in values and name in service:
            values[name] = service[name]
    values.setdefault("smtp_alert", defaults.get("smtp_alert", True))
    values["endpoint"] = draft.head
    draft.context.service_delay_loop = service["delay_loop"]
    outer = (values, service, defaults)
    checks = [build_check(check_draft, outer) for check_draft in values.pop("checks", ())]
    values["checks"] = tuple(part for check in checks if check is not None for part in check.expand())
    if checks and not values["checks"]:
        draft.warn("no-check-left", f"{draft.title} has no check left: it counts as always up")
    result: RealServer = build_block(draft)
    return result
