"""The file of tokens for the API on TCP, with a line for each caller.

    # NAME    ROLE       TOKEN
    grafana   read-only  sha256:9f86d081884c7d65...
    alice     operator   kTq3...        (at least 20 characters)
    shop      operator   sha256:60303ae22b998861...  services=shop-https,shop-api

A token is written as it is, or as its SHA-256. With `services=` it is limited to the virtual servers with
these names. A word that begins with `#` starts a comment, except in the place of the token.
A file that other users can read or write is refused.
"""

from __future__ import annotations

import errno
import hashlib
import hmac
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, cast

from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.config.keywords.teams import NAME, NAME_RULE
from keepalive_py.config.language.characters import NotUtf8, clean_text, misleading_characters
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.model import Config
from keepalive_py.control.http.caller import Caller, Role
from keepalive_py.sources.secret_files import read_secret
from keepalive_py.text import encode_text

MIN_TOKEN_LENGTH: Final = 20  # characters
DIGEST_PREFIX: Final = "sha256:"
SERVICES_PREFIX: Final = "services="
ROLES: Final = {role.word: role for role in (Role.READER, Role.OPERATOR)}
TOKEN_POSITION: Final = 2  # among the words of a line
MAX_TOKENS: Final = 10_000  # lines
MAX_FILE_BYTES: Final = 4 << 20  # bytes


class BadTokens(Exception):
    """The file cannot be used. The message is for the operator."""


class NoTokens(BadTokens):
    """The file is missing or closed to this user, as is usual where the daemon does not run."""


@dataclass(frozen=True, slots=True)
class Token:
    digest: bytes
    caller: Caller


class Tokens:
    """The tokens of one file."""

    def __init__(self, tokens: list[Token]) -> None:
        self.tokens = tokens

    def find(self, text: str) -> Caller | None:
        """Return the caller of a token, or None.

        The loop never ends early, so that its time does not reveal which token matches, or how much of it.
        """
        digest = digest_of(text)
        caller: Caller | None = None
        for token in self.tokens:
            if hmac.compare_digest(token.digest, digest):
                caller = token.caller
        return caller


def digest_of(token: str) -> bytes:
    return hashlib.sha256(encode_text(token)).digest()


def read_tokens(path: str) -> Tokens:
    """Raises BadTokens."""
    try:
        text = clean_text(read_secret(path, MAX_FILE_BYTES).content)
    except OSError as error:
        error_type = NoTokens if error.errno in (errno.ENOENT, errno.EACCES) else BadTokens
        raise error_type(f"{path}: {error.strerror}") from None
    except NotUtf8 as error:
        raise BadTokens(f"{path} {error}") from None
    lines = [(number, words_of(line)) for number, line in enumerate(text.splitlines(), 1)]
    by_line = {number: parse_token(path, number, words) for number, words in lines if words}
    refuse_two_scopes(path, by_line)
    tokens = list(by_line.values())
    if len(tokens) > MAX_TOKENS:
        raise BadTokens(f"{path}: {len(tokens)} tokens, the limit is {MAX_TOKENS}")
    return Tokens(tokens)


def words_of(line: str) -> list[str]:
    """Return the words before the comment."""
    words = line.split()
    for position, word in enumerate(words):
        if word.startswith("#") and position != TOKEN_POSITION:
            return words[:position]
    return words


def examine_tokens(config: Config) -> Iterator[Diagnostic]:
    """Yield what is wrong with the tokens of a configuration that has a `control` block.

    `loses=False` says that no setting is ignored, so the warning is no reason to refuse a reload.
    """
    block = cast(ControlApi, config.extensions["control"][0])
    try:
        tokens = read_tokens(block.tokens)
    except NoTokens as error:
        yield Diagnostic(
            Severity.WARNING, "tokens", f"the tokens are not checked: {error}", block.where, loses=False
        )
        return
    except BadTokens as error:
        yield Diagnostic(Severity.ERROR, "tokens", str(error), block.where, exit_class=ExitClass.GENERAL)
        return
    for text in unknown_services(tokens, config):
        yield Diagnostic(Severity.WARNING, "tokens", f"{block.tokens}: {text}", block.where, loses=False)


def unknown_services(tokens: Tokens, config: Config) -> Iterator[str]:
    """Yield a sentence for each name behind `services=` that no virtual server has."""
    names = {vs.name for vs in config.virtual_servers}
    for token in tokens.tokens:
        for name in sorted(set(token.caller.services or ()) - names):
            yield f"{token.caller.name} is limited to `{name}`, but no service has that name"


def refuse_two_scopes(path: str, by_line: Mapping[int, Token]) -> None:
    """Raise BadTokens if a token has two lines with different services: only one of them would count."""
    first_lines: dict[bytes, int] = {}
    for number, token in by_line.items():
        first = first_lines.setdefault(token.digest, number)
        if by_line[first].caller.services != token.caller.services:
            raise BadTokens(f"{path}:{number}: line {first} has the same token with other services; keep one")


def parse_token(path: str, number: int, words: list[str]) -> Token:
    """Raises BadTokens."""
    # Refuse the first non-ASCII character that is invisible, or looks like a space or a quote.
    for _, character in misleading_characters(" ".join(words[1:])):
        raise BadTokens(f"{path}:{number}: remove the character {character}")
    services = None
    if len(words) > 3 and words[3].startswith(SERVICES_PREFIX):
        services = parse_services(path, number, words[3:])
    elif len(words) != 3:
        raise BadTokens(
            f"{path}:{number}: expected NAME ROLE TOKEN, found {len(words)} words; "
            f"only {SERVICES_PREFIX}NAME,NAME may follow"
        )
    name, role, token = words[:3]
    # Otherwise `services=...` would be taken for the token, which would be easy to guess and have no limit.
    if token.startswith(SERVICES_PREFIX):
        raise BadTokens(f"{path}:{number}: the token is missing before {SERVICES_PREFIX}")
    if role not in ROLES:
        raise BadTokens(f"{path}:{number}: `{role}` is not a role, use {' or '.join(ROLES)}")
    return Token(parse_digest(path, number, token), Caller(name, ROLES[role], services, is_token=True))


def parse_services(path: str, number: int, words: list[str]) -> frozenset[str]:
    """Read `services=NAME,NAME`, with or without blanks at the commas. Raises BadTokens."""
    names = [name.strip() for name in " ".join(words).removeprefix(SERVICES_PREFIX).split(",")]
    for position, name in enumerate(names, 1):
        # The message does not quote the word, because it may be a token in the wrong place.
        if not NAME.fullmatch(name):
            raise BadTokens(
                f"{path}:{number}: service {position} is not a name: use {NAME_RULE}; commas separate names"
            )
    return frozenset(names)


def parse_digest(path: str, number: int, token: str) -> bytes:
    if not token.startswith(DIGEST_PREFIX):
        if len(token) < MIN_TOKEN_LENGTH:
            raise BadTokens(f"{path}:{number}: the token has fewer than {MIN_TOKEN_LENGTH} characters")
        return digest_of(token)
    try:
        digest = bytes.fromhex(token.removeprefix(DIGEST_PREFIX))
    except ValueError:
        digest = b""
    if len(digest) != hashlib.sha256().digest_size:
        raise BadTokens(f"{path}:{number}: not a SHA-256 digest in hexadecimal")
    return digest
