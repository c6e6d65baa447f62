"""Files that the daemon reads and writes, and the control of reloads. Pure.

`FileSettings` is one of the base classes of `GlobalDefs`, the block `global_defs`. In its declarations:

- `ONCE` makes a second line with the keyword, and a line without a value, errors.
- `since=NEWER` marks a keyword that keepalived has gained after 2.2.7.
- `Text(alone=True)` refuses a further word on the line.
- `OptionalWord(x)` gives `x` for a keyword without a value, while `default` applies if the line is absent.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from keepalive_py.config.schema.declarations import (
    BadValue,
    Custom,
    Draft,
    Keyword,
    OnMissingValue,
    extra_keyword,
    keyword,
)
from keepalive_py.config.schema.global_value_types import NEWER, ONCE, OptionalWord, words_in
from keepalive_py.config.schema.value_types import Flag, Integer, Switch, Text

if TYPE_CHECKING:
    from keepalive_py.config.preprocess.includes import IncludeLevel

__all__ = ["FileSettings", "attach_include_level"]


def attach_include_level(top: Draft, level: IncludeLevel) -> None:
    """Store the reader's `level` in the top-level draft, where `set_include_level` finds it."""
    top.context = level


def set_include_level(words: list[str], draft: Draft) -> list[str]:
    """The `check` callback of `include_check`. It changes the reader's include checks at once, so that they
    apply to the includes that follow. `words` is the whole line, with the keyword."""
    assert draft.parent is not None
    level = draft.parent.context
    problems = level.set(words[1:]) if level is not None else []
    if problems:
        index, summary = problems[0]
        raise BadValue(summary, word=index + 1, code="unknown-choice")
    return words


@dataclass(frozen=True, kw_only=True)
class FileSettings:
    """Files that the daemon reads and writes, and the control of reloads. None: not set."""

    __slots__ = ()  # `GlobalDefs` makes the slots: Python cannot combine several bases that have some

    # Keywords without a field.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "include_check",
            Custom("words", words_in, " ".join),
            check=set_include_level,
            doc="The failures of an `include` that count as errors: read, match, wildcard_match, "
            "brace_match. Without a value, all of them are errors.",
        ),
    )

    config_save_dir: str | None = keyword(
        "config_save_dir",
        Text(),
        default=None,
        doc="Directory for copies of each configuration that was read, without secrets.",
    )
    tmp_config_directory: str | None = keyword(
        "tmp_config_directory",
        Text(),
        **ONCE,
        default=None,
        doc="Directory for the copy of the configuration that the processes of keepalived share.",
        no_effect_reason="the processes share no copy",
    )
    data_use_instance: bool = keyword(
        "data_use_instance",
        Switch(),
        default=False,
        doc="Add the daemon's `instance` name to the names of dump files.",
    )
    state_dump_file: str | None = keyword(
        "state_dump_file",
        Text(alone=True),
        default=None,
        on_missing=OnMissingValue.ERROR,
        since=NEWER,
        doc="File that SIGUSR1 writes the state to.",
    )
    stats_dump_file: str | None = keyword(
        "stats_dump_file",
        Text(alone=True),
        default=None,
        on_missing=OnMissingValue.ERROR,
        since=NEWER,
        doc="File that SIGUSR2 writes the statistics to.",
    )
    json_version: int = keyword(
        "json_version",
        Integer(1, 2, lenient=True),
        default=1,
        since=NEWER,
        doc="Layout of keepalived.json: 1 is a list of the VRRP instances, 2 an object with that list.",
    )
    json_dump_file: str | None = keyword(
        "json_dump_file",
        Text(alone=True),
        default=None,
        on_missing=OnMissingValue.ERROR,
        since=NEWER,
        doc="File that SIGRTMIN+2 writes the state to, as JSON.",
    )
    reload_check_config: str | None = keyword(
        "reload_check_config",
        OptionalWord("/dev/null"),
        default=None,
        doc="Refuse a reload if the configuration fails `keepalive-py -t`. The value names the test's log"
        " file.",
    )
    reload_time_file: str | None = keyword(
        "reload_time_file",
        Text(alone=True),
        default=None,
        on_missing=OnMissingValue.ERROR,
        doc="File with the time of the next reload: [YYYY-MM-DD] HH:MM:SS, with Z for UTC.",
    )
    reload_repeat: bool = keyword(
        "reload_repeat", Flag(), default=False, doc="Reload every day at the time in reload_time_file."
    )
    reload_file: str | None = keyword(
        "reload_file",
        OptionalWord(""),
        default=None,
        doc="File that exists while the configuration is read; without a value at the default path.",
    )
