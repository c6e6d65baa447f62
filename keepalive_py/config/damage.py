"""Tell damage from a lesser mistake, by what the files would change in the running configuration. Pure.

A start skips a lesser mistake and runs the rest, as keepalived does. It does not run damaged files. The same
typo can be either: `wieght 3` is damage in place of a running `weight 3`, and is not as a further line.

A warning about one of keepalived's lines is no damage: `-t` passes, and both programs read the line alike.

`harmful_losses` judges the diagnostics, each by its `Grade`. `closed_services` and `lost_lists` judge the
access lists, which can also get lost without a diagnostic.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cache, cached_property, partial
from typing import Final

from keepalive_py.config.blocks.access_lists import ALLOW, DENY, AccessKeywords, AccessList
from keepalive_py.config.blocks.virtual_server import ServiceHead
from keepalive_py.config.differences import Edit
from keepalive_py.config.language.diagnostics import Diagnostic, Grade, Span
from keepalive_py.config.language.spelling import LOOSE, nearest
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.outline import Form, Key, Line, Outline
from keepalive_py.config.schema.declarations import UNSET, keywords_of
from keepalive_py.config.tools.diff import service_title

__all__ = [
    "KEPT",
    "FileEdit",
    "closed_services",
    "harmful_losses",
    "is_about_access",
    "is_guarded",
    "lost_lists",
]

# The end of the name of an allow list that release 0.10.0 has kept for a service whose files had lost it.
KEPT: Final = " (kept)"
ATTACHMENTS: Final = [keyword for keyword in keywords_of(AccessKeywords) if keyword.into.endswith("_list")]
ACCESS_KEYWORDS: Final = {ALLOW, DENY, *(name for each in ATTACHMENTS for name in (each.name, *each.aliases))}


class FileEdit(Edit):
    """The edit from the running configuration to the files."""

    def __init__(
        self, running: Config, files: Config, read_old: Callable[[], Outline], read_new: Callable[[], Outline]
    ) -> None:
        super().__init__(read_old, read_new)
        self.running = running
        self.files = files

    @cached_property
    def gone(self) -> list[Line]:
        """The old lines that their block no longer has. A setting with another value is among them."""
        written = {(line.key, line.text) for line in self.new if line.is_valid}
        valid = (line for line in self.old if line.is_valid)
        lines = (line for line in valid if line.key[:-1] in self.new or line.key[:-1] == ("global_defs",))
        return [line for line in lines if (line.key, line.text) not in written]

    @cached_property
    def staying_services(self) -> list[tuple[list[VirtualServer], list[VirtualServer]]]:
        """The old and the new blocks of each service that both have. Empty if there is no access list."""
        services = (*self.running.virtual_servers, *self.files.virtual_servers)
        if not any(vs.allow_list or vs.deny_list for vs in services):
            return []
        old, new = _by_identity(self.running), _by_identity(self.files)
        return [(old[identity], blocks) for identity, blocks in new.items() if identity in old]

    @cached_property
    def attaching_files(self) -> dict[tuple[str, str], list[str]]:
        """The old files that attach a list, and those that include them, by the service's head and list."""
        files: dict[tuple[str, str], list[str]] = {}
        for block in self.old.top:
            for line in block.children if block.name == "virtual_server" else ():
                for name in line.words[1:] if line.keyword in ATTACHMENTS else ():
                    files.setdefault((block.text, name), []).extend(line.files())
        return files

    @cached_property
    def loses_list(self) -> bool:
        """Whether a service that stays, perhaps at another address, lacks a line that attached a list."""
        if not (self.running.allow_lists or self.running.deny_lists):
            return False
        staying = {self.former[line.key] for line in self.new if line.is_valid}
        attached = (line.key for line in self.old if line.keyword in ATTACHMENTS)
        return any(key[:1] in staying and key not in staying for key in attached)

    def lines_of(self, loss: Diagnostic, outline: Outline | None = None) -> list[Line]:
        position = loss.rendered_at or loss.subject
        return (outline or self.new).at(position) if position else []

    def without_moved(self, losses: list[Diagnostic], ended: list[Diagnostic]) -> list[Diagnostic]:
        """Leave out the new losses that have only `ended` in a block's former name or address."""
        places = Counter((old.code, line.key) for old in ended for line in self.lines_of(old, self.old)[:1])
        summaries = {old.summary for old in ended}

        def is_old(loss: Diagnostic) -> bool:
            for line in self.lines_of(loss)[:1]:
                former = self.former[line.key]
                is_moved = former != line.key or self.with_former_names(loss.summary) in summaries
                texts = (old.text for old in self.old.by_key.get(former, ()))
                if is_moved and places[loss.code, former] and (line.form is Form.BLOCK or line.text in texts):
                    places[loss.code, former] -= 1
                    return True
            return False

        return [loss for loss in losses if not (places and is_old(loss))]

    def gone_beside(self, line: Line) -> list[Line]:
        """Return the old lines of the same block that are absent now."""
        return [old for old in self.gone if old.key[:-1] == line.key[:-1] and not self._is_replaced(old)]

    def _is_replaced(self, old: Line) -> bool:
        """Tell whether a setting has another value now. Of a keyword with several lines, one may be lost."""
        valid = [line for line in self.new.by_key.get(old.key, ()) if line.is_valid]
        return len(valid) >= len(self.old.by_key[old.key])


