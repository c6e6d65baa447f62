"""Render the text of a configuration from a Jinja2 template and values.

A name that is not defined is an error, never an empty string. Templates run in Jinja2's sandbox:
they see the values, `node` (the name that `@ID` lines are compared with), `registered` (real servers by the
name of their pool in the cluster) and the filters of Jinja2 and of `quoting`, and can include templates
from the directory of the first one, and no others.

A template is rendered up to three times:

    environment              purpose
    _Environment             the text
    _PositionsEnvironment    the template's line for each line of the text, by a mark before each output
    _EmptyValuesEnvironment  where an empty value has become the word None; only if the text has that word

Diagnostics point to the line of the template. Where the marks would change the result (a template that
compares its own output), they point to the rendered text.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

import jinja2
from jinja2 import nodes
from jinja2.loaders import split_template_path
from jinja2.sandbox import ImmutableSandboxedEnvironment

from keepalive_py.config.keywords.teams import NAME
from keepalive_py.sources import empty_values
from keepalive_py.sources.paths import tidy_path
from keepalive_py.sources.quoting import FILTERS
from keepalive_py.sources.registered import ALLOW_EMPTY, Pools, is_empty_used
from keepalive_py.sources.rendered import Rendered, SourceLine, TemplateError, name_of
from keepalive_py.sources.values import exists, schema_of, text_of, values_of
from keepalive_py.text import encode_text

__all__ = ["TemplateError", "rendered"]

MAX_OUTPUT_LENGTH: Final = 64 * 1024 * 1024  # characters
RENDER_TIMEOUT: Final = 20.0  # seconds for one rendering; more is a loop that does not end
MAX_ITERATIONS: Final = 100_000_000  # iterations of nested loops; far more than fit into RENDER_TIMEOUT
MAX_POWER_BITS: Final = 100_000
# A mark is the index of a template and a line number between these two characters. They are from the private
# use area, which texts do not use.
BEGIN: Final = "\ue000"
END: Final = "\ue001"
MARK: Final = re.compile(f"{BEGIN}([0-9]+),([0-9]+){END}")


def rendered(template: str, values: str | None, node: str, registered: Pools | None = None) -> Rendered:
    """Render a template. `template` and `values` are paths. A mistake is in `error` of the result."""
    renderer = _Renderer(template)
    result = Rendered(name_of(template, values), files=(template,))
    pools = Pools(registered or {})  # a new one, because it records whether an empty pool is read

    def warn(mistake: TemplateError) -> None:
        result.warnings.append(mistake.warning())

    try:
        variables = {"registered": pools, **values_of(values, schema_of(template), warn), "node": node}
        result.text = renderer.run(variables)
        result.places = renderer.line_positions(variables, result.text)
        _check_characters(result)
        # An empty value may have been rendered as the word None. A further rendering finds out where.
        if "none" in result.text.lower():
            # That rendering alters the word, and so can fail in a template that depends on it.
            with contextlib.suppress(TemplateError):
                empty_values.report(result, renderer.run(variables, _EmptyValuesEnvironment(renderer)))
        # The template has read a pool without servers, which is no mistake of the operator.
        if is_empty_used(pools):
            result.text += ALLOW_EMPTY  # a `global_defs` block that keeps services without servers
    except TemplateError as error:
        result.text = ""
        result.error = error.diagnostic()
    result.files = tuple(dict.fromkeys([template, *renderer.files, *([values] if values else [])]))
    return result


def _check_characters(result: Rendered) -> None:
    """Raises TemplateError for a lone surrogate, which an escape in a string can make."""
    try:
        encode_text(result.text)
    except UnicodeEncodeError as error:
        line = result.text.count("\n", 0, error.start)
        position = result.places[line] if line < len(result.places) else None
        file, number = position or (result.files[0], None)
        summary = f"makes U+{ord(result.text[error.start]):04X}, which is no character"
        raise TemplateError(summary, file, number) from None


class _Renderer:
    """Renders a template with those that it includes. `files` are the paths that were read."""

    def __init__(self, template: str) -> None:
        self.template = template
        self.files: list[str] = []
        self.plain = _Environment(self)
        self.marked = _PositionsEnvironment(self)

    def run(self, variables: Mapping[str, Any], environment: _Environment | None = None) -> str:
        """Return the text that `environment` renders, by default the plain one. Raises TemplateError."""
        environment = environment or self.plain
        environment.deadline = time.monotonic() + RENDER_TIMEOUT
        try:
            template = environment.get_template(os.path.basename(self.template))
            return _join_within_limit(template.generate(variables), self.template)
        except jinja2.TemplateNotFound as error:
            # Record the missing file too, so that it is watched and its creation is noticed.
            if error.name:
                self.files.append(os.path.join(os.path.dirname(self.template), error.name))
            raise TemplateError(f"there is no template {error.name}", *self.position_of(error)) from None
        except jinja2.TemplateSyntaxError as error:
            file = error.filename or self.template
            raise TemplateError(error.message or "is no template", file, error.lineno) from None
        except RecursionError:
            raise TemplateError("is nested too deeply", self.template) from None
        except (TemplateError, MemoryError):
            raise
        except Exception as error:  # whatever an expression of the template raises
            file, line = self.position_of(error)
            raise TemplateError(_describe(error), file, line) from None

    def position_of(self, error: BaseException) -> tuple[str, int | None]:
        """Return the template and line where an error arose. Jinja2 puts them into the traceback."""
        position: tuple[str, int | None] = (self.template, None)
        trace = error.__traceback__
        while trace is not None:
            name = trace.tb_frame.f_code.co_filename
            if name in self.files:
                position = (name, trace.tb_lineno)
            trace = trace.tb_next
        return position

    def line_positions(self, variables: Mapping[str, Any], text: str) -> list[SourceLine | None]:
        """Find the position in the template for each line of `text`; [] if it cannot be found."""
        try:
            marked = self.run(variables, self.marked)
        except (TemplateError, MemoryError):
            return []
        if MARK.sub("", marked) != text:
            return []
        return list(_line_positions(marked, self.marked.template_names))


def _describe(error: Exception) -> str:
    if isinstance(error, jinja2.TemplateError):
        return error.message or "cannot be rendered"
    return f"{type(error).__name__}: {error}"


def _join_within_limit(pieces: Iterator[str], file: str) -> str:
    output: list[str] = []
    size = 0
    for piece in pieces:
        size += len(piece)
        if size > MAX_OUTPUT_LENGTH:
            raise TemplateError(f"makes more than {MAX_OUTPUT_LENGTH // 1024 // 1024} MB of text", file)
        output.append(piece)
    return "".join(output)


def _line_positions(marked: str, names: list[str]) -> Iterator[SourceLine | None]:
    """Yield the position in the template for each line of the marked output.

    - It is normally the mark of the line's first piece that is not blank, or else the line's first mark.
    - A line that has no mark, or text before its first mark, continues a value of several lines. It gets the
      last mark of the lines before.

    With <N> as the mark of line N, the lines `<3>  <4>a` and `b<5>c` both come from line 4.
    """
    last: SourceLine | None = None
    for line in marked.split("\n"):
        parts = MARK.split(line)  # text, name, line, text, name, line, text ...
        marks = []
        marks_with_text = []
        for name_index, number, text in zip(parts[1::3], parts[2::3], parts[3::3], strict=True):
            mark = (names[int(name_index)], int(number))
            marks.append(mark)
            if text.strip():
                marks_with_text.append(mark)
        if parts[0].strip() or not marks:
            yield last
        else:
            yield (marks_with_text or marks)[0]
        if marks:
            last = marks[-1]


def _iterations(node: nodes.Node) -> int:
    """Return how often the bodies of nested `for ... in range(CONSTANTS)` loops will run.

    This lets an absurd loop be refused at once, not after RENDER_TIMEOUT. Any other node counts as 0, as does
    a loop with an `if` condition. A loop of 10 around a loop of 5 gives 10 + 10 * 5 = 60.
    """
    match node:
        case nodes.For(iter=nodes.Call(node=nodes.Name(name="range"), args=limits), test=None):
            try:
                count = len(range(*(limit.as_const() for limit in limits)))
            except (nodes.Impossible, TypeError, ValueError, OverflowError):
                return 0
            return count * (1 + sum(map(_iterations, node.body)))
    return 0


class _RecordingLoader(jinja2.FileSystemLoader):
    """A loader that records the paths it read or missed: a missing one may appear later."""

    def __init__(self, renderer: _Renderer) -> None:
        super().__init__(os.path.dirname(renderer.template) or ".")
        self.renderer = renderer

    def get_source(self, environment: jinja2.Environment, template: str) -> Any:
        path = tidy_path(os.path.join(self.searchpath[0], *split_template_path(template)))
        if not exists(path):
            raise jinja2.TemplateNotFound(template)
        if path not in self.renderer.files:
            self.renderer.files.append(path)
        return text_of(path), path, None  # no test for a stale template, because none is cached


class _Environment(ImmutableSandboxedEnvironment):
    """Jinja2's sandbox with our filters, and with limits on the time and on the size of powers."""

    intercepted_binops = frozenset({"**"})

    def __init__(self, renderer: _Renderer) -> None:
        super().__init__(
            loader=_RecordingLoader(renderer),
            undefined=jinja2.StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            keep_trailing_newline=True,
            cache_size=0,
        )
        self.filters.update(FILTERS)
        self.tests["service_name"] = lambda text: NAME.fullmatch(str(text)) is not None
        self.deadline = math.inf  # when rendering is given up, in seconds of `time.monotonic`

    def _parse(self, source: str, name: str | None, filename: str | None) -> nodes.Template:
        """Extend Jinja2's parsing of each template: insert a call of `check_time` into each loop and macro.

        A thread cannot be interrupted from outside, so the rendering itself has to notice its timeout.
        """
        tree = super()._parse(source, name, filename)
        for loop in tree.body:
            if _iterations(loop) > MAX_ITERATIONS:
                raise TemplateError(
                    f"has loops with more than {MAX_ITERATIONS} turns", filename or "", loop.lineno
                )
        repeated: list[nodes.For | nodes.Macro] = [*tree.find_all(nodes.For), *tree.find_all(nodes.Macro)]
        for node in repeated:
            check_time = nodes.Call(nodes.EnvironmentAttribute("check_time"), [], [], None, None)
            node.body.insert(0, nodes.ExprStmt(check_time, lineno=node.lineno))
        return tree

    def call_binop(self, context: Any, operator: str, left: Any, right: Any) -> Any:
        """Refuse a huge power (`**`). It is one long operation, which `check_time` could not interrupt."""
        if (
            isinstance(left, int)
            and isinstance(right, int)
            and (left.bit_length() - 1) * right > MAX_POWER_BITS
        ):
            raise jinja2.TemplateRuntimeError(f"makes a number of more than {MAX_POWER_BITS} bits")
        return super().call_binop(context, operator, left, right)

    def check_time(self) -> None:
        """Raise if rendering has taken too long. Each iteration of a loop and each macro calls this."""
        if time.monotonic() > self.deadline:
            raise jinja2.TemplateRuntimeError(f"takes more than {RENDER_TIMEOUT:g} s")


