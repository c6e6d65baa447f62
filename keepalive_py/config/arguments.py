"""Arguments: the parts of a configuration that no message quotes, although they are no secrets. Pure.

They are what follows the program of a command, the query of a URL, SQL, the text for an agent, and the
options of a Python check. All of them often hold a password, and messages reach read-only tokens, webhooks,
etcd and log collectors. So whoever makes a message leaves them out. An operator sees them in the files, in
`config diff` and in `checks try`.
"""

from __future__ import annotations

import re
from typing import Final

from keepalive_py.config.secret import HIDDEN

__all__ = [
    "COMMAND_KEYWORDS",
    "KEYWORDS",
    "MIN_HIDDEN",
    "change_for_readers",
    "has_arguments",
    "hide_statement",
    "program_name",
    "without_query",
    "without_stored_arguments",
]

# This package cannot import the checkers, so a test keeps these lists complete.
COMMAND_KEYWORDS: Final = (
    "failover_down", "failover_up", "lvs_notify_fifo_script", "misc_path", "notify", "notify_backup",
    "notify_deleted", "notify_down", "notify_fault", "notify_fifo_script", "notify_master",
    "notify_master_rx_lower_pri", "notify_stop", "notify_up", "process", "quorum_down", "quorum_up", "script",
    "shutdown_script", "startup_script", "vrrp_notify_fifo_script",
)  # fmt: skip
TEXT_KEYWORDS: Final = ("agent_send", "option", "query")
KEYWORDS: Final = frozenset({*COMMAND_KEYWORDS, *TEXT_KEYWORDS, "path"})
MIN_HIDDEN: Final = 4  # characters; a shorter value is more likely an ordinary number or word of a message

_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*=")
# A line of a diff has `: KEYWORD old -> new`, and shows a whole block as `(FIELD=value, FIELD=value)`.
_FIELDS: Final = (*COMMAND_KEYWORDS, *TEXT_KEYWORDS, "arguments", "options", "send")
_CHANGED_VALUE: Final = re.compile(rf"((?:: |\(|, )(?:{'|'.join(_FIELDS)})[ =]).*", re.DOTALL)
_CHANGED_QUERY: Final = re.compile(r"(\bpath=[^\s?]*\?)\S+")
# The places at which the refusals of releases up to 0.11.0 have arguments.
_STORED_ARGUMENTS: Final = (
    (r"(misc script '[^']*') '.*?(?= since not found| due to insecure| - removing|$)", r"\1"),
    (r"((?:script '?|`)[A-Za-z_]\w*=)[^\s`']+", rf"\1{HIDDEN}"),
    (rf"(`(?:{'|'.join(sorted(KEYWORDS))})` ignores )`.*?`(?: and the rest)?(?=: |$)", r"\1further words"),
    (r"`[^`]*[\s?][^`]*`(?= is not a keyword)", "the first word"),
)


def program_name(word: str) -> str:
    """Return the first word of a command for a message. In `PASSWORD=abc program` it has an argument."""
    assignment = _ASSIGNMENT.match(word)
    return assignment[0] + HIDDEN if assignment else word


def without_query(path: str) -> str:
    page, _, query = path.partition("?")
    return f"{page}?{HIDDEN}" if query else path


def has_arguments(keyword: str, line: str) -> bool:
    """Tell whether a line of a file, which begins with this keyword or a typo of it, has arguments."""
    if keyword in COMMAND_KEYWORDS:
        return len(line.split()) > 2 or "=" in line
    return "?" in line if keyword == "path" else keyword in TEXT_KEYWORDS


def hide_statement(error: str, statement: str) -> str:
    """Hide the pieces of an SQL statement in the error of a database, which puts them in quotes."""
    quote = re.search(r"""(?<!\w)['"`]""", error)
    if quote is None:
        return error
    statement = " ".join(statement.lower().split())
    words = list(re.compile(r"\w+").finditer(error, quote.end()))
    parts = []
    copied_up_to = 0
    for index, first in enumerate(words):
        if first.start() < copied_up_to:
            continue
        end = first.start()
        for word in words[index:]:
            if " ".join(error[first.start() : word.end()].lower().split()) not in statement:
                break
            end = word.end()
        if end - first.start() >= MIN_HIDDEN:
            parts += [error[copied_up_to : first.start()], HIDDEN]
            copied_up_to = end
    return "".join([*parts, error[copied_up_to:]])


def change_for_readers(change: str) -> str:
    """Return a line of `config diff` without arguments. It ends at the first keyword that takes some."""
    return _CHANGED_QUERY.sub(rf"\1{HIDDEN}", _CHANGED_VALUE.sub(rf"\1{HIDDEN}", change))


def without_stored_arguments(refusal: str) -> str:
    """Return the text of a refusal that an earlier release may have written, as this one words it."""
    for pattern, replacement in _STORED_ARGUMENTS:
        refusal = re.sub(pattern, replacement, refusal)
    return refusal