# Mistakes


def harmful_losses(edit: FileEdit, losses: Collection[Diagnostic]) -> Iterator[Diagnostic]:
    """Yield those of the new losses that are damage."""
    failing = {line.key[0] for loss in losses if loss.exit_class for line in edit.lines_of(loss)}
    for loss in losses:
        if loss.code == "extra-brace":
            if _displaced_lines(edit, loss):
                yield loss
        elif loss.code == "carriage-return":  # keepalived takes it too, unless such a file is one long line
            if any(
                old.key not in edit.new and loss.subject and old.span.file == loss.subject.file
                for old in edit.old
            ):
                yield loss
        elif loss.grade is Grade.DAMAGE:
            yield loss
        elif loss.grade is Grade.CLASH:
            names = {f"name {vs.name}" for vs in edit.running.virtual_servers}
            names |= {f"vrrp_instance {name}" for name in edit.running.vrrp_instances}
            if not names.isdisjoint(loss.rivals):
                yield loss
        elif (
            loss.grade is not Grade.USELESS
            and edit.running != edit.files
            and _changes_what_ran(edit, loss, failing)
        ):
            yield loss


def is_about_access(loss: Diagnostic) -> bool:
    """Tell whether a keyword of access lists is misspelt or misplaced, so that a service lacks its list."""
    return loss.grade is Grade.MISREAD and not ACCESS_KEYWORDS.isdisjoint((loss.keyword, loss.replacement))


def is_guarded(edit: FileEdit, loss: Diagnostic) -> bool:
    """Tell whether damage concerns an access list, a service's name or the local addresses."""
    if loss.code == "extra-brace":
        return any(line.name in ACCESS_KEYWORDS for line in _displaced_lines(edit, loss))
    return loss.code in ("two-names", "local-address-of-server") or is_about_access(loss)


def _displaced_lines(edit: FileEdit, brace: Diagnostic) -> list[Line]:
    """Return what a `}` too many takes out of its block: the lines that ran, and those of access lists.

    The parser notices it only at the `}` that was meant to end the outermost block.
    """
    at = brace.rendered_at or brace.subject
    stretch: list[Line] = []  # from the last known block of the top level up to that `}`
    for line in edit.new.top:
        if at and line.span.file == at.file and line.span.line <= at.line:
            stretch = [line] if line.keyword is not None and line.form is Form.BLOCK else [*stretch, line]
    if stretch[1:] and stretch[0].name in (ALLOW, DENY):
        return stretch[:1]
    staying = set(edit.former.values())
    lost = [old for old in edit.old if old.is_valid and old.key not in staying]
    block = edit.former[stretch[0].key] if stretch else ()

    def has_run_deeper(line: Line) -> bool:
        deeper = (old for old in lost if len(old.key) > len(line.key) and old.words[0] == line.words[0])
        return any(
            old.words == line.words or (old.form is Form.SETTING and old.key[:1] == block) for old in deeper
        )

    lines = (line for top in stretch for line in top.walk() if edit.former[line.key] not in edit.old)
    return [
        line for line in lines if has_run_deeper(line) or (not line.keyword and line.name in ACCESS_KEYWORDS)
    ]


def _is_ours(edit: FileEdit, line: Line) -> bool:
    """Tell whether a line is none of keepalived's, or has swallowed an access list."""
    if line.parent is not None and _is_ours(edit, line.parent):
        return True
    if (line.keyword is not None and line.keyword.since == "ours") or any(
        line in side for side in edit.new.files[1:]
    ):
        return True
    return (_looks_like_include(line) or not ACCESS_KEYWORDS.isdisjoint(line.words)) and edit.loses_list


