"""Types of values that only `global_defs` has. Pure.

Each `Kind` parses the words of one line, of which the keyword is word 0, and writes a value back as words.
`name` is its syntax for people. The parser warns of more than `WORDS` arguments. `IS_TEXT` means that blanks,
`!` and `#` can be a part of the value.

`parse` reports a mistake by raising `BadValue`. The parser then ignores the line, unless the exception has a
substitute value in `used`. For example, `lvs_timeouts tcp 90 udp x` raises it with `used={"tcp": 90}`.
`with used_as(convert)` turns the substitute for one word into a substitute for the whole line.
A `lenient` integer has its leading digits as the substitute: 5 for `5x`.
"""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass, replace
from typing import Any, Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Kind,
    MissingValue,
    OnDuplicate,
    OnMissingValue,
    used_as,
)
from keepalive_py.config.schema.value_types import Integer, Interface, first_argument, read_address, words_of
from keepalive_py.net import Address

__all__ = [
    "Cpus",
    "FifoLine",
    "FlushKind",
    "HostPort",
    "LvsFlushOnStop",
    "LvsSyncDaemon",
    "LvsTimeouts",
    "NEWER",
    "ONCE",
    "OptionalNumber",
    "OptionalWord",
    "SyncDaemonLine",
    "TimeoutsLine",
    "UmaskKind",
    "words_in",
]

NEWER: Final = "after 2.2.7"  # the `since` of a keyword whose first version of keepalived is not known

# Options for `keyword`: a second line, and a line without a value, are errors.
ONCE: Final[dict[str, Any]] = {"on_duplicate": OnDuplicate.REFUSED, "on_missing": OnMissingValue.ERROR}


def words_in(line: LogicalLine) -> list[str]:
    """Return the words of a line, its keyword included."""
    return [word.text for word in line.words]


@dataclass(frozen=True, slots=True)
class LvsTimeouts:
    """IPVS timeouts in seconds. 0 keeps the value of the kernel."""

    tcp: int = 0
    tcpfin: int = 0
    udp: int = 0


@dataclass(frozen=True, slots=True)
class LvsSyncDaemon:
    """The settings of the IPVS sync daemon.

    `instance` names the VRRP instance whose state decides between the master and the backup daemon. With
    None, both run."""

    interface: str
    instance: str | None = None
    syncid: int = 0
    maxlen: int = 0
    port: int = 0
    ttl: int = 0
    group: Address | None = None


class LvsFlushOnStop(enum.Enum):
    """How the IPVS table is cleared at shutdown. NO: real servers one by one; ALL: the whole table at
    once; SERVICES: each own service."""

    NO = "no"
    ALL = "all"
    SERVICES = "VS"


@dataclass(frozen=True, slots=True)
class OptionalWord(Kind):
    """One word, or `default` if the line has only the keyword. A word longer than `limit` is cut, with an
    error."""

    WORDS = 1
    IS_TEXT = True
    default: str
    limit: int = 0  # 0: any length
    name: str = "[word]"

    def parse(self, line: LogicalLine) -> str:
        text = line.text(1)
        if text is None:
            return self.default
        if self.limit and len(text) > self.limit:
            cut = text[: self.limit]
            raise BadValue(
                f"`{text}` is longer than {self.limit} characters", code="too-long", used=cut, loses=False
            )
        return text

    def write(self, value: str) -> str:
        return words_of(value)


@dataclass(frozen=True, slots=True)
class OptionalNumber(Kind):
    """A number `low`..`high`, or `default` if the line has only the keyword."""

    WORDS = 1
    low: int
    high: int
    default: int
    name: str = "[number]"

    def parse(self, line: LogicalLine) -> int:
        text = line.text(1)
        return self.default if text is None else Integer(self.low, self.high, lenient=True).read(text)


@dataclass(frozen=True, slots=True)
class Cpus(Kind):
    """CPU numbers. If any number is invalid, the whole line is ignored."""

    name: str = "CPU..."

    def parse(self, line: LogicalLine) -> tuple[int, ...]:
        # This only raises MissingValue if the line has no number.
        first_argument(line, "a CPU number")
        return tuple(
            Integer(0, 4095).read(word.text, index) for index, word in enumerate(line.words) if index
        )

    def write(self, value: tuple[int, ...]) -> str:
        return " ".join(str(cpu) for cpu in value)


_NOT_A_HOST: Final = (
    r"[/;,]"  # a path or a list
    r"|^[0-9.]+-[0-9.]*$"  # a range of IPv4 addresses
    r"|:.*-"  # a range of IPv6 addresses
    r"|^[^:]*:[0-9]+$"  # HOST:PORT
)


