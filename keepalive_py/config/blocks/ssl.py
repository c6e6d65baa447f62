"""The top-level block `SSL { }`: the client certificate of checks. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import OnDuplicate, OnMissingValue, keyword
from keepalive_py.config.schema.value_types import HostFile, Text
from keepalive_py.config.secret import Secret


@dataclass(frozen=True, slots=True)
class SslFiles:
    """The client certificate of checks."""

    password: Secret | None = keyword(
        "password",
        Text(),
        default=None,
        on_duplicate=OnDuplicate.WARNS,
        on_missing=OnMissingValue.ERROR,
        secret=True,
        doc="Passphrase of the private key.",
    )
    ca: str | None = keyword(
        "ca",
        HostFile(),
        default=None,
        on_duplicate=OnDuplicate.WARNS,
        on_missing=OnMissingValue.ERROR,
        doc="File with CA certificates, for checks with `tls_verify`.",
    )
    certificate: str | None = keyword(
        "certificate",
        HostFile(),
        default=None,
        on_duplicate=OnDuplicate.WARNS,
        on_missing=OnMissingValue.ERROR,
        doc="File with the client certificate.",
    )
    key: str | None = keyword(
        "key",
        HostFile(),
        default=None,
        on_duplicate=OnDuplicate.WARNS,
        on_missing=OnMissingValue.ERROR,
        doc="File with the private key of the client certificate.",
    )
    where: Span | None = field(default=None, compare=False)
