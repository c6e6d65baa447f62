"""Read-only views of virtual servers, real servers and checks, for users of the library.

They are copies of the internal model (`config.model`), so that the model can change between releases.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

# Not `keepalive_py.dataclasses`: users of the library apply their own tools to these classes.
from dataclasses import dataclass, field
from functools import cached_property
from types import MappingProxyType
from typing import Any, TypedDict

from keepalive_py.config import model
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.tools.json_schema import own_settings
from keepalive_py.health.messages.names import rs_name, vs_name

__all__ = ["Check", "DnsPool", "RealServer", "VirtualServer", "describe_service"]

Locator = Callable[[Span], Span]  # maps a position in a rendered text to the position in its template


@dataclass(frozen=True, kw_only=True)
class Check:
    """A health check. `kind` is the keyword of its block, such as HTTP_GET."""

    kind: str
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
    protocol: str | None
    fwmark: int | None
    group: str | None
    real_servers: tuple[RealServer, ...] = field(repr=False)
    dns_pools: tuple[DnsPool, ...] = field(repr=False)
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


class _Settings(Mapping[str, Any]):
    """The effective values of a block, by keyword. They are converted at the first use, because a large file
    has a million values."""

    def __init__(self, block: object) -> None:
        self._block = block

    @cached_property
    def _values(self) -> dict[str, Any]:
        return {keyword: _frozen(value) for keyword, value in own_settings(self._block).items()}

    def __getitem__(self, keyword: str) -> Any:
        return self._values[keyword]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return repr(self._values)


def _frozen(value: Any) -> Any:
    """Return a read-only copy of a JSON value."""
    if isinstance(value, dict):
        return MappingProxyType({key: _frozen(item) for key, item in value.items()})
    if isinstance(value, list):
        return tuple(map(_frozen, value))
    return value


class _Common(TypedDict):
    """The fields that all views have."""

    settings: Mapping[str, Any]
    file: str
    line: int


def _common(block: model.VirtualServer | model.RealServer | model.CheckConfig, locate: Locator) -> _Common:
    assert block.where is not None
    where = locate(block.where)
    return _Common(settings=_Settings(block), file=where.file, line=where.line)


def describe_service(vs: model.VirtualServer, locate: Locator) -> VirtualServer:
    """Return the view of a virtual server. The model lists a `dns_pool` as a real server (`is_pattern`)."""
    return VirtualServer(
        id=vs_name(vs),
        name=vs.name,
        address=None if vs.endpoint is None else str(vs.endpoint.address),
        port=None if vs.endpoint is None else vs.endpoint.port,
        protocol=None if vs.only_marks else vs.protocol.name,
        fwmark=vs.fwmark,
        group=vs.group,
        real_servers=tuple(_describe_server(vs, rs, locate) for rs in vs.real_servers if not rs.is_pattern),
        dns_pools=tuple(_describe_pool(rs, locate) for rs in vs.real_servers if rs.is_pattern),
        **_common(vs, locate),
    )


def _describe_server(vs: model.VirtualServer, rs: model.RealServer, locate: Locator) -> RealServer:
    return RealServer(
        id=rs_name(vs, rs.endpoint),
        address=str(rs.endpoint.address),
        port=rs.endpoint.port,
        weight=rs.weight,
        is_backup=rs.is_backup,
        checks=_describe_checks(rs, locate),
        **_common(rs, locate),
    )


def _describe_pool(pool: model.RealServer, locate: Locator) -> DnsPool:
    # The label of a pool begins with its DNS name.
    return DnsPool(name=pool.label.split()[0], checks=_describe_checks(pool, locate), **_common(pool, locate))


def _describe_checks(rs: model.RealServer, locate: Locator) -> tuple[Check, ...]:
    return tuple(Check(kind=check.KIND, **_common(check, locate)) for check in rs.checks)
