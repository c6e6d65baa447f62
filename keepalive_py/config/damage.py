"""Distinguish a damaged configuration file from one with an ordinary mistake. Pure.

When the daemon starts, it skips an ordinary mistake and runs the rest of the file, as keepalived does. It
must not start with files that a reload has refused for damage (`is_damaged` in
`daemon/reload/reload_checks.py`). Damage means that a file is truncated or cannot be read to its end, that a
whole block is dropped, or that an access list is broken.

Only *new* damage counts, so each function compares the running configuration with the new one.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Final

from keepalive_py.config.blocks.access_lists import ALLOW, DENY, AccessKeywords, AccessList
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.language.new_diagnostics import new_losses
from keepalive_py.config.language.source import SourceProblem
from keepalive_py.config.model import Config
from keepalive_py.config.schema.declarations import keywords_of
from keepalive_py.config.tools.diff import stored_name
from keepalive_py.config.unmatched_blocks import lost_extensions

__all__ = ["has_new_damage", "has_new_unreadable_file", "ignores_access_keyword", "loses_access_list"]

# The codes of the diagnostics which show that part of a file is missing or was not read.
NOT_READ_TO_THE_END: Final = frozenset({
    "bad-sequence", "carriage-return", "definition-too-long", "encoding", "endless-definition",
    "extra-brace", "include-too-wide", "missing-brace", "not-text", "nul-byte", "stray-brace",
    "too-deep", "too-many-files", "too-many-lines", "unfinished-block",
})  # fmt: skip
# These paths have no content that could have been lost.
WITHOUT_TEXT: Final = (SourceProblem.MISSING, SourceProblem.NULL, SourceProblem.DIRECTORY)
BROKEN_LIST: Final = frozenset({"empty-allow-list", "incomplete-list"})
ACCESS_KEYWORDS: Final = frozenset(
    name for keyword in keywords_of(AccessKeywords) for name in (keyword.name, *keyword.aliases)
) | {ALLOW, DENY}


def has_new_damage(
    before: Sequence[Diagnostic], after: Sequence[Diagnostic], texts: Mapping[str, bytes]
) -> bool:
    """Return whether the diagnostics `after` show damage that `before` did not. `texts` are the new files."""
    return any(
        _is_damage(diagnostic) or _is_truncated_keyword(diagnostic, texts)
        for diagnostic in new_losses(before, after)
    )


def has_new_unreadable_file(before: Mapping[str, SourceProblem], after: Mapping[str, SourceProblem]) -> bool:
    """Return whether a file has become unreadable. A deleted file, /dev/null and a directory do not count."""
    return any(why not in WITHOUT_TEXT and before.get(path) is not why for path, why in after.items())


def _is_truncated_keyword(diagnostic: Diagnostic, texts: Mapping[str, bytes]) -> bool:
    """Return whether it reports an unknown keyword in a last line that has no line feed.

    Such a word is taken for the stump of a keyword in a truncated file. If the cut lies between two blocks,
    no brace is missing, so no other diagnostic shows the truncation."""
    if diagnostic.subject is None or diagnostic.code != "unknown-keyword":  # `subject` is its position
        return False
    text = texts.get(diagnostic.subject.file)
    return text is not None and diagnostic.subject.line > text.count(b"\n")


def _is_damage(diagnostic: Diagnostic) -> bool:
    if diagnostic.drops_block or diagnostic.code in NOT_READ_TO_THE_END or diagnostic.code in BROKEN_LIST:
        return True
    return ignores_access_keyword(diagnostic)


def ignores_access_keyword(diagnostic: Diagnostic) -> bool:
    """Return whether a keyword of access lists is misspelt or misplaced, so that a service lacks its list."""
    is_misplaced = diagnostic.code == "unknown-keyword" and diagnostic.keyword in ACCESS_KEYWORDS
    return is_misplaced or diagnostic.replacement in ACCESS_KEYWORDS  # the suggested spelling


def loses_access_list(old: Config, new: Config, kept: Container[str] = ()) -> bool:
    """Return whether a service has fewer usable access lists than before, or the side file's list has lost
    its service. The services named in `kept` have lost their allow list earlier.
    """
    if any(block.has_access_list for block in lost_extensions(old, new)):
        return True
    with_lists = {vs.identity: vs for vs in old.virtual_servers if vs.allow_list or vs.deny_list}
    if not with_lists:
        return False
    for vs in new.virtual_servers:
        before = with_lists.get(vs.identity)
        if before is None:
            continue
        allow_lists = 0 if stored_name(vs) in kept else _count_usable(before.allow_list, old.allow_lists)
        if _count_usable(vs.allow_list, new.allow_lists) < allow_lists:
            return True
        if _count_usable(vs.deny_list, new.deny_lists) < _count_usable(before.deny_list, old.deny_lists):
            return True
    return False


def _count_usable(names: tuple[str, ...] | None, lists: Mapping[str, AccessList]) -> int:
    """Count the named lists that have entries, all of them valid.

    An entry that could not be parsed is kept as a `str`, and makes the service deny all clients."""
    count = 0
    for name in names or ():
        entries = lists[name].entries if name in lists else ()
        if entries and not any(isinstance(entry, str) for entry in entries):
            count += 1
    return count