def _changes_what_ran(edit: FileEdit, loss: Diagnostic, failing: Collection[str]) -> bool:
    """`failing` are the blocks of the top level with a new error of `-t`, which joined lines can cause."""
    lines = edit.lines_of(loss)
    is_warning = not loss.exit_class and loss.code != "template"
    if is_warning and not any(_is_ours(edit, line) for line in lines):
        suspects = (line for line in lines if line.key[0] in failing)
        return any(_has_swallowed(line, old) for line in suspects for old in edit.gone_beside(line))
    if not lines:  # as in a definition, or in a template's values: it can stand for any line
        return bool(edit.gone)
    if loss.grade is Grade.UNFIT:
        # A message about names may point to the block that lists them.
        within = (each for line in lines for each in line.walk() if each is line or each.form is Form.ENTRY)
        return any(_replaces_own(edit, line) or _names_renamed_block(edit, line) for line in within)
    return any(_is_misread_harmfully(edit, line, loss) for line in lines)


def _is_misread_harmfully(edit: FileEdit, line: Line, loss: Diagnostic) -> bool:
    if line.key[:1] not in edit.old and line.parent is not None:
        # Nothing of it ran here, but a new or moved service must not begin without its list.
        return is_about_access(loss) or (not ACCESS_KEYWORDS.isdisjoint(line.words) and edit.loses_list)
    if _is_lost_include(edit, line):
        return True
    if loss.drops_block and line.form is not Form.BLOCK and line.parent is not None:
        line = line.parent
    if line.form is Form.ENTRY or (line.form is Form.BLOCK and line.keyword is not None):
        if not line.is_valid or (line.form is Form.BLOCK and not loss.drops_block):
            return _replaces_own(edit, line)
        return _has_run(edit, line) or (line.form is Form.ENTRY and _replaces_own(edit, line))
    if any(_has_swallowed(line, old) for old in edit.gone_beside(line)):
        return True
    if line.form is Form.BLOCK:
        return _is_misspelt_block(edit, line) or _shifts_running_lines(edit, line)
    if line.keyword is None:
        return any(map(_is_missed, _meant_by(edit, line, loss)))
    return line.key[:-1] in edit.old and _gets_another_value(edit, line)


def _has_swallowed(line: Line, old: Line) -> bool:
    """Tell whether a faulty line stands for an old one, although their first words are not alike."""
    is_unexpanded = line.words[0].startswith(("$", "~"))  # a definition or sequence can stand for any line
    lacks_line_break = old.name in line.words[1:]
    lacks_keyword = line.words == old.words[1:]
    return is_unexpanded or lacks_line_break or lacks_keyword


def _has_run(edit: FileEdit, line: Line) -> bool:
    """Tell whether a block or entry that is left out has run. Of several with one key, it may be new."""
    old, new = edit.old.by_key.get(line.key, []), edit.new.by_key[line.key]
    return len(old) >= len(new) or (bool(old) and _content(old[0]) == _content(line) != _content(new[0]))


def _content(block: Line) -> list[tuple[Key, str]]:
    return [(line.key, line.text) for line in block.walk()]


def _looks_like_include(line: Line) -> bool:
    return any(word.startswith("include") or nearest(word.lower(), ["include"]) for word in line.words)


def _is_lost_include(edit: FileEdit, line: Line) -> bool:
    """Tell whether the line looks like an `include`, and a file that its file has included is not read."""
    if not _looks_like_include(line):
        return False
    read = {each.span.file for each in edit.new}
    return any(line.span.file in old.files() for old in edit.gone if old.span.file not in read)


def _replaces_own(edit: FileEdit, line: Line) -> bool:
    """Tell whether the line is new, and one of its kind has gone from its block."""
    if any(old.text == line.text for old in edit.old.by_key.get(line.key, ())):
        return False
    siblings = (old for old in edit.gone if old.key[:-1] == line.key[:-1])
    return any(line.form is Form.ENTRY or old.name == line.name for old in siblings)


def _names_renamed_block(edit: FileEdit, line: Line) -> bool:
    """Tell whether the line ran, and the block that it names has another name now, and was not removed."""
    added = {block.name for block in edit.new.top if block.key not in edit.old}
    renamed = (old for old in edit.gone if old.parent is None and old.name in added)
    return line.key in edit.old and any(old.text in line.words for old in renamed)


def _is_misspelt_block(edit: FileEdit, line: Line) -> bool:
    """Tell whether an unknown block has the head of one that has gone, or is that block, misplaced."""
    head = "".join(line.words[1:])
    for old in edit.gone_beside(line):
        if old.form is Form.BLOCK and (
            head == "".join(old.words[1:]) or "".join(line.words) == "".join(old.words)
        ):
            return True
    return any(old.words == line.words and _is_near(old, line) for old in edit.gone)


def _shifts_running_lines(edit: FileEdit, line: Line) -> bool:
    """The `}` of an unknown block ends the block around it, so later lines are read one level too high."""
    while line.parent is not None:
        siblings = line.parent.children
        if any(later.key in edit.old for later in siblings[siblings.index(line) + 1 :]):
            return True
        line = line.parent
    return False


