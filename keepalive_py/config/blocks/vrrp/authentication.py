"""The blocks `authentication` and `auth_hmac` of `vrrp_instance`. Pure.

A `Draft` is a parsed block with its `values` by field name, and `finish_block` builds the dataclass from it.
`Draft.report` adds a diagnostic at the line that has set `field`.
"""

from __future__ import annotations

import string
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from keepalive_py.config.language.diagnostics import ExitClass, Grade
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, finish_block, keyword
from keepalive_py.config.schema.value_types import Choice, Integer, Text, words_of
from keepalive_py.config.secret import HIDDEN, Secret

__all__ = [
     "Authentication", "HmacAuthentication", "HmacKey", "check_authentication", "decode_key",
    "find_key_mistake",
]  # fmt: skip

PASSWORD_LENGTH: Final = 8
KEY_LENGTHS: Final = (32, 64)  # the minimum and the maximum, in bytes
HEX: Final = "hex:"
FILE: Final = "file:"


@dataclass(frozen=True, slots=True, kw_only=True)
class Authentication:
    """The block `authentication` (version 2, IPv4)."""

    type: str | None = keyword(
        "auth_type",
        Choice({"PASS": "PASS", "AH": "AH"}),
        default=None,
        doc="Kind of authentication: a password in the clear, or IPsec AH.",
    )
    password: Secret | None = keyword(
        "auth_pass",
        Text(limit=PASSWORD_LENGTH),
        default=None,
        secret=True,
        doc="Password; only its first 8 characters count.",
    )


@dataclass(frozen=True, slots=True)
class HmacKey:
    """A key and its ID in packets. If the key is in a `file`, `secret` is None until the daemon has read that
    file."""

    id: int
    secret: Secret | None = None
    file: str = ""

    def __str__(self) -> str:
        return f"{self.id} {words_of(FILE + self.file) if self.file else HIDDEN}"


@dataclass(frozen=True, slots=True)
class HmacKeyLine(Kind):
    """ID TEXT, ID hex:DIGITS, or ID file:PATH."""

    WORDS = 2  # after the keyword; the parser warns of further words
    IS_TEXT = True  # blanks, `!` and `#` can be a part of the value
    name: str = "ID TEXT, ID hex:DIGITS or ID file:PATH"

    def parse(self, line: LogicalLine) -> HmacKey:
        text = line.text(2)
        if text is None:
            raise BadValue(f"`{line.keyword}` needs an ID and a value", expected=self.name)
        number = Integer(1, 255).read(line.words[1].text)
        if text.startswith(FILE):
            return HmacKey(number, file=text.removeprefix(FILE))
        return HmacKey(number, Secret(text))

    def write(self, value: HmacKey) -> str:
        return str(value)


@dataclass(frozen=True, slots=True, kw_only=True)
class HmacAuthentication:
    """The block `auth_hmac`. `time_window` None: three advert intervals, at least 5 s."""

    keys: tuple[HmacKey, ...] = keyword(
        "key", HmacKeyLine(), default=(), repeated=True, secret=True,
        doc="A key of 32 to 64 bytes; the file has a text or `hex:DIGITS`.",
    )  # fmt: skip
    active_key: int = keyword(
        "active_key", Integer(1, 255), default=0, doc="ID of the key that signs the adverts of this node."
    )
    time_window: int | None = keyword(
        "time_window", Integer(1, 300), default=None, unit="s",
        doc="Maximum difference of clocks; by default three advert intervals, at least 5 s.",
    )  # fmt: skip
    compares_time: bool = keyword(
        "anti_replay", Choice({"time": True, "monotonic": False}), default=True,
        doc="How replayed adverts are recognized and refused: `time` uses their timestamp and sequence "
        "number, `monotonic` only their sequence number.",
    )  # fmt: skip
    mode: str = keyword(
        "mode", Choice({name: name for name in ("enforce", "permissive", "receive-only")}), default="enforce",
        doc="`enforce` sends and requires an HMAC. `permissive` sends one, but also accepts adverts without "
        "it. `receive-only` accepts the same adverts as `permissive`, but sends no HMAC.",
    )  # fmt: skip

    @property
    def can_sign(self) -> bool:
        return any(key.id == self.active_key for key in self.keys)

    @property
    def applies(self) -> bool:
        """Without its active key, the block is left out as in keepalived, unless it is to be enforced."""
        return self.can_sign or self.mode == "enforce"

    @property
    def missing_key(self) -> str:
        """The message for a block that cannot sign."""
        effect = "the instance waits in FAULT" if self.applies else "adverts are not authenticated"
        return f"auth_hmac has no usable key {self.active_key} (active_key): {effect}"


