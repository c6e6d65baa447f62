"""The formatter behind `keepalive-ctl config fmt`. Pure.

It works on physical lines, so comments, definitions, conditions and includes stay where they are and as they
are written. It sets the indentation, moves `{` to the end of its keyword's line, keeps one blank line between
top-level blocks, and drops needless blank lines. The meaning never changes: the logical lines before and
after are the same.

    url             url {
    {         ->        path /
    path /          }
    }
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from keepalive_py.config.language.lexer import BLANKS, PLAIN, Text, cuts_word, uncomment
from keepalive_py.config.preprocess.physical_lines import MAX_LINE_LENGTH
from keepalive_py.dataclasses import dataclass, replace
from keepalive_py.text import encode_text

__all__ = ["format_text"]


@dataclass(frozen=True, slots=True)
class _Line:
    """A physical line, with its position in the nesting of blocks."""

    text: str  # without outer blanks, unless `fixed`
    original: str
    depth: int
    before: int  # the number of open blocks
    after: int
    fixed: bool = False
    comment: bool = False
    head: bool = False  # it is a plain keyword line, to which a `{` can be appended
    block: bool = False  # it opens a block, which may end on the same line

    @property
    def blank(self) -> bool:
        return not self.text and not self.fixed


def format_text(text: str, indent: str = "    ") -> str:
    """Return `text` in canonical layout. Formatting the result again does not change it."""
    parsed = _parsed(text.removesuffix("\n").split("\n"))
    lines = _spaced(_braces_joined(parsed, indent))
    laid_out = [_laid_out(line, indent) for line in lines]
    return "\n".join([*laid_out, ""]) if laid_out else ""


def _laid_out(line: _Line, indent: str) -> str:
    """Return the indented line. If indenting would make it too long for the reader, return the original
    line."""
    if line.fixed or not line.text:
        return line.text
    laid_out = indent * line.depth + line.text
    return laid_out if _fits(laid_out) else line.original


def _fits(line: str) -> bool:
    return len(encode_text(line)) <= MAX_LINE_LENGTH


def _is_broken(line: str) -> bool:
    """Return whether the configuration's reader ignores the line, because it has a NUL byte or is too
    long."""
    return "\0" in line or not _fits(line)


# Reading


def _parsed(physical: list[str]) -> Iterator[_Line]:
    depth = 0
    conditions = _Conditions()
    lines = iter(physical)
    for original in lines:
        original = original.rstrip("\r")
        text = original.strip(BLANKS)
        if _is_broken(original):
            yield _Line(original, original, depth, depth, depth, fixed=True)
        elif not text or text[0] in "#!":
            yield _Line(text, original, depth, depth, depth, comment=bool(text))
        elif _may_define_lines(original):
            # A multi-line definition is kept exactly as it is. This consumes its further lines from `lines`.
            for kept in (original, *_further_lines(lines)):
                yield _Line(kept, kept, depth, depth, depth, fixed=True)
        else:
            line = conditions.aligned(_code(text, original, depth))
            yield line
            depth = line.after


def _may_define_lines(line: str) -> bool:
    """Return whether a definition of several lines may begin here; True when in doubt."""
    if "$" not in line:
        return False
    return line.rstrip(BLANKS).endswith("\\") or _without_comment(line).endswith("\\")


def _without_comment(line: str) -> str:
    code, _ = uncomment(Text.of_line(line))
    return code.text


def _further_lines(lines: Iterator[str]) -> Iterator[str]:
    """Yield the further lines of a multi-line definition.

    An empty line ends it. A broken line, or one with only blanks or a comment, does not."""
    for line in lines:
        line = line.rstrip("\r")
        yield line
        text = _without_comment(line)
        continued = line.rstrip(BLANKS).endswith("\\") or text.endswith("\\")
        if not line or (text and not continued and not _is_broken(line)):
            return


def _code(text: str, original: str, depth: int) -> _Line:
    """Analyze a line that is neither blank nor a comment. `depth` is the number of open blocks before it."""
    plain = _plain_parts(text)
    is_plain_code = False
    if plain is not None:
        code, comment = plain
        text = code + comment
        is_plain_code = not comment
    shape = _shape(text)
    after = depth
    for token in shape:
        after = max(0, after + _STEP[token])
    closing = len(shape) - len(shape.lstrip("}"))  # the closing braces at its start
    return _Line(
        text,
        original,
        max(0, depth - closing),
        depth,
        after,
        head=is_plain_code and set(shape) == {"w"},
        block="{" in shape,
    )


_STEP = {"{": 1, "}": -1, "w": 0}
_PART = re.compile(r"""[{}]|(?:[^{}"]|"[^"]*")+""")


def _plain_parts(text: str) -> tuple[str, str] | None:
    """Split a line into its code, with one blank on each side of a brace, and its comment, with the blanks
    before it. Return None if the line may need preprocessing, for example for a reference."""
    match = PLAIN.match(text)
    if match is None or "include" in text:
        return None
    code = text[: match.end()]
    comment = text[match.end() :]
    if comment and comment[0] not in "#!":
        return None
    parts = (part.strip(BLANKS) for part in _PART.findall(code))
    spaced_code = " ".join(part for part in parts if part)
    if not comment:
        return spaced_code, ""
    gap = code[len(code.rstrip(BLANKS)) :]
    # Put a blank before the comment, unless it begins within a word. There a blank would silence the parser's
    # warning that the value may be cut.
    if not gap and not cuts_word(text, len(code)):
        gap = " "
    return spaced_code, gap + comment


# Text in which a brace neither opens nor closes a block.
_NO_BRACES = re.compile(
    r"""
    "[^"]*"?                                        # double quotes
    | \$\{[^{}]*\}                                  # a reference
    | ~LST[ \t]*\( (?: [^(){}] | \{[^{}]*\} )* \)    # the values of a list
    """,
    re.VERBOSE,
)
# The start of an include or a definition, which takes the whole rest of the line as one value.
_WHOLE_LINE_VALUE = re.compile(r"(?:@\S*[ \t]+)?(?:include[rmwba]?[ \t]|\$[A-Za-z_][A-Za-z0-9_]*=)")


def _shape(text: str) -> str:
    """Reduce a line to its braces, with `w` for the words between them: `url { path / }` gives `w{w}`.

    A run of words may give several `w`. Only the layout depends on the shape, and not the meaning."""
    if _WHOLE_LINE_VALUE.match(text):
        return "w"
    code = _without_comment(text)
    code = _NO_BRACES.sub("w", code)
    code = re.sub(r"[^{}\s]+", "w", code)
    return re.sub(r"\s+", "", code).replace("ww", "w")


_FIRST_WORD = re.compile(rf"@[^{BLANKS}]*")


class _Conditions:
    """Tracks alternative lines, such as `@one server A {` followed by `@two server B {`.

    A node reads only one of them. So they get the same indentation, and their braces count only once."""

    def __init__(self) -> None:
        self._condition = ""
        self._last: _Line | None = None

    def aligned(self, line: _Line) -> _Line:
        """Return the line, with the nesting of the previous line if it is an alternative to that."""
        last = self._last
        last_condition = self._condition
        first_word = _FIRST_WORD.match(line.text)
        self._condition = first_word.group() if first_word else ""
        is_alternative = bool(last_condition and self._condition and last_condition != self._condition)
        if last and is_alternative and last.after - last.before == line.after - line.before:
            line = replace(line, depth=last.depth, before=last.before, after=last.after, block=False)
        self._last = line
        return line


# Writing


def _braces_joined(lines: Iterator[_Line], indent: str) -> list[_Line]:
    """A `{` that begins a line goes to the end of the keyword line before it."""
    joined: list[_Line] = []
    for line in lines:
        last = _index_of_last_nonblank(joined)
        starts_with_brace = line.text.startswith("{") and not line.fixed
        if starts_with_brace and last is not None and joined[last].head:
            both = _both(joined[last], line)
            if _fits(indent * both.depth + both.text):
                joined[last:] = [both]
                continue
        joined.append(line)
    return joined


def _index_of_last_nonblank(lines: list[_Line]) -> int | None:
    for index in reversed(range(len(lines))):
        if not lines[index].blank:
            return index
    return None


def _both(head: _Line, brace: _Line) -> _Line:
    return replace(brace, text=f"{head.text} {brace.text}", depth=head.depth, before=head.before)


def _spaced(lines: list[_Line]) -> Iterator[_Line]:
    """Yield the lines with blank lines added where they are wanted, and removed where they are needless."""
    wanted = _wanted_blanks(lines)
    last: _Line | None = None
    had_blank = False
    for index, line in enumerate(lines):
        if line.blank:
            had_blank = True
            continue
        if last is not None and (index in wanted or (had_blank and _may_be_apart(last, line))):
            yield _BLANK
        yield line
        last = line
        had_blank = False


_BLANK = _Line("", "", 0, 0, 0)


def _may_be_apart(above: _Line, below: _Line) -> bool:
    """Return whether a blank line may stay between two lines: not after a `{`, and not before a `}`."""
    above_opens = above.after > above.before and not above.fixed
    below_closes = below.depth < below.before
    return not above_opens and not below_closes


def _wanted_blanks(lines: list[_Line]) -> set[int]:
    """The indexes of the lines that need a blank line before them: a top-level block with
    the comments just above it, and what follows such a block."""
    blank_before: set[int] = set()
    comments = 0
    ended = False
    for index, line in enumerate(lines):
        if line.blank:
            comments = 0
            continue
        if ended:
            blank_before.add(index)
        if line.block and line.before == 0:
            blank_before.add(index - comments)
        ended = line.after == 0 and (line.before > 0 or line.block)
        comments = comments + 1 if line.comment else 0
    return blank_before
