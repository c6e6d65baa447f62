"""Name, priority, namespaces and limits of the processes. Pure.

The `default` of a `keyword` applies without its line. That of `OptionalWord` and `OptionalNumber` applies to
a line without a value. `OnMissingValue.ERROR` makes such a line an error, but not a fatal one.
An invalid `Integer` is always reported; `lenient` then uses the 5 of `5x`, and `clamp` the nearest limit.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.config.schema.declarations import Draft, Keyword, OnMissingValue, extra_keyword, keyword
from keepalive_py.config.schema.global_value_types import Cpus, OptionalNumber, OptionalWord, UmaskKind
from keepalive_py.config.schema.value_types import Flag, Integer

__all__ = ["ProcessSettings"]

PROCESS_NAME_LIMIT: Final = 15  # TASK_COMM_LEN of the kernel, less the NUL


@dataclass(frozen=True, kw_only=True)
class ProcessSettings:
    """Name, priority, namespaces and limits of the processes. None: not set."""

    __slots__ = ()  # a mixin: the block that inherits it has the slots

    # Keywords without a field of their own.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "lvs_process_name",
            OptionalWord("", PROCESS_NAME_LIMIT),
            into="checker_process_name",
            deprecated="checker_process_name",  # its replacement
            quietly=True,  # using it is no error
            doc="Name of the main process.",
        ),
    )

    # The keywords of these four fields are at the top level of the file (`TOP_LEVEL_GLOBALS`).
    net_namespace: str | None = None
    net_namespace_ipvs: str | None = None  # "" is the default namespace
    use_pid_dir: bool = False
    instance: str | None = None
    process_names: bool = keyword(
        "process_names", Flag(), default=False, doc="Name each process by its role."
    )
    process_name: str | None = keyword(
        "process_name",
        OptionalWord("", PROCESS_NAME_LIMIT),
        default=None,
        doc="Name of the main process, unless checker_process_name is set.",
    )
    checker_process_name: str | None = keyword(
        "checker_process_name",
        OptionalWord("", PROCESS_NAME_LIMIT),
        default=None,
        doc="Name of the main process, which runs the checks.",
    )
    checker_priority: int | None = keyword(
        "checker_priority",
        Integer(-20, 19, lenient=True),
        default=None,
        on_missing=OnMissingValue.ERROR,
        doc="Nice value of the main process.",
    )
    checker_no_swap: bool = keyword(
        "checker_no_swap", Flag(), default=False, doc="Lock the main process in memory."
    )
    checker_rt_priority: int | None = keyword(
        "checker_rt_priority",
        Integer(1, 99, lenient=True, clamp=True),
        default=None,
        on_missing=OnMissingValue.ERROR,
        doc="Realtime priority of the main process.",
    )
    checker_cpu_affinity: tuple[int, ...] = keyword(
        "checker_cpu_affinity",
        Cpus(),
        default=(),
        on_missing=OnMissingValue.ERROR,
        doc="CPUs that the main process runs on.",
    )
    max_auto_priority: int = keyword(
        "max_auto_priority",
        OptionalNumber(low=-1, high=99, default=99),
        default=0,
        doc="Raise the realtime priority up to this value while the event loop is late; 0 disables it.",
    )
    min_auto_priority_delay: int = keyword(
        "min_auto_priority_delay",
        Integer(1, 10_000_000, lenient=True),
        default=1_000_000,
        on_missing=OnMissingValue.ERROR,
        unit="us",
        doc="Delay of the event loop at which max_auto_priority raises the priority.",
    )
    umask: int | None = keyword(
        "umask", UmaskKind(), default=None, default_text="0177", doc="File mode creation mask."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Treat a process name without a value, which is parsed as "", as not set."""
        for name in ("process_name", "checker_process_name"):
            draft.values[name] = draft.values.get(name) or None