def decode_key(secret: Secret) -> bytes:
    """Return the bytes of a key; b"" if its hex digits are wrong."""
    if not secret.text.startswith(HEX):
        return secret.encode()
    words = secret.text.removeprefix(HEX).split()
    if not all(character in string.hexdigits for word in words for character in word):
        return b""
    return bytes(int(word[start : start + 2], 16) for word in words for start in range(0, len(word), 2))


def find_key_mistake(secret: Secret) -> str:
    """Describe why a key cannot be used; return "" if it can."""
    length = len(decode_key(secret))
    shortest, longest = KEY_LENGTHS
    return "" if shortest <= length <= longest else f"has {length} bytes, not {shortest} to {longest}"


def check_authentication(draft: Draft) -> None:
    """Build and validate both authentication blocks in the draft of a `vrrp_instance`.

    Repeated blocks are merged, so the parser has left them as drafts. This replaces each draft by the
    finished block, or by None if the block is unusable. `auth_hmac` takes precedence over `authentication`.
    """
    if "authentication" in draft.values:
        draft.values["authentication"] = finish_block(draft.values["authentication"])
    _check_hmac(draft)
    authentication = draft.values.get("authentication")
    if authentication is None:
        return
    if authentication.type == "AH" and draft.values.get("state") == "MASTER":
        draft.values["state"] = None  # the election decides the state instead
        draft.report(
            "state-with-ah",
            "state MASTER cannot be used with authentication AH: it is ignored",
            field="state",
            loses=False,
        )
    if authentication.type is None or authentication.password is None:
        draft.values["authentication"] = None
        if authentication.type is not None:
            # `exit_class` makes `-t` fail. With `may_recur`, a reload accepts this mistake in a further
            # instance if the running configuration has it already.
            draft.report(
                "no-password", "authentication has no auth_pass: adverts are not authenticated",
                field="authentication", exit_class=ExitClass.GENERAL, may_recur=True,
            )  # fmt: skip


def _check_hmac(draft: Draft) -> None:
    """Build the `auth_hmac` block, or leave it out if it does not apply."""
    values = draft.values
    block = values.get("hmac")
    if block is None:
        return
    hmac: HmacAuthentication = finish_block(block)
    authentication = values.get("authentication")
    if authentication is not None and authentication.type is not None:
        values["authentication"] = None
        draft.report(
            "two-authentications",
            "authentication has no effect with auth_hmac",
            field="authentication",
            loses=False,
        )
    hmac = replace(hmac, keys=tuple(_usable_keys(hmac, block)))
    if values.get("strict_mode") and hmac.mode != "enforce":
        hmac = replace(hmac, mode="enforce")
        draft.report(
            "strict-hmac", "auth_hmac has the mode enforce with strict_mode", field="strict_mode", loses=False
        )
    if not hmac.can_sign:
        block.report("no-active-key", hmac.missing_key, field="active_key", grade=Grade.UNFIT)
    values["hmac"] = hmac if hmac.applies else None


def _usable_keys(hmac: HmacAuthentication, block: Draft) -> Iterator[HmacKey]:
    """Yield the keys without invalid and duplicate ones, which are reported. A key in a file cannot be
    validated yet, and is kept."""
    known = set()
    for key in hmac.keys:
        mistake = "" if key.secret is None else find_key_mistake(key.secret)
        if mistake:
            block.report("hmac-key", f"auth_hmac key {key.id} {mistake}", field="keys")
        elif key.id in known:
            block.report("hmac-key", f"auth_hmac has two keys {key.id}: the first one is used", field="keys")
        else:
            known.add(key.id)
            yield key
