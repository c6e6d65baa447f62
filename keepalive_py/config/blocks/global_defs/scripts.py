"""User and security of scripts, and the scripts of start and stop. Pure.

In the declarations, NEWER means that keepalived got the keyword after 2.2.7. With ONCE, a second line or a
missing value is an error. A `lenient` number uses the leading digits of a word such as `5x`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

from keepalive_py.config.schema.declarations import Draft, Keyword, OnMissingValue, extra_keyword, keyword
from keepalive_py.config.schema.global_value_types import NEWER, ONCE
from keepalive_py.config.schema.value_types import Account, Flag, Integer, Script, ScriptLine, Switch

__all__ = ["ScriptSettings"]


@dataclass(frozen=True, kw_only=True)
class ScriptSettings:
    """User and security of scripts, and the scripts of start and stop. None: not set."""

    __slots__ = ()  # one of several bases of `GlobalDefs`, which has the slots

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "script_user",
            Account(),
            into="script_account",
            on_missing=OnMissingValue.ERROR,
            default_text="keepalived_script if it exists, else the daemon's user",
            doc="Default user and group of scripts.",
        ),
    )

    # `on_finish` sets these two from the `script_user` line, and `extra_values` joins them again for writing.
    script_user: str | None = None
    script_group: str | None = None
    set_supplementary_groups: bool = keyword(
        "set_supplementary_groups",
        Switch(),
        default=False,
        since=NEWER,
        doc="Give scripts the supplementary groups of their user.",
    )
    enable_script_security: bool = keyword(
        "enable_script_security",
        Flag(),
        default=False,
        doc="Do not run scripts that users other than root can change.",
    )
    use_symlink_paths: bool = keyword(
        "use_symlink_paths",
        Switch(),
        default=False,
        since=NEWER,
        doc="Run scripts by the path as written, without resolving symlinks.",
    )
    startup_script: Script | None = keyword(
        "startup_script", ScriptLine(), default=None, **ONCE, doc="Script to run before anything else starts."
    )
    startup_script_timeout: int = keyword(
        "startup_script_timeout",
        Integer(1, 1000, lenient=True),
        default=10,
        on_missing=OnMissingValue.ERROR,
        unit="s",
        doc="Timeout of startup_script.",
    )
    shutdown_script: Script | None = keyword(
        "shutdown_script",
        ScriptLine(),
        default=None,
        **ONCE,
        doc="Script to run after everything has stopped.",
    )
    shutdown_script_timeout: int = keyword(
        "shutdown_script_timeout",
        Integer(1, 1000, lenient=True),
        default=10,
        on_missing=OnMissingValue.ERROR,
        unit="s",
        doc="Timeout of shutdown_script.",
    )

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        if self.script_user is not None:
            yield "script_user", (self.script_user, self.script_group)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        values = draft.values
        values["script_user"], values["script_group"] = values.get("script_account", (None, None))
