"""Read-only views of virtual servers, real servers and checks, for users of the library.

They are copies of the internal model (`config.model`), so that the model can change between releases.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal, NoReturn, TypedDict, cast

from keepalive_py.config import model
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import keywords_of
from keepalive_py.config.schema.value_types import Block
from keepalive_py.config.tools.json_schema import own_settings
from keepalive_py.health.messages.names import rs_name, vs_label

__all__ = [
    "Check",
    "CheckKind",
    "DnsPool",
    "Locator",
    "RealServer",
    "VirtualServer",
    "common_fields",
    "describe_checks",
    "describe_service",
]

CheckKind = Literal[
    "TCP_CHECK", "HTTP_GET", "SSL_GET", "MISC_CHECK", "SMTP_CHECK", "DNS_CHECK", "UDP_CHECK", "PING_CHECK",
    "FILE_CHECK", "BFD_CHECK", "TOA_CHECK", "AGENT_CHECK", "REDIS_CHECK", "EXPECT_CHECK", "PYTHON_CHECK",
    "MYSQL_CHECK", "PGSQL_CHECK", "LDAP_CHECK", "GRPC_CHECK",
]  # fmt: skip
ProtocolName = Literal["TCP", "UDP", "SCTP"]
Locator = Callable[[Span], Span]  # maps a position in a rendered text to the position in its template


@dataclass(frozen=True, kw_only=True)
class Check:
    """A health check. `kind` is the keyword of its block, such as HTTP_GET."""

    kind: CheckKind
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


@dataclass(frozen=True, kw_only=True)
class RealServer:
    """A `real_server` or `backup_real_server`. `id` is its name in the API, in results and in events."""

    id: str
    address: str
    port: int
    weight: int
    is_backup: bool
    checks: tuple[Check, ...] = field(repr=False)
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


@dataclass(frozen=True, kw_only=True)
class DnsPool:
    """A `dns_pool`. Only a running daemon knows its servers, which get these checks and settings."""

    name: str
    checks: tuple[Check, ...] = field(repr=False)
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


@dataclass(frozen=True, kw_only=True)
class VirtualServer:
    """A `virtual_server`. `id` is its name in the API, and `name` the value of its keyword `name`.

    It has either `address` and `port`, or a `fwmark`, or a `group`. With firewall marks, `protocol` is None.
    """

    id: str
    name: str | None
    address: str | None
    port: int | None
    protocol: ProtocolName | None
    fwmark: int | None
    group: str | None
    real_servers: tuple[RealServer, ...] = field(repr=False)
    dns_pools: tuple[DnsPool, ...] = field(repr=False)
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


class _Settings(Mapping[str, Any]):
    """The effective values of a block, by keyword. They are converted at the first use, because a large file
    has a million values.

    The block has the secrets, so a copy by `dataclasses.asdict` or `pickle` gets only the converted values.
    """

    def __init__(self, block: object) -> None:
        self._block = block

    @cached_property
    def _values(self) -> _ReadOnlyDict:
        return _frozen_block(own_settings(self._block), type(self._block))

    def __getitem__(self, keyword: str) -> Any:
        return self._values[keyword]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return repr(self._values)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._values.__reduce__()


class _ReadOnlyDict(dict[str, Any]):
    """Unlike a `MappingProxyType`, this can be copied, pickled and converted to JSON.

    `spellings` has values under the other names of their keywords. They can be looked up, but are not listed.
    """

    def __init__(self, values: Any = (), spellings: Mapping[str, Any] | None = None) -> None:
        super().__init__(values)
        self._spellings = spellings or {}

    def __missing__(self, keyword: str) -> Any:
        return self._spellings[keyword]

    def __contains__(self, keyword: object) -> bool:
        return super().__contains__(keyword) or keyword in self._spellings

    def get(self, keyword: str, default: Any = None) -> Any:
        return self[keyword] if keyword in self else default  # noqa: SIM401

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise TypeError("settings are read-only: change the files with an `Editor`")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return _ReadOnlyDict, (dict(self), self._spellings)


def _frozen_block(values: dict[str, Any], block: type) -> _ReadOnlyDict:
    """Return a read-only copy of the values of a block of this class."""
    keywords = keywords_of(block)
    inner = {each.name: each.kind.block for each in keywords if isinstance(each.kind, Block)}
    frozen = {name: _frozen(value, inner.get(name)) for name, value in values.items()}
    spellings = {
        alias: frozen[each.name] for each in keywords if each.name in frozen for alias in each.aliases
    }
    for each in keywords:
        if each.deprecated in frozen:  # that is the name of the keyword which replaces it
            spellings[each.name] = frozen[each.deprecated]
        elif (each.name, each.into) == ("fall", "retry") and "retry" in frozen:
            spellings["fall"] = frozen["retry"] + 1
    return _ReadOnlyDict(frozen, spellings)


def _frozen(value: Any, block: type | None = None) -> Any:
    """Return a read-only copy of a JSON value. `block` is the class of the blocks that it describes."""
    if isinstance(value, dict) and block is not None:
        return _frozen_block(value, block)
    if isinstance(value, dict):
        return _ReadOnlyDict({key: _frozen(item) for key, item in value.items()})
    if isinstance(value, list):
        return tuple(_frozen(item, block) for item in value)
    return value


class _Common(TypedDict):
    """The fields that all views have."""

    settings: Mapping[str, Any]
    file: str
    line: int


def common_fields(block: Any, locate: Locator) -> _Common:
    where = locate(block.where)
    return _Common(settings=_Settings(block), file=where.file, line=where.line)


def describe_service(vs: model.VirtualServer, locate: Locator) -> VirtualServer:
    """Return the view of a virtual server. The model lists a `dns_pool` as a real server (`is_pattern`)."""
    return VirtualServer(
        id=vs_label(vs),
        name=vs.name,
        address=None if vs.endpoint is None else str(vs.endpoint.address),
        port=None if vs.endpoint is None else vs.endpoint.port,
        protocol=None if vs.only_marks else cast(ProtocolName, vs.protocol.name),
        fwmark=vs.fwmark,
        group=vs.group,
        real_servers=tuple(_describe_server(vs, rs, locate) for rs in vs.real_servers if not rs.is_pattern),
        dns_pools=tuple(_describe_pool(rs, locate) for rs in vs.real_servers if rs.is_pattern),
        **common_fields(vs, locate),
    )


def _describe_server(vs: model.VirtualServer, rs: model.RealServer, locate: Locator) -> RealServer:
    return RealServer(
        id=rs_name(vs, rs.endpoint),
        address=str(rs.endpoint.address),
        port=rs.endpoint.port,
        weight=rs.weight,
        is_backup=rs.is_backup,
        checks=describe_checks(rs.checks, locate),
        **common_fields(rs, locate),
    )


def _describe_pool(pool: model.RealServer, locate: Locator) -> DnsPool:
    # The label of a pool begins with its DNS name.
    name = pool.label.split()[0]
    return DnsPool(name=name, checks=describe_checks(pool.checks, locate), **common_fields(pool, locate))


def describe_checks(checks: Iterable[model.CheckConfig], locate: Locator) -> tuple[Check, ...]:
    return tuple(Check(kind=cast(CheckKind, check.KIND), **common_fields(check, locate)) for check in checks)
