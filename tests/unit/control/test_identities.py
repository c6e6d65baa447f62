"""No request gets more than its sender's role allows, however its path is spelt.

The API on TCP and the port of the dashboard are asked on real sockets. Each resource is replaced by one
that notes that it ran, so a test does not depend on what the answer looks like.
"""

from __future__ import annotations

import asyncio
import dataclasses
import re
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from control_rig import FakeHost, rest_of
from hypothesis import given, settings
from hypothesis import strategies as st

from keepalive_py.cli.proxy import Proxy
from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.control.http import application, server
from keepalive_py.control.http.caller import Role
from keepalive_py.control.http.resource import Call, Resource, Response
from keepalive_py.control.http.tcp_listener import TcpListener
from keepalive_py.control.http.unix_socket import ControlSocket
from keepalive_py.control.resources import RESOURCES
from keepalive_py.net import Endpoint, parse_address

READER, OPERATOR, PAGE = "the-token-of-a-reader", "the-token-of-an-operator", "the-token-of-a-page"
REQUESTS = 400  # drawn requests, each sent by every identity

DECLARED = [(each.method, re.sub("{.*?}", "7", each.path)) for each in RESOURCES]
API = [each for each in DECLARED if each[1].startswith("/v1")]  # the page alone has as many paths
METHODS = ["GET", "POST", "DELETE", "HEAD", "OPTIONS", "PUT", "TRACE", "get", "X"]
PREFIXES = ["/page", "/page/app.js", "/page/x", "/session", "/v1/live", "/v1", "/.", "", "http://x"]
DOTS = ["..", "../..", ".", "%2e%2e", "%2E%2e/%2e%2E", ".%2e", "%252e%252e", "..;", "%c0%ae%c0%ae", "..%00"]
SLASHES = ["/", "//", "%2f", "%2F", "\\", "%5c", "%252f", "/./"]
ENDS = ["/", "//", "?", "?x=1", "?/../..", "#", "%00", "%20", "/..", "/../../page/app.js", ";a", ".js", "%3f"]
NO_TOKENS = ["", "Bearer", "Bearer ", "Bearer x", "Basic eDp4", "bearer null", "Bearer the-token-of-a-"]


@dataclass(frozen=True)
class Identity:
    name: str
    role: Role
    by_proxy: bool = False
    token: str = ""


IDENTITIES = (
    Identity("nobody", Role.NOBODY),
    Identity("another local user", Role.NOBODY, by_proxy=True),
    Identity("reader", Role.READER, token=READER),
    Identity("operator", Role.OPERATOR, token=OPERATOR),
    Identity("user of the page", Role.OPERATOR, by_proxy=True, token=PAGE),
)


@dataclass
class Listeners:
    """`ran` has the resources that the last request reached."""

    api: int = 0
    proxy: int = 0
    ran: list[Resource] = field(default_factory=list)
    mistakes: list[str] = field(default_factory=list)

    def noting(self, resource: Resource) -> Resource:
        async def handle(_call: Call) -> Response:
            self.ran.append(resource)
            return {}

        body = None if resource.body is None else ()
        return dataclasses.replace(resource, handler=handle, query=(), body=body)

    async def ask(self, identity: Identity, method: str, target: str, no_token: str = "") -> int:
        """Return the status, 0 for a request that is not answered."""
        self.ran.clear()
        port = self.proxy if identity.by_proxy else self.api
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        authorization = f"Bearer {identity.token}" if identity.token else no_token
        header = f"Authorization: {authorization}\r\n" if authorization else ""
        host = f"Host: 127.0.0.1:{port}\r\nConnection: close\r\n"
        writer.write(f"{method} {target} HTTP/1.1\r\n{host}{header}\r\n".encode())
        answer = await rest_of(reader)
        writer.close()
        return int(answer.split()[1]) if answer else 0


