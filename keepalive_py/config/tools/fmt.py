"""The formatter behind `keepalive-ctl config fmt`. Pure.

It works on physical lines, so comments, definitions, conditions and includes stay where they are and as they
are written. It sets the indentation, moves `{` to the end of its keyword's line, keeps one blank line between
top-level blocks, and drops needless blank lines. The meaning never changes: the logical lines before and
after are the same.

    url             url {
    {         ->        path /
    path /          }
    }

These features of keepalived's preprocessor need care:

    $NAME=text        a *definition*; a backslash at the end continues it on the next line
    ${NAME}           a *reference* to a definition; its braces are no block
    @lb1 weight 2     a *condition*: only the node lb1 reads this line
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

from keepalive_py.config.language.lexer import BLANKS, PLAIN, Text, cuts_word, uncomment
from keepalive_py.config.preprocess.physical_lines import MAX_LINE_LENGTH
from keepalive_py.text import encode_text

__all__ = ["format_text"]


@dataclass(frozen=True, slots=True)
class _Line:
    """A physical line, with its position in the nesting of blocks."""

    text: str  # without outer blanks, unless `is_verbatim`
    original: str
    indent_level: int  # `depth_before`, less the closing braces at the start of the line
    depth_before: int  # the number of open blocks
    depth_after: int
    is_verbatim: bool = False
    is_comment: bool = False
    accepts_brace: bool = False  # it is a plain keyword line, to which a `{` can be appended
    opens_block: bool = False  # it opens a block, which may end on the same line

    @property
    def is_blank(self) -> bool:
        return not self.text and not self.is_verbatim

    @property
    def depth_change(self) -> int:
        return self.depth_after - self.depth_before


def format_text(text: str, indent: str = "    ") -> str:
    """Return `text` in canonical layout. Formatting the result again does not change it."""
    parsed = _parse_lines(text.removesuffix("\n").split("\n"))
    lines = _normalize_blank_lines(_join_braces(parsed, indent))
    laid_out = [_indent_line(line, indent) for line in lines]
    return "\n".join([*laid_out, ""]) if laid_out else ""


def _indent_line(line: _Line, indent: str) -> str:
    """Return the indented line. If indenting would make it too long for the reader, return the original
    line."""
    if line.is_verbatim or not line.text:
        return line.text
    laid_out = indent * line.indent_level + line.text
    return laid_out if _fits(laid_out) else line.original


def _fits(line: str) -> bool:
    return len(encode_text(line)) <= MAX_LINE_LENGTH


def _is_broken(line: str) -> bool:
    """Return whether the configuration's reader ignores the line, because it has a NUL byte or is too
    long."""
    return "\0" in line or not _fits(line)


# Reading


def _parse_lines(physical: list[str]) -> Iterator[_Line]:
    depth = 0
    alternatives = _Alternatives()
    lines = iter(physical)
    for original in lines:
        original = original.rstrip("\r")
        text = original.strip(BLANKS)
        if _is_broken(original):
            yield _Line(original, original, depth, depth, depth, is_verbatim=True)
        elif not text or text[0] in "#!":
            yield _Line(text, original, depth, depth, depth, is_comment=bool(text))
        elif _may_begin_multiline_definition(original):
            # A multi-line definition is kept exactly as it is. This consumes its further lines from `lines`.
            for verbatim in (original, *_continuation_lines(lines)):
                yield _Line(verbatim, verbatim, depth, depth, depth, is_verbatim=True)
        else:
            line = alternatives.align(_parse_code_line(text, original, depth))
            yield line
            depth = line.depth_after


def _may_begin_multiline_definition(line: str) -> bool:
    """Return whether a definition of several lines may begin here; True when in doubt."""
    if "$" not in line:
        return False
    return line.rstrip(BLANKS).endswith("\\") or _without_comment(line).endswith("\\")


def _without_comment(line: str) -> str:
    code, _ = uncomment(Text.of_line(line))
    return code.text


def _continuation_lines(lines: Iterator[str]) -> Iterator[str]:
    """Yield the further lines of a multi-line definition.

    It ends with the first line that is empty, or has code without a final backslash. It continues past a
    broken line, and past one with only blanks or a comment."""
    for line in lines:
        line = line.rstrip("\r")
        yield line
        text = _without_comment(line)
        continued = line.rstrip(BLANKS).endswith("\\") or text.endswith("\\")
        is_last = bool(text) and not continued and not _is_broken(line)
        if not line or is_last:
            return


def _parse_code_line(text: str, original: str, depth: int) -> _Line:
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
        after = max(0, after + _DEPTH_CHANGE[token])
    closing = len(shape) - len(shape.lstrip("}"))  # the closing braces at its start
    return _Line(
        text,
        original,
        indent_level=max(0, depth - closing),
        depth_before=depth,
        depth_after=after,
        accepts_brace=is_plain_code and set(shape) == {"w"},
        opens_block="{" in shape,
    )


_DEPTH_CHANGE = {"{": 1, "}": -1, "w": 0}  # for each character of a `_shape`
# A brace, or the text up to the next brace outside quotes.
_PART = re.compile(r"""[{}]|(?:[^{}"]|"[^"]*")+""")


def _plain_parts(text: str) -> tuple[str, str] | None:
    """Split a line into its code, with one blank on each side of a brace, and its comment, with the blanks
    before it. Return None if the line may need preprocessing, for example for a reference."""
    match = PLAIN.match(text)  # up to a comment, or to a character that needs preprocessing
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


class _Alternatives:
    """Tracks alternative lines, such as `@one server A {` followed by `@two server B {`.

    A node reads only one of them. So they get the same indentation, and their braces count only once."""

    def __init__(self) -> None:
        self._condition = ""
        self._last: _Line | None = None

    def align(self, line: _Line) -> _Line:
        """Return the line, with the nesting of the previous line if it is an alternative to that."""
        last = self._last
        last_condition = self._condition
        first_word = _FIRST_WORD.match(line.text)
        self._condition = first_word.group() if first_word else ""
        is_alternative = bool(last_condition and self._condition and last_condition != self._condition)
        if last and is_alternative and last.depth_change == line.depth_change:
            line = replace(
                line,
                indent_level=last.indent_level,
                depth_before=last.depth_before,
                depth_after=last.depth_after,
                opens_block=False,  # or a blank line would separate alternatives at the top level
            )
        self._last = line
        return line


# Writing


def _join_braces(lines: Iterator[_Line], indent: str) -> list[_Line]:
    """A `{` that begins a line goes to the end of the keyword line before it."""
    joined: list[_Line] = []
    for line in lines:
        last = _index_of_last_nonblank(joined)
        starts_with_brace = line.text.startswith("{") and not line.is_verbatim
        if starts_with_brace and last is not None and joined[last].accepts_brace:
            combined = _append_brace(joined[last], line)
            if _fits(indent * combined.indent_level + combined.text):
                joined[last:] = [combined]
                continue
        joined.append(line)
    return joined


def _index_of_last_nonblank(lines: list[_Line]) -> int | None:
    for index in reversed(range(len(lines))):
        if not lines[index].is_blank:
            return index
    return None


def _append_brace(head: _Line, brace: _Line) -> _Line:
    return replace(
        brace,
        text=f"{head.text} {brace.text}",
        indent_level=head.indent_level,
        depth_before=head.depth_before,
    )


def _normalize_blank_lines(lines: list[_Line]) -> Iterator[_Line]:
    """Yield the lines with blank lines added where they are wanted, and removed where they are needless."""
    wanted = _wanted_blanks(lines)
    last: _Line | None = None
    had_blank = False
    for index, line in enumerate(lines):
        if line.is_blank:
            had_blank = True
            continue
        if last is not None and (index in wanted or (had_blank and _allows_blank_between(last, line))):
            yield _BLANK
        yield line
        last = line
        had_blank = False


_BLANK = _Line("", "", indent_level=0, depth_before=0, depth_after=0)


def _allows_blank_between(above: _Line, below: _Line) -> bool:
    """Return whether a blank line may stay between two lines: not after a `{`, and not before a `}`."""
    above_opens = above.depth_after > above.depth_before and not above.is_verbatim
    below_closes = below.indent_level < below.depth_before
    return not above_opens and not below_closes


def _wanted_blanks(lines: list[_Line]) -> set[int]:
    """The indexes of the lines that need a blank line before them: a top-level block with
    the comments just above it, and what follows such a block."""
    blank_before: set[int] = set()
    comments_above = 0
    follows_top_block = False
    for index, line in enumerate(lines):
        if line.is_blank:
            comments_above = 0
            continue
        if follows_top_block:
            blank_before.add(index)
        if line.opens_block and line.depth_before == 0:
            blank_before.add(index - comments_above)
        follows_top_block = line.depth_after == 0 and (line.depth_before > 0 or line.opens_block)
        comments_above = comments_above + 1 if line.is_comment else 0
    return blank_before
