"""The top-level block `bfd_instance NAME { }`: a BFD session for BFD_CHECK. Pure.

It must be above the virtual_server whose BFD_CHECK uses it. Times are milliseconds in the file, seconds here.

A `Kind` reads and writes the value of one line. Its WORDS is the number of words after the keyword, beyond
which the parser warns. IS_TEXT says that blanks, `!` and `#` can be a part of the value.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from keepalive_py.config.blocks.track_file import WeightLine
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Draft,
    Keyword,
    Kind,
    MissingValue,
    extra_keyword,
    keyword,
    used_as,
)
from keepalive_py.config.schema.value_types import (
    Choice,
    Flag,
    Integer,
    IpAddress,
    Seconds,
    decimal,
    words_of,
)
from keepalive_py.config.secret import HIDDEN, Secret
from keepalive_py.net import Address, family_of

NAME_LIMIT: Final = 31
MAX_INTERVAL: Final = 4294967  # milliseconds
MAX_KEY_ID: Final = 255  # one byte in the packet


def _to_seconds(milliseconds: float) -> float:
    return round(milliseconds / 1000, 6)


@dataclass(frozen=True, slots=True)
class Milliseconds(Kind):
    """A time in milliseconds. The value is in seconds."""

    WORDS = 1
    low: int = 1
    name: str = "milliseconds"

    @property
    def range(self) -> str:
        return f"{self.low}..{MAX_INTERVAL}"

    def parse(self, line: LogicalLine) -> float:
        # A BadValue can carry a substitute for the invalid number. Convert that to seconds too.
        with used_as(_to_seconds):
            return _to_seconds(Seconds(self.low, MAX_INTERVAL, name=self.name).parse(line))

    def write(self, value: float) -> str:
        return decimal(value * 1000)


@dataclass(frozen=True, slots=True)
class BfdName(Kind):
    """The name of a bfd_instance."""

    WORDS = 1
    IS_TEXT = True
    name: str = "name"

    def parse(self, line: LogicalLine) -> str:
        text = line.text(1)
        if text is None:
            raise MissingValue(line.keyword, "a name")
        if len(text) > NAME_LIMIT:
            # `loses`: this counts as an ignored setting, for which a reload is refused.
            raise BadValue(f"`{text}` is longer than {NAME_LIMIT} characters", code="too-long", loses=True)
        return text


class Authentication(enum.IntEnum):
    """Authentication types, with the numbers of RFC 5880 section 4.1."""

    SIMPLE = 1
    KEYED_MD5 = 2
    METICULOUS_KEYED_MD5 = 3
    KEYED_SHA1 = 4
    METICULOUS_KEYED_SHA1 = 5

    @property
    def longest_password(self) -> int:
        """Return the limit in bytes (RFC 5880 sections 4.2 to 4.4)."""
        return 20 if self >= Authentication.KEYED_SHA1 else 16


METHODS: Final = {method.name.lower().replace("_", " "): method for method in Authentication}


@dataclass(frozen=True, slots=True)
class MethodWords(Choice):
    """A choice of several words, as in BIRD: `meticulous keyed sha1`."""

    WORDS = 3
    values: dict[str, Any] = field(default_factory=lambda: METHODS)

    def parse(self, line: LogicalLine) -> Authentication:
        if len(line.words) < 2:
            raise MissingValue(line.keyword, f"one of {', '.join(self.values)}")
        text = " ".join(word.text for word in line.words[1:])
        method: Authentication | None = self.values.get(text)
        if method is None:
            names = ", ".join(self.values)  # the message omits `text`, which may contain a password
            raise BadValue(f"`{line.keyword}` is one of {names}", expected=names, code="unknown-choice")
        return method


@dataclass(frozen=True, slots=True)
class BfdKey:
    """A password and its ID in packets. If the password is in a `file`, `secret` is None until the daemon has
    read that file."""

    id: int
    secret: Secret | None = None
    file: str = ""

    def __str__(self) -> str:
        return f"{self.id} file {words_of(self.file)}" if self.file else f"{self.id} {HIDDEN}"


@dataclass(frozen=True, slots=True)
class KeyLine(Kind):
    """ID TEXT, or ID file PATH."""

    WORDS = 3
    IS_TEXT = True
    name: str = "ID TEXT, or ID file PATH"

    def parse(self, line: LogicalLine) -> BfdKey:
        # In `password 1 s3cret`, `text` is the password. In `password 1 file /etc/key`, it is "file".
        text = line.text(2)
        path = line.text(3)
        if text is None:
            raise MissingValue(line.keyword, self.name)
        number = Integer(0, MAX_KEY_ID).read(line.words[1].text)
        if path is not None and text != "file":
            raise BadValue("extra words", expected="one word: quote the password", word=3, code="extra-words")
        if path is not None:
            return BfdKey(number, file=path)
        return BfdKey(number, Secret(text))

    def write(self, value: BfdKey) -> str:
        return str(value)


@dataclass(frozen=True, slots=True, kw_only=True)
class BfdInstance:
    """A BFD session. Times in seconds."""

    # Keywords without a field of their own. `into` names their entry in `draft.values`.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "weight",
            WeightLine(limit=253),
            into="weight_line",
            default_text="0",
            doc="A positive weight raises the priority of tracking VRRP instances while the session is up."
            " A negative one lowers it otherwise. With 0, a lost session causes the state FAULT.",
        ),
        extra_keyword(
            "vrrp",
            Flag(),
            doc="Accepted for compatibility with keepalived, and changes nothing: `track_bfd` can use every "
            "session.",
        ),
        extra_keyword(
            "checker",
            Flag(),
            doc="Accepted for compatibility with keepalived, and changes nothing: BFD_CHECK can use every "
            "session.",
        ),
    )

    name: str
    neighbor: Address = keyword(
        "neighbor_ip",
        IpAddress(),
        aliases=("neighbour_ip",),
        doc="Address of the neighbor. No keyword names an interface, so with several, use no link-local one.",
    )
    source: Address | None = keyword("source_ip", IpAddress(), default=None, doc="Local address.")
    min_rx: float = keyword(
        "min_rx", Milliseconds(), default=0.010, unit="ms", doc="Minimum interval between received packets."
    )
    min_tx: float = keyword(
        "min_tx", Milliseconds(), default=0.010, unit="ms", doc="Minimum interval between sent packets."
    )
    idle_tx: float = keyword(
        "idle_tx",
        Milliseconds(low=1000),
        default=1.0,
        unit="ms",
        doc="Interval of sent packets while the session is down.",
    )
    multiplier: int = keyword(
        "multiplier", Integer(1, 255), default=5, doc="Consecutive missing packets until the session is down."
    )
    passive: bool = keyword(
        "passive", Flag(), default=False, doc="Send nothing until the neighbor's first packet."
    )
    ttl: int | None = keyword(
        "ttl",
        Integer(1, 255),
        default=None,
        aliases=("hoplimit",),
        doc="TTL of sent packets, from which `max_hops` counts. By default it is 255, but for IPv6 "
        "`max_hops` then counts from 64, which keepalived sends.",
    )
    max_hops: int = keyword(
        "max_hops",
        Integer(-1, 255),
        default=0,
        doc="Maximum number of routers that a received packet may have passed; -1 for any.",
    )
    multihop: bool = keyword(
        "multihop", Flag(), default=False, since="after 2.2.7", doc="Use multihop BFD (RFC 5883)."
    )
    authentication: Authentication | None = keyword(
        "authentication",
        MethodWords(),
        default=None,
        since="ours",
        doc="Authenticate the session by this method (RFC 5880 section 6.7). Only packets from a sender "
        "that knows a `password` are accepted.",
    )
    keys: tuple[BfdKey, ...] = keyword(
        "password",
        KeyLine(),
        secret=True,
        repeated=True,
        default=(),
        since="ours",
        doc="A password for `authentication`. The first one signs sent packets, all are accepted.",
    )
    # These two come from the `weight` line. They change the priority of VRRP instances that track the
    # session.
    weight: int = 0
    reverse: bool = False
    where: Span | None = field(default=None, compare=False)

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the lines of EXTRA_KEYWORDS, when the configuration is written as text."""
        if (self.weight, self.reverse) != (0, False):
            yield "weight", (self.weight, self.reverse)

    @property
    def sent_ttl(self) -> int:
        return self.ttl or 255

    @property
    def neighbor_ttl(self) -> int:
        """The lowest TTL with which the neighbor is expected to send."""
        return self.ttl or (64 if self.neighbor.version == 6 else 255)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Complete and validate the values once the parser has read the block. `refuse` drops the block."""
        values = draft.values
        values["name"] = draft.head  # the word after `bfd_instance`
        values["weight"], values["reverse"] = values.get("weight_line", (0, False))
        neighbor = values.get("neighbor")
        source = values.get("source")
        if neighbor is None:
            draft.refuse("no-neighbor", f"bfd_instance {draft.head} has no neighbor_ip: it is left out")
        elif source is not None and family_of(source) is not family_of(neighbor):
            draft.refuse("family", f"{source} and {neighbor} are of two families", "the instance is left out")
        elif (taken := _find_same_session(draft)) is not None:
            summary = f"bfd_instance {taken.name} already is for {neighbor}"
            note = "this one is left out; two for a neighbor each need a source_ip of their own"
            draft.refuse("duplicate", summary, note)
        elif mistake := _find_key_mistake(values):
            summary = f"bfd_instance {draft.head} {mistake}"
            draft.refuse("bfd-password", summary, "the instance is left out", field="keys")
        ttl = values.get("ttl", 255)
        if values.get("max_hops", 0) > ttl:
            draft.report("max-hops", f"max_hops is above ttl: {ttl} is used", field="max_hops", loses=False)
            values["max_hops"] = ttl


def _find_same_session(draft: Draft) -> BfdInstance | None:
    """Return an earlier instance that would receive the same packets as this one, or None.

    Such an instance has the same neighbor and the same `multihop`. It also has the same `source_ip`, or one
    of the two instances has no `source_ip`."""
    values = draft.values
    source = values.get("source")
    multihop = values.get("multihop", False)
    top_level = draft.parent.values if draft.parent else {}
    above: Iterable[BfdInstance] = top_level.get("bfd_instances", {}).values()
    for instance in above:
        same_neighbor = (instance.neighbor, instance.multihop) == (values["neighbor"], multihop)
        if same_neighbor and (None in (source, instance.source) or source == instance.source):
            return instance
    return None


def _find_key_mistake(values: Mapping[str, Any]) -> str:
    """Describe why the keys cannot be used; return "" if they can.

    The caller then drops the instance, because the session would otherwise run without authentication."""
    method: Authentication | None = values.get("authentication")
    keys: Iterable[BfdKey] = values.get("keys", ())
    if method is None:
        return "has a password but no `authentication`" if keys else ""
    if not keys:
        return "has `authentication` but no password"
    most_used_id, count = Counter(key.id for key in keys).most_common(1)[0]
    if count > 1:
        return f"has {count} passwords with the ID {most_used_id}"
    mistakes = (find_password_mistake(method, key.secret) for key in keys if key.secret is not None)
    return next((f"has a password that {mistake}" for mistake in mistakes if mistake), "")


def find_password_mistake(method: Authentication, secret: Secret) -> str:
    """Describe why `secret` is not a valid password for `method`; return "" if it is one."""
    length = len(secret.encode())
    if length == 0:
        return "is empty"
    if length > method.longest_password:
        return f"has {length} bytes, more than the {method.longest_password} of this method"
    return ""