@dataclass(frozen=True, slots=True)
class HostPort(Kind):
    """HOST [PORT] of a mail server, with port 25 by default. Names are resolved later."""

    WORDS = 2
    name: str = "host [port]"

    def parse(self, line: LogicalLine) -> tuple[str, int]:
        host = first_argument(line, "a host")
        if re.search(_NOT_A_HOST, host):
            raise BadValue(
                f"`{host}` is neither an address nor a name", expected=self.name, code="bad-address"
            )
        port = line.text(2)
        # If a faulty port has a substitute, such as 25 for `25;`, use it together with the host.
        with used_as(lambda used: (host, used)):
            return host, 25 if port is None else Integer(1, 65535, lenient=True).read(port, word=2)

    def write(self, value: tuple[str, int]) -> str:
        host, port = value
        return f"{words_of(host)} {port}"


@dataclass(frozen=True, slots=True)
class FifoLine(Kind):
    """PATH [USER [GROUP]]."""

    WORDS = 3
    IS_TEXT = True
    name: str = "path [user [group]]"

    def parse(self, line: LogicalLine) -> tuple[str, str | None, str | None]:
        return first_argument(line, "a path"), line.text(2), line.text(3)

    def write(self, value: tuple[str, str | None, str | None]) -> str:
        return words_of(*(word for word in value if word is not None))


@dataclass(frozen=True, slots=True)
class FlushKind(Kind):
    """Nothing or VS."""

    WORDS = 1
    name: str = "[VS]"

    def parse(self, line: LogicalLine) -> LvsFlushOnStop:
        text = line.text(1)
        if text is None:
            return LvsFlushOnStop.ALL
        if text == LvsFlushOnStop.SERVICES.value:
            return LvsFlushOnStop.SERVICES
        raise BadValue(f"`{text}` is not a way to flush", expected="VS, or nothing", code="unknown-choice")

    def write(self, value: LvsFlushOnStop) -> str:
        return "VS" if value is LvsFlushOnStop.SERVICES else ""


MAX_TIMEOUT: Final = 2678400  # seconds, 31 days


@dataclass(frozen=True, slots=True)
class TimeoutsLine(Kind):
    """Any of `tcp N`, `tcpfin N`, `udp N`, as a dict by name."""

    name: str = "tcp N tcpfin N udp N"

    def parse(self, line: LogicalLine) -> dict[str, int]:
        if len(line.words) < 3:
            raise BadValue(f"{line.keyword} needs a name and a number", word=0, expected=self.name)
        timeouts: dict[str, int] = {}
        error: BadValue | None = None
        words = iter(enumerate([word.text for word in line.words[1:]], 1))
        for index, name in words:
            try:
                self._read_timeout(timeouts, name, index, words)
            except BadValue as bad:
                error = error or bad
        if error is not None:
            # Report the first error, and still use the valid pairs.
            error.used = timeouts
            raise error
        return timeouts

    def _read_timeout(self, timeouts: dict[str, int], name: str, index: int, words: enumerate[str]) -> None:
        """Read the number after `name` from `words` into `timeouts`."""
        if name not in ("tcp", "tcpfin", "udp"):
            raise BadValue(f"`{name}` is not a timeout", expected="tcp, tcpfin or udp", word=index)
        index, text = next(words, (index, ""))
        if not text:
            raise BadValue(f"`{name}` has no number", word=index)
        timeouts[name] = Integer(0, MAX_TIMEOUT).read(text, index)

    def write(self, value: LvsTimeouts) -> str:
        return f"tcp {value.tcp} tcpfin {value.tcpfin} udp {value.udp}"


