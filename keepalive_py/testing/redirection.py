"""Run the real health checks against the test's backends.

A checker is a generator that yields operations (connect, send, receive, ...) to the engine. `Redirection`
wraps each checker, and replaces the address in those operations with that of the backend. The checker itself
still sees the address of the configuration, and sends it in its Host header.

    checker --operation--> `_perform` --redirected operation--> engine --socket--> backend

If the kit does not speak a check's protocol, the checker does not run. The result is then derived from the
backend's *behaviour*, which the test sets to "serve", "fail", "blackhole" and so on (`_imitate_check`).

Besides servers that the test passes in, there are two kinds of backend:

- A *default* server (`Backend.is_kit_default`), which the kit creates for a target that the test has not
  named.
- A *described* server, which the kit builds from the test's `DescribedServer`. Only this kind declares the
  protocol that it stands for, such as "redis". `Backend.protocol` is "" for all other backends.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from functools import partial
from typing import Any, Final

from keepalive_py.checkers import REGISTRY, misc
from keepalive_py.checkers import operations as op
from keepalive_py.checkers.called.common import CalledCheck
from keepalive_py.checkers.called.python import PythonCheck
from keepalive_py.checkers.expect import ExpectCheck, Step
from keepalive_py.checkers.operations import ANYWHERE, Checker, Operation, Probe
from keepalive_py.checkers.toa import ToaCheck
from keepalive_py.checkers.web.http import HttpCheckConfig
from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.secret import Secret
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.testing.backends import Backend, Backends, kit_speaks
from keepalive_py.testing.checkout import Checkout
from keepalive_py.testing.programs import Programs
from keepalive_py.testing.sandbox import Sandbox
from keepalive_py.testing.servers import Server

__all__ = ["Redirection"]

Steps = Generator[Operation, Any, Any]
# The arguments of a checker's `probe`: (check,), or (check, memory) if the checker keeps state between runs.
Arguments = tuple[Any, ...]
RAW_OPERATIONS: Final = (op.SendSyn, op.Ping, op.RequestWithTcpOption)
ECHO: Final = (Step("send", Secret("ping")), Step("expect", "ping"))
MAX_REPLY_BYTES: Final = 4096
STATUS_CLASS: Final = slice(9, 10)  # the first digit of the status in b"HTTP/1.1 200"
TOA_CLIENTS: Final = {4: parse_address("198.18.0.1"), 6: parse_address("2001:db8::1")}


class Redirection:
    """Builds a registry of checkers whose operations go to the backends.

    `programs` decides whether the scripts and Python functions of checks really run. `checkout` maps paths in
    /etc/keepalived to the test's files. `sandbox` refuses each connection that was not allowed. Once it
    `is_powered_off`, the test has crashed this daemon, which must have no further effects.

    With `is_inline`, a calculation that the engine would run in a thread, such as a long search in a page,
    runs at once. The simulated host sets it on a virtual clock.
    """

    def __init__(
        self, backends: Backends, programs: Programs, sandbox: Sandbox, checkout: Checkout, *, is_inline: bool
    ) -> None:
        self._backends = backends
        self._programs = programs
        self._sandbox = sandbox
        self._checkout = checkout
        self._is_inline = is_inline

    def registry(self) -> dict[str, Checker]:
        # The engine creates one `memory` for each check and passes it to every run. Here it is the dictionary
        # `cache` of `_probe`.
        checkers = {
            kind: replace(checker, probe=partial(self._probe, checker), memory=lambda check: {})
            for kind, checker in REGISTRY.items()
            if checker.probe is not None
        }
        # Equal scripts normally share one run. Mocked ones must not: each follows its own server's backend.
        checkers["MISC_CHECK"] = replace(checkers["MISC_CHECK"], sharing_key=self._sharing_key_of_script)
        return checkers

    def _sharing_key_of_script(self, check: misc.MiscCheck) -> object:
        servers = (rs for vs in self._programs.config.virtual_servers for rs in vs.real_servers)
        if any(check in rs.checks and self._backends.wants_mock(rs, check) for rs in servers):
            return None
        return misc.sharing_key(check)

    def _probe(self, checker: Checker, check: CheckConfig, cache: dict[bool, Arguments]) -> Probe:
        """Run one check, and pass each of its operations through `_perform`."""
        assert checker.probe is not None
        backend = self._backends.for_check(check) if isinstance(check, NetworkCheckConfig) else None
        if backend is not None and isinstance(check, NetworkCheckConfig) and _lacks_dialogue(check, backend):
            self._sandbox.allow_check(backend.server.address, backend.server.port)
            return (yield from _imitate_check(backend, self._backends.blackhole, check))
        arguments = _cached_arguments(checker, check, backend, cache)
        running_check = arguments[0]
        # Drive the checker's generator by hand, as `yield from` would, but with `_perform` in between.
        probe = checker.probe(*arguments)
        try:
            operation = next(probe)
            while True:
                try:
                    result = yield from self._perform(operation, running_check, backend)
                except Exception as error:  # raise it inside the checker, as the engine would
                    operation = probe.throw(error)
                else:
                    operation = probe.send(result)
        except StopIteration as stop:
            verdict: Verdict = stop.value
            return verdict
        finally:
            probe.close()

    def _perform(self, operation: Operation, check: CheckConfig, backend: Backend | None) -> Steps:
        """Pass one operation to the engine, redirected if there is a backend, and return its result."""
        if isinstance(operation, op.Calculate) and self._is_inline:
            return operation.function()
        if isinstance(operation, op.StartTls):
            operation = self._tls_request(operation, backend)
        if isinstance(operation, op.Run):
            operation = replace(operation, script=self._checkout.script(operation.script))
            # A script that must not run counts as successful.
            if self._sandbox.is_powered_off or not self._programs.allow(operation.script):
                return op.Exit(status=0)
        if isinstance(operation, op.Call):
            return (yield from self._call_function(operation.check, backend))
        if backend is not None:
            # The sandbox allows the test's listeners anyway, but a backend that refuses is not listening.
            self._sandbox.allow_check(backend.server.address, backend.server.port)
            return (yield from _perform_at_backend(backend, self._backends.blackhole, operation, check))
        if isinstance(check, NetworkCheckConfig):
            self._allow_in_sandbox(operation, check)
        return (yield operation)

    def _call_function(self, check: CalledCheck, backend: Backend | None) -> Steps:
        """Perform a check that calls a function.

        A PYTHON_CHECK that really runs gets the address of its backend. For any other such check, the result
        is derived from the backend's protocol and behaviour.
        """
        is_real = (
            isinstance(check, PythonCheck) and self._programs.runs_checks and not self._sandbox.is_powered_off
        )
        if backend is None:
            return (yield op.Call(check)) if is_real else PASSED
        target = _backend_endpoint(backend, self._backends.blackhole)
        if is_real:
            return (yield op.Call(replace(check, target=target)))
        yield op.Connect(target, check.connect_timeout)
        is_described = bool(backend.protocol)
        if not is_described:
            return (yield from _verdict_by_behaviour(backend, check.connect_timeout))
        if isinstance(check, PythonCheck):
            # The kit cannot know which protocol the function speaks, so only the behaviour counts.
            if backend.server.behaviour == "serve":
                return PASSED
            return (yield from _verdict_by_behaviour(backend, check.connect_timeout))
        # The check must agree with the described server in protocol and TLS.
        if check.requires_tls:
            # Without `clean_close`, the engine does not exchange close_notify at the end.
            yield self._tls_request(replace(check.handshake(), clean_close=False), backend)
        check_protocol = check.EXTRA  # the package extra with the client library is named after the protocol
        if backend.protocol != check_protocol:
            return Failed(Reason.BAD_ANSWER, f"the server speaks {backend.protocol}")
        if backend.server.tls and not check.requires_tls:
            return Failed(Reason.TLS, "the server needs TLS")
        return (yield from _verdict_by_behaviour(backend, check.connect_timeout))

    def _tls_request(self, request: op.StartTls, backend: Backend | None) -> op.StartTls:
        """Return the TLS request for a backend. A certificate of the kit is trusted instead of the check's
        CA.
        """
        if backend is not None and backend.server.tls is None:
            return replace(request, verify=False)  # no TLS there, so do not ask for a CA file
        authority = backend.authority if backend else None
        return replace(
            request, ca_file=authority or (request.ca_file and self._checkout.path(request.ca_file))
        )

    def _allow_in_sandbox(self, operation: Operation, check: NetworkCheckConfig) -> None:
        """Open the sandbox for a check of loopback, or of an address that the test has named."""
        host = str(check.target.address)
        if check.target.address.is_loopback or self._sandbox.is_in_reach(host, port=None):
            self._sandbox.allow_check(host, check.target.port)
            self._sandbox.allow_check(host, 0)  # a raw socket sends to port 0
            self._sandbox.allows_raw_sockets |= isinstance(operation, RAW_OPERATIONS)
        if check.bindto is not None:
            for port in (0, check.bind_port):
                self._sandbox.allow_check(str(check.bindto), port)


def _cached_arguments(
    checker: Checker, check: CheckConfig, backend: Backend | None, cache: dict[bool, Arguments]
) -> Arguments:
    """Return the arguments of the checker's `probe`, which must stay the same between runs.

    Digest and regex apply only to pages that the test has set, and it can set them between two runs. So
    `cache` has one entry for each value of `Backend.has_custom_pages`.
    """
    has_custom_pages = backend is None or backend.has_custom_pages
    if has_custom_pages not in cache:
        adapted = check if backend is None else _relax_check(check, backend)
        cache[has_custom_pages] = (adapted,) if checker.memory is None else (adapted, checker.memory(adapted))
    return cache[has_custom_pages]


def _relax_check(check: Any, backend: Backend) -> Any:
    """Return the check without the conditions that its backend cannot meet."""
    if backend.is_kit_default and getattr(check, "proxy_protocol", None):
        check = replace(check, proxy_protocol=None)
    if isinstance(check, HttpCheckConfig) and not backend.has_custom_pages:
        return replace(check, urls=tuple(replace(url, digest=None, regex=None) for url in check.urls))
    if isinstance(check, ExpectCheck) and backend.is_kit_default:
        return replace(check, dialogue=ECHO if backend.server.kind == "tcp" else ())
    if isinstance(check, ToaCheck) and check.client is None:
        # Fix the client, which is otherwise random, so that `_perform_at_backend` can put it into the reply.
        # The empty `layout` selects the default TCP option for the target's IP version, which fits this
        # client.
        return replace(check, client=TOA_CLIENTS[check.target.address.version], layout="")
    return check


def _backend_endpoint(backend: Backend, blackhole: Server | None) -> Endpoint:
    server = blackhole if blackhole and backend.server.behaviour == "blackhole" else backend.server
    return Endpoint(parse_address(server.address), server.port)


def _lacks_dialogue(check: NetworkCheckConfig, backend: Backend) -> bool:
    """Tell whether the check must be imitated, because its backend only stands for a server of its protocol.

    If the kit does not speak the check's protocol, the backend decides:

    - A default server, or one that is described with this protocol: the check is imitated.
    - A server that is described with another protocol: the checker runs, and should fail.
    - The test's own server: the checker runs, because that server may really speak the protocol.
    """
    protocol = check.server_protocol()
    if kit_speaks(protocol) or isinstance(check, CalledCheck):
        return False  # the kit has a dialogue for the protocol, or `_call_function` handles the check
    is_described_as_such = backend.protocol == protocol
    return backend.is_kit_default or is_described_as_such


def _imitate_check(backend: Backend, blackhole: Server | None, check: NetworkCheckConfig) -> Probe:
    """Connect to a backend, and return the check result that corresponds to its behaviour."""
    target = _backend_endpoint(backend, blackhole)
    if check.OVER_UDP:
        yield op.OpenDatagram(target)
    else:
        yield op.Connect(target, check.connect_timeout)
    verdict: Verdict = yield from _verdict_by_behaviour(backend, check.connect_timeout)
    return verdict


def _verdict_by_behaviour(backend: Backend, timeout: float) -> Steps:
    """Send an HTTP request in place of an unknown protocol, and derive a result from the reaction."""
    yield op.Send(b"GET / HTTP/1.0\r\n\r\n", timeout)
    if not (yield op.Receive(MAX_REPLY_BYTES, timeout)):
        return Failed(Reason.CLOSED, "the backend closed the connection")
    return Failed(Reason.BAD_ANSWER, "set to fail") if backend.server.behaviour == "fail" else PASSED


def _perform_at_backend(
    backend: Backend, blackhole: Server | None, operation: Operation, check: CheckConfig
) -> Steps:
    """Perform one operation against a backend, and return its result.

    Operations with raw sockets are imitated by ordinary connections, which need no privileges.
    """
    target = _backend_endpoint(backend, blackhole)
    if isinstance(operation, op.Connect | op.OpenDatagram):
        return (yield replace(operation, target=target, source=ANYWHERE))
    if isinstance(operation, op.SendSyn):
        return (yield op.Connect(target, operation.timeout))
    if isinstance(operation, op.Ping):
        # A ping succeeds at once, with a round trip of 0 s. Only at a black hole does it time out.
        if backend.server.behaviour == "blackhole":
            yield op.Connect(target, operation.timeout)
        return 0.0
    # The kit's default servers do not speak TLS, so the handshake is skipped.
    if isinstance(operation, op.StartTls) and backend.is_kit_default:
        return None
    if isinstance(operation, op.RequestWithTcpOption):
        assert isinstance(check, ToaCheck)
        yield op.Connect(target, operation.timeout, data=operation.request)
        reply: bytes = yield op.Receive(operation.limit)
        # Loopback has no module that reads the option, so a page that works counts as showing the client.
        is_success = reply[STATUS_CLASS] == b"2"
        return reply + f" {check.client}".encode() if is_success else reply
    return (yield operation)