class _EmptyValuesEnvironment(_Environment):
    """An environment whose output flags each empty value. These marks are unrelated to MARK."""

    def __init__(self, renderer: _Renderer) -> None:
        super().__init__(renderer)
        self.finalize = empty_values.mark  # Jinja2 applies it to the result of each `{{ }}`
        self.filters.update({name: empty_values.keeping_marks(quote) for name, quote in FILTERS.items()})
        self.filters[empty_values.FILTER] = empty_values.mark_entries

    def _parse(self, source: str, name: str | None, filename: str | None) -> nodes.Template:
        tree = super()._parse(source, name, filename)
        empty_values.mark_operands(tree)
        return tree


class _PositionsEnvironment(_Environment):
    """An environment whose output has marks with the position in the template."""

    def __init__(self, renderer: _Renderer) -> None:
        super().__init__(renderer)
        self.template_names: list[str] = []

    def _parse(self, source: str, name: str | None, filename: str | None) -> nodes.Template:
        tree = super()._parse(source, name, filename)
        self.template_names.append(filename or name or "")
        for output in tree.find_all(nodes.Output):
            marked_nodes: list[nodes.Expr] = []
            for node in output.nodes:
                marked_nodes += self._with_marks(node)
            output.nodes = marked_nodes
        return tree

    def _with_marks(self, node: nodes.Expr) -> Iterator[nodes.Expr]:
        """Yield the node with a mark before it. Literal text gets a mark at the start of each line."""
        template_index = len(self.template_names) - 1
        line = node.lineno
        if not isinstance(node, nodes.TemplateData):
            yield nodes.TemplateData(f"{BEGIN}{template_index},{line}{END}", lineno=line)
            yield node
            return
        lines = node.data.split("\n")
        marks = (f"{BEGIN}{template_index},{line + offset}{END}{text}" for offset, text in enumerate(lines))
        yield nodes.TemplateData("\n".join(marks), lineno=line)