@pytest.fixture
async def listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Listeners]:
    made = Listeners()
    monkeypatch.setattr(server, "RESOURCES", tuple(map(made.noting, RESOURCES)))
    monkeypatch.setattr(application, "REFUSAL_DELAY", 0.0)
    # A response that happened to be slow would be shared, and the next request would not reach its resource.
    monkeypatch.setattr("keepalive_py.control.http.response_cache.MIN_COST", float("inf"))
    tokens = tmp_path / "tokens"
    tokens.write_text(f"grafana read-only {READER}\nalice operator {OPERATOR}\n")
    tokens.chmod(0o600)

    def complain(where: str, error: Exception) -> None:
        made.mistakes.append(f"{where}: {error!r}")

    control = ControlSocket(AsyncMock(return_value=FakeHost()), complain)
    control.open(str(tmp_path / "control.sock"))
    proxy = Proxy(str(tmp_path / "control.sock"))
    proxy.sessions.add(PAGE)
    dashboard = await proxy.listen()
    made.proxy = dashboard.port
    remote = TcpListener(FakeHost(), complain)
    made.api = free_port()
    await remote.configure(
        ControlApi(listen=Endpoint(parse_address("127.0.0.1"), made.api), tokens=str(tokens))
    )
    yield made
    await remote.close()
    await dashboard.close()
    await control.close()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return int(listening.getsockname()[1])


@pytest.mark.slow
@pytest.mark.parametrize("identity", IDENTITIES, ids=lambda each: each.name)
async def test_each_identity_reaches_what_its_role_allows(listeners: Listeners, identity: Identity) -> None:
    for resource in RESOURCES:
        status = await listeners.ask(identity, resource.method, re.sub("{.*?}", "7", resource.path))
        if identity.role >= resource.role:
            assert (status, listeners.ran) == (200, [resource])
        else:
            refusal = 401 if identity.role is Role.NOBODY else 403
            assert (status, listeners.ran) == (refusal, []), resource.path


@st.composite
def requests(draw: st.DrawFn) -> tuple[str, str, str]:
    """A method, a path with up to two changes, and a header for those who have no token."""
    method, path = draw(st.sampled_from(API) | st.sampled_from(DECLARED))
    for change in draw(
        st.lists(st.sampled_from(["detour", "detour", "slash", "letter", "end", "method"]), max_size=2)
    ):
        slash = draw(st.sampled_from(SLASHES))
        if change == "detour":
            path = draw(st.sampled_from(PREFIXES)) + slash + draw(st.sampled_from(DOTS)) + path
        elif change == "slash":
            path = path.replace("/", slash)
        elif change == "letter":
            place = draw(st.integers(0, len(path) - 1))
            path = f"{path[:place]}%{ord(path[place]):02x}{path[place + 1 :]}"
        elif change == "end":
            path += draw(st.sampled_from(ENDS))
        else:
            method = draw(st.sampled_from(METHODS))
    return method, path, draw(st.sampled_from(NO_TOKENS))


def drawn_requests() -> list[tuple[str, str, str]]:
    """Draw first and ask later: each example of its own would need an event loop of its own."""
    drawn: list[tuple[str, str, str]] = []

    @settings(max_examples=REQUESTS, derandomize=True, deadline=None, database=None)
    @given(requests())
    def draw(request: tuple[str, str, str]) -> None:
        drawn.append(request)

    draw()
    return drawn


@pytest.mark.slow
async def test_no_spelling_of_a_request_gets_more_than_its_role_allows(listeners: Listeners) -> None:
    reached = 0
    for request in drawn_requests():
        for identity in IDENTITIES:
            status = await listeners.ask(identity, *request)
            assert status < 500, (identity, request)
            assert all(each.role <= identity.role for each in listeners.ran), (identity, request)
            assert listeners.ran or not 200 <= status < 300, (identity, request)
            reached += len(listeners.ran)
    assert reached > REQUESTS / 20  # enough of them came through to mean something
    assert listeners.mistakes == []
