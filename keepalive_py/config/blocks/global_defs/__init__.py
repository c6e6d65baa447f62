"""`global_defs { }` and the global keywords of the top level. Pure.

Several `global_defs` blocks add up. Each module of this package has the keywords of one subject: a class with
their fields. `GlobalDefs` inherits from all these classes. Such a class can also have:

- `EXTRA_KEYWORDS`: the keywords that have no field of their own.
- `extra_values`: yields (keyword, value) for those keywords, when a configuration is written as text.
- `on_finish`: checks and completes the parsed values (the `Draft`), just before the dataclass is built.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from keepalive_py.config.blocks.global_defs.files import FileSettings
from keepalive_py.config.blocks.global_defs.ipvs import IpvsSettings
from keepalive_py.config.blocks.global_defs.monitoring import MonitoringSettings
from keepalive_py.config.blocks.global_defs.notification import Mail, NotificationSettings, NotifyFifo
from keepalive_py.config.blocks.global_defs.process import ProcessSettings
from keepalive_py.config.blocks.global_defs.scripts import ScriptSettings
from keepalive_py.config.blocks.global_defs.sessions import SessionSettings
from keepalive_py.config.blocks.global_defs.vrrp import VrrpSettings
from keepalive_py.config.keywords.clients import ClientKeywords
from keepalive_py.config.keywords.unsupported_globals import NO_EFFECT_GLOBALS, UNSUPPORTED_GLOBALS
from keepalive_py.config.schema.declarations import Draft, Keyword, OnDuplicate, extra_keyword
from keepalive_py.config.schema.global_value_types import ONCE, OptionalWord
from keepalive_py.config.schema.value_types import UINT32, Flag, Integer, Word

__all__ = ["GlobalDefs", "Mail", "NotifyFifo", "TOP_LEVEL_GLOBALS"]

# These keywords are written outside of `global_defs { }`. `config.build` copies their values into
# `GlobalDefs`.
TOP_LEVEL_GLOBALS: Final = (
    extra_keyword("net_namespace", Word(), **ONCE, doc="Network namespace of the daemon."),
    extra_keyword(
        "net_namespace_ipvs",
        OptionalWord(""),
        on_duplicate=OnDuplicate.REFUSED,
        doc="Network namespace of the IPVS table; without a name the default namespace.",
    ),
    extra_keyword("use_pid_dir", Flag(), doc="Write pid files to a directory of their own."),
    extra_keyword("instance", Word(), **ONCE, doc="Name of this daemon, if several run on the host."),
    extra_keyword(
        "child_wait_time",
        Integer(0, UINT32),
        unit="s",
        doc="Time for child processes to exit at shutdown.",
        no_effect_reason="scripts and mails always get one second at shutdown",
    ),
)


# The fields of the last base class come first, also in the output of `config diff`.
@dataclass(frozen=True, slots=True, kw_only=True)
class GlobalDefs(
    ClientKeywords,
    MonitoringSettings,
    VrrpSettings,
    SessionSettings,
    IpvsSettings,
    NotificationSettings,
    FileSettings,
    ScriptSettings,
    ProcessSettings,
):
    """Global settings of the daemon and of IPVS. None: not set."""

    # These add to those of the base classes, because the schema reads this attribute of each class.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (*NO_EFFECT_GLOBALS, *UNSUPPORTED_GLOBALS)

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        for subject in GlobalDefs.__bases__:
            if hasattr(subject, "extra_values"):
                yield from subject.extra_values(self)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Run the `on_finish` of every base class. Ordinary inheritance would call only the first one."""
        for subject in cls.__bases__:
            if hasattr(subject, "on_finish"):
                subject.on_finish(draft)
