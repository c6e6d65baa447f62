"""The keywords for TLS in checks that also work without it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from keepalive_py.checkers.operations import StartTls
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.schema.declarations import Draft, OnMissingValue, keyword
from keepalive_py.config.schema.value_types import HostFile, Switch, Text

__all__ = ["TlsCheckConfig"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsCheckConfig(NetworkCheckConfig):
    SINCE: ClassVar[str] = "ours"

    tls: bool = keyword("tls", Switch(), default=False, doc="Require TLS, and accept any certificate.")
    tls_verify: bool = keyword(
        "tls_verify", Switch(), default=False,
        doc="Require at least TLS 1.2 and a valid certificate. The certificate must match sni_name if that "
        "is set, otherwise the server's address.",
    )  # fmt: skip
    tls_ca: str | None = keyword(
        "tls_ca", HostFile(), default=None, on_missing=OnMissingValue.ERROR,
        doc="File with the CA certificates for tls_verify; by default as for SSL_GET.",
    )  # fmt: skip
    sni_name: str | None = keyword(
        "sni_name", Text(), default=None, on_missing=OnMissingValue.ERROR,
        doc="Host name to send in the TLS handshake (SNI).",
    )  # fmt: skip

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        if draft.values["tls_ca"] is not None and not draft.values["tls_verify"]:
            draft.warn("ca-unused", "tls_ca has no effect without tls_verify", field="tls_ca", may_recur=True)

    @property
    def requires_tls(self) -> bool:
        return self.tls or self.tls_verify

    def handshake(self) -> StartTls:
        name = self.sni_name or None
        if name is None and self.tls_verify:
            name = str(self.target.address)
        return StartTls(
            self.connect_timeout, name, clean_close=True, verify=self.tls_verify, ca_file=self.tls_ca
        )