def _meant_by(edit: FileEdit, line: Line, loss: Diagnostic) -> list[Line]:
    """Return the old settings that a line with an unknown keyword may stand for."""
    word = line.words[0]
    beside = edit.gone_beside(line)
    spelt = nearest(word.lower(), [old.words[0].lower() for old in beside], LOOSE)
    misspelt = [
        old
        for old in beside
        if old.name == loss.replacement
        or old.words[0].lower() == spelt
        or word.startswith(old.words[0])  # glued to its value
        or (loss.replacement is None and line.words[1:] == old.words[1:] != ())
    ]
    # A setting may also have moved into the wrong block, or out of all blocks.
    moved = (old for old in edit.gone if old.words[0] == word and old.key not in edit.new)
    return misspelt + [old for old in moved if _is_near(old, line)]


def _is_near(old: Line, line: Line) -> bool:
    return line.parent is None or old.key[0] == line.key[0]


def _is_missed(old: Line) -> bool:
    """Tell whether a block is different without this line, which is not so if it has the default value."""
    return old.keyword is None or old.keyword.inherit or old.value != old.keyword.default


def _gets_another_value(edit: FileEdit, line: Line) -> bool:
    """Tell whether a setting with a faulty value would differ from the running one."""
    assert line.keyword is not None
    before = [old for old in edit.old.by_key.get(line.key, ()) if old.value is not UNSET]
    if line.value is UNSET:  # the line is ignored
        return any(_is_missed(old) for old in edit.gone_beside(line) if old.key == line.key)
    if before:
        return all(old.value != line.value for old in before)
    return bool(line.value != line.keyword.default)


# Access lists


def closed_services(edit: FileEdit) -> Iterator[tuple[Span | None, str]]:
    """Yield the services that stay, and whose access list would be empty, undefined or broken."""
    old_faults, new_faults = _ListFaults(edit.running), _ListFaults(edit.files)
    for before, blocks in edit.staying_services:
        if (fault := new_faults.of(blocks)) and not old_faults.of(before):
            vs = blocks[0]
            yield vs.allow_list_where or vs.where, f"{service_title(vs)} would admit nobody: {fault}"


def lost_lists(edit: FileEdit, vanished: Callable[[Iterable[str]], str]) -> Iterator[str]:
    """Describe the services that stay, and would lose an access list with its file.

    `vanished` describes the first of some files that is missing or blank by accident, or returns "".
    """
    for before, blocks in edit.staying_services:
        for name in sorted(_list_names(before) - _list_names(blocks)):
            if name.endswith(KEPT):
                cause = "" if any(each.allow_list for each in blocks) else "the files lack its allow list"
            else:
                cause = vanished(edit.attaching_files.get((ServiceHead().write(blocks[0].head), name), ()))
            if cause:
                is_denying = name in edit.running.deny_lists
                effect = "admit the clients that it denies" if is_denying else "admit all clients"
                yield f"{cause}, so {service_title(blocks[0])} would {effect}"


def _by_identity(config: Config) -> dict[object, list[VirtualServer]]:
    """Group the blocks, because a service has the lists of all its blocks."""
    blocks: dict[object, list[VirtualServer]] = {}
    for vs in config.virtual_servers:
        blocks.setdefault(vs.identity, []).append(vs)
    return blocks


def _list_names(blocks: list[VirtualServer]) -> set[str]:
    return {name for vs in blocks for name in (*(vs.allow_list or ()), *(vs.deny_list or ()))}


class _ListFaults:
    """What is wrong with the lists of a configuration. Thousands of services may share a long list."""

    def __init__(self, config: Config) -> None:
        self._allow_lists = config.allow_lists
        self._of_allow_list = cache(partial(_fault_of_list, config.allow_lists))
        self._of_deny_list = cache(partial(_fault_of_list, config.deny_lists))

    def of(self, blocks: list[VirtualServer]) -> str:
        allowing = [name for vs in blocks for name in vs.allow_list or ()]
        denying = [name for vs in blocks for name in vs.deny_list or ()]
        faults = (*map(self._of_allow_list, allowing), *map(self._of_deny_list, denying))
        fault = next(filter(None, faults), "")
        if not fault and allowing and not any(self._allow_lists[name].entries for name in allowing):
            return f"{allowing[0]} is empty"
        return fault


def _fault_of_list(lists: Mapping[str, AccessList], name: str) -> str:
    if name not in lists:
        return f"{name} is not defined"
    has_unread_line = any(isinstance(entry, str) for entry in lists[name].entries)
    return f"{name} cannot be read whole" if has_unread_line else ""
