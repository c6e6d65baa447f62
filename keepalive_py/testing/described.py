"""Real servers that the test describes independently of the configuration (the argument `servers`).

The kit's default backends adapt to the checks, so that every check passes. Described servers do not adapt,
and no other server exists. So a wrong address, port or path in the configuration makes its check fail.
"""

from __future__ import annotations

import ssl
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.tcp import TcpCheck
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.model import Config
from keepalive_py.net import Endpoint, parse_endpoint
from keepalive_py.testing.application import Application, ApplicationServer, is_application
from keepalive_py.testing.backends import (
    DATAGRAM_KINDS,
    Backend,
    BackendChoice,
    Backends,
    Target,
    kit_speaks,
    raise_descriptor_limit,
    server_kind,
    target_of,
)
from keepalive_py.testing.dialogues import Answer
from keepalive_py.testing.sandbox import Sandbox, inside
from keepalive_py.testing.servers import CERTIFICATE, DatagramServer, Server, self_signed
from keepalive_py.testing.spellings import canonical, choose

__all__ = ["DescribedBackends", "DescribedServer", "create_backends"]


def _server_kinds() -> dict[str, str]:
    """Map each protocol that a `DescribedServer` can have to the `Server.kind` that imitates it.

    The kind selects how the test server answers. It has the name of the protocol, except for these:

    - "lines", for the protocol "tcp", answers line by line.
    - "opaque" stands for a protocol over TCP that the kit does not speak, and "udp" for one over UDP.
    """
    kinds = {"http": "http", "tcp": "lines"}
    for checker in REGISTRY.values():
        check = checker.config
        if issubclass(check, NetworkCheckConfig) and not check.PORTLESS:
            protocol = check.server_protocol()
            is_opaque = not kit_speaks(protocol) and not check.OVER_UDP
            kinds.setdefault(protocol, "opaque" if is_opaque else server_kind(check))
    return kinds


KINDS: Final = _server_kinds()
# The name in the certificate of a server with `tls=True`.
NO_NAME: Final = "unnamed.invalid"

Page = str | bytes | int | Answer


@dataclass(frozen=True, slots=True)
class DescribedServer:
    """What listens at ADDRESS:PORT. Raises ValueError for a description that no server can have.

    - `pages`: a body, a status or an Answer for each path. Any other path gets 404.
    - `app`: an aiohttp or ASGI application that answers in place of `pages`.
    - `tls`: True for a certificate with a placeholder name, a string for a certificate with that name, or the
      server's own context. The checks trust the certificates that the kit creates.
    - `proxy_protocol`: the server requires the PROXY header, of v1 or v2.

    `endpoint` is `10.0.0.1:80` or `[2001:db8::1]:80`; a host with several ports has a description for each.
    `protocol` is `http` (the default), `tcp`, `smtp`, `redis`, `agent`, `dns`, `udp`, `mysql`, `pgsql`,
    `ldap` or `grpc`.

    For `tcp`, `pages` maps a received line to its reply. The key `""` sets the default page of `http`, the
    greeting of `tcp`, and the reply of `agent` and `udp`. An `app` can also test the virtual host. True or a
    name in `tls` needs the program `openssl`.

    Described servers have no STARTTLS, and Redis accepts any password. An application sees the scheme `http`,
    as behind a proxy.
    """

    endpoint: str
    protocol: str = "http"
    pages: Mapping[str, Page] = field(default_factory=dict)
    app: Application | None = None
    tls: bool | str | ssl.SSLContext = False
    proxy_protocol: bool = False

    def __post_init__(self) -> None:
        # `choose` normalizes the spelling, and raises for an unknown protocol.
        object.__setattr__(self, "protocol", choose("protocol", self.protocol, KINDS))
        if self.target.is_datagram and (self.tls or self.proxy_protocol):
            raise ValueError(f"{self.endpoint}: a server over UDP has neither TLS nor a PROXY header")
        if self.app is not None and not is_application(self.app):
            raise ValueError(f"{self.endpoint}: `app` is no application of aiohttp or ASGI")
        if self.app is not None and (self.pages or self.protocol != "http"):
            raise ValueError(f"{self.endpoint}: `app` is for the protocol http, in place of `pages`")

    @property
    def target(self) -> Target:
        # `canonical` gives "10.0.0.1:80" or "TCP 10.0.0.1:80".
        _, _, without_protocol = canonical(self.endpoint).rpartition(" ")
        address = without_protocol.rpartition(":")[0]
        try:
            is_ipv6_without_brackets = ":" in address and not address.startswith("[")
            if is_ipv6_without_brackets:
                raise ValueError
            endpoint = parse_endpoint(without_protocol)
        except ValueError:
            raise ValueError(f"{self.endpoint} is not as 10.0.0.1:80 or [2001:db8::1]:80") from None
        return Target(endpoint, KINDS[self.protocol] in DATAGRAM_KINDS)


class _Absence(NamedTuple):
    """The two facts that decide how a check of an undescribed target fails."""

    is_datagram: bool
    host_exists: bool  # another server is described at its address


