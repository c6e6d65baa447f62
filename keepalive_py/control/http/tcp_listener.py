"""The API on TCP, with TLS and tokens, as the configuration's `control` block says.

Tokens and certificate are read again at each reload, also at a refused one. If the new tokens or the new
certificate cannot be used, the listener keeps the previous ones, so that an error at a reload locks no
operator out.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from typing import TYPE_CHECKING, Final, NamedTuple

from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.control.backend import Backend
from keepalive_py.control.http.connection_limits import ConnectionLimiter
from keepalive_py.control.http.errors import ErrorFunction
from keepalive_py.control.http.guesses import TokenAuthenticator
from keepalive_py.control.http.tokens import BadTokens, NoTokens, Tokens, read_tokens
from keepalive_py.control.http.unix_socket import load_server
from keepalive_py.errors import KeepaliveError
from keepalive_py.problem import Problem
from keepalive_py.system import disk, log
from keepalive_py.system.certificates import Validity, read_validity
from keepalive_py.system.conditions import Condition
from keepalive_py.system.entropy import Deferred
from keepalive_py.system.tls import create_context

if TYPE_CHECKING:
    from keepalive_py.control.http.server import Server

REMEDY: Final = "correct the files or the address of the block `control`"


class TokensFile(NamedTuple):
    """The result of reading a tokens file.

    `mistake` says why the file cannot be used, or is "". `modified_at` distinguishes two edits with the same
    mistake.
    """

    mistake: str = ""
    modified_at: int = 0
    is_missing: bool = False


async def inspect_tokens(path: str) -> TokensFile:
    def inspect() -> TokensFile:
        try:
            read_tokens(path)
        except NoTokens as error:
            return TokensFile(str(error), is_missing=True)
        except BadTokens as error:
            return TokensFile(str(error), os.stat(path).st_mtime_ns)
        return TokensFile()

    try:
        return await disk.run(path, inspect)
    except OSError as error:
        return TokensFile(describe(error))


class TcpListener:
    """The TCP listener of the API, with at most one listening socket. `block` is the configuration in
    effect."""

    def __init__(self, host: Backend, internal_error: ErrorFunction) -> None:
        self.host = host
        self.internal_error = internal_error
        self.block: ControlApi | None = None
        self.server: Server | None = None
        self.validity: Validity | None = None  # of the certificate that `server` presents
        self.authenticator = TokenAuthenticator(Tokens([]), log.event)
        self.condition = Condition()
        self._lock = asyncio.Lock()
        self._deferred = Deferred()  # postpones the listener until the kernel has random numbers for OpenSSL
        self._last_tokens_file: TokensFile | None = None  # as the last start or reload found it

    async def find_new_mistakes(self, block: ControlApi) -> list[str]:
        """Return why an edit of the tokens would not take effect. A file that was just as broken at the last
        start or reload does not hold up other changes."""
        file = await inspect_tokens(block.tokens)
        if not file.mistake or file == self._last_tokens_file:
            return []
        if file.is_missing and self.server is None:
            # Nothing listens yet, so no old token stays valid. The reload's own checks report a missing file.
            return []
        return [f"the tokens cannot be read, so a removed one would stay valid: {file.mistake}"]

    async def configure(self, block: ControlApi | None) -> None:
        """Listen as `block` says; not at all for None."""
        if block is None:
            await self.close()
        else:
            self._last_tokens_file = await inspect_tokens(block.tokens)
            await self._deferred.run(lambda: self._apply_with_retries(block))

    async def reread(self, block: ControlApi) -> None:
        """Read tokens and certificate again, after a refused reload.

        `_last_tokens_file` is not updated, so `find_new_mistakes` still reports a mistake in the tokens as
        new.
        """
        await self._deferred.run(lambda: self._apply_with_retries(block))

    async def _apply_with_retries(self, block: ControlApi) -> None:
        """Apply `block`. While that fails, `condition` reports a problem and retries."""
        # Cancel the earlier retries, but wait for a running attempt first: cancelling it could leave a socket
        # open.
        async with self._lock:
            await self.condition.pause()
        failure = Problem(
            "control_not_served", f"Cannot serve the control API on {block.listen}", remedy=REMEDY
        )
        await self.condition.keep(lambda: self._attempt(block), failure)

    async def _attempt(self, block: ControlApi) -> None:
        async with self._lock:
            try:
                await self._change(block)
            except (OSError, BadTokens) as error:
                effect = "; keeping the previous settings" if self.server is not None else ""
                raise KeepaliveError(f"{describe(error)}{effect}") from None

    async def _change(self, block: ControlApi) -> None:
        """Load tokens and certificate, and listen anew if the address has changed.

        Raises OSError, ssl.SSLError, BadTokens.
        """
        has_same_address = self.block is not None and self.block.listen == block.listen
        try:
            tokens = await disk.run(block.tokens, lambda: read_tokens(block.tokens))
            # Apply them at once: a bad certificate or address must not keep a removed token valid.
            self.authenticator.tokens = tokens
        finally:  # load a renewed certificate even if the tokens are bad
            # The path only selects the thread of `disk`, and names the job if the disk stalls.
            context, validity = await disk.run(block.tokens, lambda: read_certificate(block))
            if self.server is not None and has_same_address:
                configure_limits(self.server.limiter, block, context)
                self.validity = validity
        if not has_same_address:
            await self._replace_server(block, tokens, context)
            self.validity = validity
        self.block = block

    async def _replace_server(
        self, block: ControlApi, tokens: Tokens, context: ssl.SSLContext | None
    ) -> None:
        await load_server()  # imports the HTTP server, which is not loaded until it is needed
        from keepalive_py.control.http import server
        from keepalive_py.control.http.application import Api

        authenticator = TokenAuthenticator(tokens, log.event)
        api = Api(self.host, server.RESOURCES, authenticator.identify, self.internal_error)
        configure_limits(api.limiter, block, context)
        # Open the new listener before closing the old one, so that a failure leaves the old one running.
        started = await server.serve_tcp(api, block.listen)
        await self._stop()
        self.server = started
        self.authenticator = authenticator

    async def _stop(self) -> None:
        server = self.server
        self.server = None
        self.block = None
        self.validity = None
        if server is not None:
            await server.close()
            self.authenticator.close()

    async def close(self) -> None:
        await self._deferred.cancel()
        async with self._lock:
            await self.condition.end()
            await self._stop()


def configure_limits(limiter: ConnectionLimiter, block: ControlApi, context: ssl.SSLContext | None) -> None:
    """Apply to connections that are accepted from now on."""
    limiter.tls = context
    limiter.max_connections = block.connections


def read_certificate(block: ControlApi) -> tuple[ssl.SSLContext | None, Validity | None]:
    """Return the TLS context and its dates, or None for plain HTTP. Raises OSError, ssl.SSLError."""
    if not block.certificate:
        return None, None
    # Read a byte of each file before OpenSSL does, so that a stalled disk is reported with the right path.
    disk.touch(block.certificate, block.key)
    return create_context(block.certificate, block.key, is_server=True), read_validity(block.certificate)


def describe(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"certificate or key: {error.reason or error}"
    if isinstance(error, OSError):
        return f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror or error)
    return str(error)
