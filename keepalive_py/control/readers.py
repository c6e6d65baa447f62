"""Hides the commands and the queries of URLs in answers about the configuration. Pure.

Both often have a password, which an operator may see and a reader may not. A change names its keyword before
its values, so the line is cut there.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from keepalive_py.config.secret import HIDDEN

__all__ = ["without_arguments", "without_queries"]

COMMAND_KEYWORDS: Final = (
    r"notify(?:_(?:up|down|master|backup|fault|stop|deleted|master_rx_lower_pri))?"
    r"|(?:quorum|failover)_(?:up|down)|misc_path|(?:startup_|shutdown_|\w*notify_fifo_)?script|MISC_CHECK"
    r"|option|query"  # the arguments of a Python check, and a statement of SQL
)
COMMAND: Final = re.compile(rf"((?:: |\(|, )(?:{COMMAND_KEYWORDS})[ =]).*", re.DOTALL)
QUERY: Final = re.compile(r"(/[^\s?]*\?)\S+")


def without_queries(text: str) -> str:
    return QUERY.sub(rf"\1{HIDDEN}", text)


def without_arguments(value: Any) -> Any:
    """Return JSON values in which the texts have neither."""
    if isinstance(value, str):
        return without_queries(COMMAND.sub(rf"\1{HIDDEN}", value))
    if isinstance(value, Mapping):
        return {name: without_arguments(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [without_arguments(each) for each in value]
    return value