_BIT_NAMES: Final = {
    "IRUSR": 0o400, "IWUSR": 0o200, "IXUSR": 0o100,
    "IRGRP": 0o040, "IWGRP": 0o020, "IXGRP": 0o010,
    "IROTH": 0o004, "IWOTH": 0o002, "IXOTH": 0o001,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class UmaskKind(Kind):
    """A number as in C (0… octal, 0x… hexadecimal), or names of bits joined by `|`."""

    name: str = "mask"

    def parse(self, line: LogicalLine) -> int:
        text = first_argument(line, "0..0777 or IRUSR|IWGRP...")
        if text[0:1].isdigit():
            return self._number(text, has_extra_words=len(line.words) > 2)
        return self._bits(" ".join(word.text for word in line.words[1:]))

    def _number(self, text: str, has_extra_words: bool) -> int:
        octal = re.fullmatch(r"0[0-7]*", text)
        valid = octal or re.fullmatch(r"0[xX][0-9A-Fa-f]+|[1-9][0-9]*", text)
        # The length is limited because `int` raises ValueError for thousands of digits.
        value = int(text, 8 if octal else 0) if valid and len(text) < 12 else None
        if has_extra_words or value is None or value > 0o777:
            raise BadValue(f"`{text}` is not a umask", expected="0..0777")
        return value

    def _bits(self, text: str) -> int:
        mask = 0
        for name in text.split("|"):
            if name.strip() not in _BIT_NAMES:
                raise BadValue(f"`{name.strip()}` is not a bit of a umask", expected=", ".join(_BIT_NAMES))
            mask |= _BIT_NAMES[name.strip()]
        return mask

    def write(self, value: int) -> str:
        return f"0{value:o}"


# The numeric options of `lvs_sync_daemon`, each with its field of LvsSyncDaemon and its range.
_SYNC_NUMBERS: Final = {
    "id": ("syncid", Integer(0, 255)),
    "maxlen": ("maxlen", Integer(1, 65507)),
    "port": ("port", Integer(1, 65535)),
    "ttl": ("ttl", Integer(1, 255)),
}


@dataclass(frozen=True, slots=True)
class SyncDaemonLine(Kind):
    """IF [inst NAME] [id N] [maxlen N] [port N] [ttl N] [group ADDRESS]; the old form is IF [NAME [ID]].
    Invalid options are reported and ignored."""

    name: str = "interface [inst NAME] [id N] [maxlen N] [port N] [ttl N] [group ADDRESS]"

    def parse(self, line: LogicalLine) -> LvsSyncDaemon:
        daemon = LvsSyncDaemon(Interface().parse(line))
        error: BadValue | None = None
        words = iter(enumerate([word.text for word in line.words[2:]], 2))
        for index, option in words:
            try:
                daemon = self._apply_option(daemon, option, index, words)
            except MissingValue:
                raise
            except BadValue as bad:
                if isinstance(bad.used, LvsSyncDaemon):
                    daemon = bad.used
                if error is None or _outranks(bad, error):
                    error = bad
        if error is not None:
            error.used = daemon
            raise error
        return daemon

    def _apply_option(
        self, daemon: LvsSyncDaemon, option: str, index: int, words: enumerate[str]
    ) -> LvsSyncDaemon:
        """Return `daemon` with the option that is word `index`. Take the option's argument from `words`."""
        if option in _SYNC_NUMBERS:
            field, kind = _SYNC_NUMBERS[option]
            index, text = self._next_argument(option, index, words)
            number: Any = kind.read(text, index)
            return replace(daemon, **{field: number})
        if option == "group":
            index, text = self._next_argument(option, index, words)
            return self._with_group(daemon, text, index)
        if option == "inst":
            index, text = next(words, (index, ""))
            if not text:
                raise MissingValue(option, "a vrrp_instance", always_fatal=True)
            return self._with_instance(daemon, text, index)
        return self._apply_old_form(daemon, option, index)

    def _apply_old_form(self, daemon: LvsSyncDaemon, word: str, index: int) -> LvsSyncDaemon:
        """Read a word by its position: in `lvs_sync_daemon eth0 VI_1 7`, the instance and then the ID."""
        if index == 2:
            return self._with_instance(daemon, word, index)
        if index == 3 and daemon.instance:
            _, id_kind = _SYNC_NUMBERS["id"]
            with_id = replace(daemon, syncid=id_kind.read(word, index))
            # The ID is used despite the error, so no setting is lost.
            raise BadValue("write `id` before the number", word=index, used=with_id, loses=False)
        raise BadValue(f"`{word}` is not an option of lvs_sync_daemon", word=index)

    def _next_argument(self, option: str, index: int, words: enumerate[str]) -> tuple[int, str]:
        index, text = next(words, (index, ""))
        if not text:
            raise BadValue(f"`{option}` has no value", word=index)
        return index, text

    def _with_group(self, daemon: LvsSyncDaemon, text: str, index: int) -> LvsSyncDaemon:
        def with_address(address: Address) -> LvsSyncDaemon:
            return replace(daemon, group=_require_multicast(address, index))

        with used_as(with_address):
            return with_address(read_address(text, index))

    def _with_instance(self, daemon: LvsSyncDaemon, name: str, index: int) -> LvsSyncDaemon:
        if daemon.instance is not None:
            raise BadValue(f"the instance is already {daemon.instance}", word=index)
        return replace(daemon, instance=name)

    def write(self, value: LvsSyncDaemon) -> str:
        words = [words_of(value.interface)]
        if value.instance is not None:
            words += ["inst", words_of(value.instance)]
        for option, (field, _) in _SYNC_NUMBERS.items():
            if getattr(value, field):
                words += [option, str(getattr(value, field))]
        if value.group:
            words += ["group", str(value.group)]
        return " ".join(words)


def _outranks(later: BadValue, earlier: BadValue) -> bool:
    """Tell whether to raise the `later` of two problems in one line, since only one can be raised.

    Any problem replaces a warning, and an error replaces a harmless error. Otherwise the earlier one stays.
    """
    earlier_is_warning = earlier.exit_class is None  # it does not affect the exit status of `-t`
    earlier_is_harmless = earlier.loses is False  # no setting is lost; None would leave that open
    later_is_error = bool(later.exit_class)
    return earlier_is_warning or (earlier_is_harmless and later_is_error)


def _require_multicast(address: Address, index: int) -> Address:
    if not address.is_multicast:
        raise BadValue(f"`{address}` is not a multicast address", word=index, code="bad-address")
    return address