class DescribedBackends(Backends):
    """The backends for a list of `DescribedServer`.

    A check of any other port of a described address is refused. A check of any other address gets no answer.
    """

    def __init__(self, servers: Iterable[DescribedServer]) -> None:
        super().__init__({})
        self._described: dict[Target, DescribedServer] = {}
        for server in servers:
            if not isinstance(server, DescribedServer):
                raise TypeError(f"`servers` is a list of DescribedServer, and has {server!r}")
            if self._described.setdefault(server.target, server) is not server:
                raise ValueError(f"{server.endpoint} is described twice")
        self._addresses = {target.endpoint.address for target in self._described}
        self._absent: dict[_Absence, Backend] = {}
        self._contexts: dict[str, ssl.SSLContext] = {}  # by the name in the certificate
        self._certificates: tempfile.TemporaryDirectory[str] | None = None
        self._sandbox = Sandbox()

    async def configure(self, config: Config, sandbox: Sandbox) -> None:
        # Only the first call starts servers, because they do not depend on the configuration. That call also
        # sets `blackhole`, a TCP server that never answers.
        if self.blackhole is not None:
            return
        self._sandbox = sandbox
        with inside(None):  # the servers belong to the test, so they start outside the daemon's sandbox
            raise_descriptor_limit()
            await self._open_blackhole()
            assert self.blackhole is not None
            silent = DatagramServer(kind="udp")
            await silent.hang()
            for target, description in self._described.items():
                self._backends[target] = await self._start(description)
            # An unknown address is silent. A known address refuses, as a server does that was never started.
            absent = {
                _Absence(is_datagram=False, host_exists=False): self.blackhole,
                _Absence(is_datagram=False, host_exists=True): Server(),
                _Absence(is_datagram=True, host_exists=False): silent,
                _Absence(is_datagram=True, host_exists=True): DatagramServer(kind="udp"),
            }
            self._absent = {key: Backend(server, is_kit_default=False) for key, server in absent.items()}

    async def _start(self, description: DescribedServer) -> Backend:
        name = str(description.target.endpoint)
        kind = KINDS[description.protocol]
        tls = description.tls
        server: Server
        if description.app is not None:
            server = ApplicationServer(await self._handlers_of(description.app), name)
        else:
            server_class = DatagramServer if kind in DATAGRAM_KINDS else Server
            server = server_class(kind=kind, name=name)
        if kind in ("http", "lines"):
            server.answers[""] = Answer(404, b"")  # for all other paths; with "lines", an empty greeting
        server.answers.update({path: _answer(page) for path, page in description.pages.items()})
        server.proxy_protocol = bool(description.proxy_protocol)
        server.is_strict = True  # it reads the request line as a real web server does
        # With `is_kit_default=False`, checks keep their TLS handshake and PROXY header, as configured.
        backend = Backend(server, is_kit_default=False)
        backend.protocol = description.protocol
        if isinstance(tls, ssl.SSLContext):
            server.tls = tls
        elif tls:
            server.tls, backend.authority = self._certify(tls if isinstance(tls, str) else NO_NAME)
        await server.serve()
        return backend

    def _certify(self, name: str) -> tuple[ssl.SSLContext, str]:
        """Return the context of a server, and the file that verifies its certificate."""
        self._certificates = self._certificates or tempfile.TemporaryDirectory(prefix="keepalive-")
        directory = Path(self._certificates.name, name)
        if name not in self._contexts:
            directory.mkdir()
            self._contexts[name] = self_signed(directory, name)
        return self._contexts[name], str(directory / CERTIFICATE)

    def for_check(self, check: NetworkCheckConfig) -> Backend | None:
        """Return the backend of a check. The first of these cases applies:

        1. The target is described: its backend. A ping takes any backend at its address.
        2. The test's `reach` allows the target: None, so the check goes to the real target.
        3. Another server is described at that address: a backend that refuses.
        4. Otherwise: a backend that never answers.
        """
        address = check.target.address
        port = None if check.PORTLESS else check.target.port
        backend = super().for_check(check)
        if backend is not None or self._sandbox.is_in_reach(str(address), port):
            return backend
        return self._absent[_Absence(target_of(check).is_datagram, host_exists=address in self._addresses)]

    def _fallback_backend(self, endpoint: Endpoint) -> Backend | None:
        """Return the backend for a real server that is not described under its endpoint.

        A server without a port takes any backend of its address. Otherwise it is treated as a TCP_CHECK of
        that endpoint would be.
        """
        on_host = None if endpoint.port else super()._fallback_backend(endpoint)
        return on_host or self.for_check(TcpCheck(target=endpoint))

    def is_absent(self, endpoint: Endpoint, *, is_datagram: bool | None) -> bool:
        """Tell whether nothing listens there. `is_datagram=None` asks for any protocol and port."""
        if self._sandbox.is_in_reach(str(endpoint.address), endpoint.port or None):
            return False
        if not endpoint.port or is_datagram is None:
            return endpoint.address not in self._addresses
        return Target(endpoint, is_datagram) not in self._described

    async def aclose(self) -> None:
        for backend in (*self._backends.values(), *self._absent.values()):
            await backend.server.aclose()
        await super().aclose()
        if self._certificates is not None:
            self._certificates.cleanup()


def create_backends(
    backends: BackendChoice | Mapping[str, BackendChoice] | None, servers: Iterable[DescribedServer] | None
) -> Backends | None:
    """Return the backends for the arguments of `run_daemon`. Raises TypeError, ValueError."""
    if servers is not None and backends is not None:
        raise TypeError("give either `servers` or `backends`")
    if servers is not None:
        return DescribedBackends(servers)
    return None if backends is None else Backends(backends)


def _answer(page: Page) -> Answer:
    if isinstance(page, Answer):
        return page
    if isinstance(page, int):
        return Answer(page, b"")
    return Answer(body=page.encode() if isinstance(page, str) else page)
