"""SSL_GET: HTTP_GET over TLS. keepalived.conf(5).

The server's certificate is verified only with `tls_verify`. `connect_timeout` applies to the connection with
the handshake, to sending the request, and to reading the response.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.operations import REMAINING, Checker, StartTls
from keepalive_py.checkers.web.http import (
    HttpCheckConfig,
    HttpMessages,
    Request,
    Url,
    UrlSequence,
    at_most,
    http_get,
    sharing_key,
)
from keepalive_py.config.schema.declarations import Draft, OnMissingValue, keyword
from keepalive_py.config.schema.value_types import Block, HostFile, Switch

PORT: Final = re.compile(r":[0-9]*\Z")


@dataclass(frozen=True, slots=True, kw_only=True)
class SslUrl(Url):
    """One `url` block of SSL_GET."""

    tls_compliant: bool | None = keyword(
        "tls_compliant", Switch(), default=None, since="after 2.2.7", doc="Send close_notify for this url."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SslGet(HttpCheckConfig):
    """The SSL_GET block."""

    KIND: ClassVar[str] = "SSL_GET"
    SUMMARY: ClassVar[str] = "Request pages by HTTPS."
    EXAMPLE: ClassVar[str] = "virtualhost www.example.org; enable_sni; url {; path /health; }"
    GUIDE: ClassVar[str] = "[TLS](checks.md#tls)"
    SPEAKS: ClassVar[str] = "http"  # the protocol of the server that the test kit mocks
    MESSAGES: ClassVar = HttpMessages("SSL_CHECK")

    tls_compliant: bool = keyword(
        "tls_compliant",
        Switch(),
        default=False,
        since="after 2.2.7",
        doc="Send close_notify before closing the connection.",
    )
    tls_verify: bool = keyword(
        "tls_verify",
        Switch(),
        default=False,
        since="ours",
        doc="Require at least TLS 1.2 and a valid certificate. The certificate must match sni_name if that "
        "is set, otherwise the virtualhost, otherwise the server's address.",
    )
    tls_ca: str | None = keyword(
        "tls_ca",
        HostFile(),
        default=None,
        since="ours",
        on_missing=OnMissingValue.ERROR,
        doc="File with the CA certificates for tls_verify; by default `ca` of SSL, else those of the"
        " system. A reload reads the file again. While it is unreadable, servers keep their state.",
    )
    urls: tuple[SslUrl, ...] = keyword(
        "url", Block(SslUrl), repeated=True, default=(), doc="A request; all of them have to pass."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        HttpCheckConfig.on_finish(draft)
        if draft.values.get("tls_ca") is not None and not draft.values.get("tls_verify"):
            # `may_recur`: a reload may repeat this mistake if the running configuration has it already.
            draft.warn("ca-unused", "tls_ca has no effect without tls_verify", field="tls_ca", may_recur=True)


def sequence(config: SslGet) -> UrlSequence:
    """Return the state that the check keeps between runs: its requests, and its position among them."""
    # With the read timeout REMAINING, all reads of a response share one `connect_timeout`.
    requests = tuple(Request(config, url, REMAINING, hello(config, url)) for url in config.urls)
    return UrlSequence(requests)


def hello(config: SslGet, url: SslUrl) -> StartTls:
    """Return the TLS handshake for one url. The url's `tls_compliant` overrides that of the check."""
    clean_close = config.tls_compliant if url.tls_compliant is None else url.tls_compliant
    # The timeout REMAINING gives the handshake the time that connecting has left over.
    if config.tls_verify:
        name = certified_name(config, url)
        return StartTls(REMAINING, name, clean_close=clean_close, verify=True, ca_file=config.tls_ca)
    return StartTls(REMAINING, server_name(config, url), clean_close=clean_close)


def certified_name(config: SslGet, url: SslUrl) -> str:
    """Return the name that the certificate must have. It is sent as SNI, unless it is an address."""
    host = url.virtualhost or config.virtualhost or str(config.target)
    return config.sni_name or PORT.sub("", host).strip("[]")


def server_name(config: SslGet, url: SslUrl) -> str | None:
    """Return the host name for SNI, or None to send no SNI.

    Unlike in keepalived, the name can be the virtualhost that the check inherits from its real server.
    """
    if config.sni_name is not None:
        return config.sni_name
    if not config.enable_sni:
        return None
    name = url.virtualhost or config.virtualhost
    return PORT.sub("", name) if name else None


def identical_ssl(config: SslGet) -> object:
    """Return the sharing key: that of HTTP_GET and the TLS settings, or None for no sharing."""
    key = sharing_key(config)
    if key is None:  # the check does not have exactly one url
        return None
    return (key, config.tls_compliant, config.urls[0].tls_compliant, config.tls_verify, config.tls_ca)


# Checks with equal sharing keys share their runs. `at_most` returns the longest duration of a run.
CHECKER: Final = Checker(
    "SSL_GET", SslGet, http_get, sharing_key=identical_ssl, memory=sequence, at_most=at_most
)
