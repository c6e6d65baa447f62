"""The declarations from which the configuration language is made. Pure.

A block is a frozen dataclass. A field made with `keyword(...)` is set by that keyword. Parser, messages,
suggestions, writer, differ, `config explain`, JSON schema and docs/reference.md all derive from it.

```python
@dataclass(frozen=True, slots=True, kw_only=True)
class Url:
    path: str = keyword("path", Word(), doc="Path to request.")
    status: Ranges = keyword("status_code", StatusCodes(), default=((200, 299),), doc="Accepted codes.")

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        if "path" not in draft.written:
            draft.refuse("url-without-path", "url has no path", "the url is ignored")

@dataclass(frozen=True, slots=True, kw_only=True)
class HttpGet(NetworkCheckConfig):           # retry, delay_loop, connect_ip, bindto ... come from it
    KIND = "HTTP_GET"                        # the block's name
    DEFAULTS = {"delay_before_retry": 3.0}   # this type's own defaults of inherited keywords
    EXTRA_KEYWORDS = (extra_keyword("nb_get_retry", Integer(0), into="retry", deprecated="retry"),)
    urls: tuple[Url, ...] = keyword("url", Block(Url), repeated=True, default=(), doc="A request.")
    virtualhost: str | None = keyword("virtualhost", Word(), default=None, inherit=True, doc="Host header.")
```

Arguments of `keyword` besides name and kind of value (`value_types.py`):

- `default`: the value if the keyword is not written. Without it, `on_finish` must set the field.
- `default_text`: the default as the reference shows it, if `default` only stands for "not written".
- `inherit=True`: a value that is not written comes from the real server, the virtual server, `DEFAULTS` of
  the class, `default`, in this order. A value of `DEFAULTS` may be `SameAs("delay_loop")`.
- `repeated=True`: each line adds one value, and the field is a tuple.
- `on_duplicate`: what a second line does (`OnDuplicate`).
- `on_missing`: how severe a keyword without its value is (`OnMissingValue`). The line is always ignored.
- `check`: called with the value and the draft as soon as the line is read. Returns the value to store, or
  raises `BadValue`. Use it where keepalived depends on the order of lines.
- `aliases`: other names, accepted silently.
- `deprecated`: the replacement. keepalived counts such a line as an error (rc 5), unless `quietly`.
- `since`: first version of keepalived that knows the keyword; "ours" for extensions. Not needed in blocks
  that are extensions themselves.
- `no_effect_reason`: why the keyword is accepted and has no effect. Logged when it is read.
- `secret=True`: the value is a `Secret`, and no output shows it (`secret.py`, `redact.py`).

A keyword without a field of its own (several feed one field, or it is a default for inner blocks) is an
`extra_keyword(...)` in the class attribute `EXTRA_KEYWORDS`. If the writer must write such keywords, the
class has `extra_values(self)`, which yields (keyword, value) in the order of the lines.

The life of a block:

    first line -> Draft -> on_open -> each line: Kind.parse, check -> on_close -> on_finish -> dataclass

Hooks of a block class, all optional class methods with the draft as argument:

- `on_open`: the block's own line was read, its content not yet.
- `on_close`: the block's `}` was read.
- `on_finish`: every value is known; the last step before the dataclass is built. For health checks that is
  after the whole file was read and inherited values were resolved, for other blocks after `on_close`.

Hooks repair `draft.values`, report with `draft.report(...)` or `draft.warn(...)`, and drop the block with
`draft.refuse(...)`. `draft.written` has the fields that were written. The draft of a health check has a
`CheckContext` in `draft.context`.

Frozen dataclasses with slots cannot call `super()` without arguments: write
`NetworkCheckConfig.identity(self)`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import Any, ClassVar, Final

from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, ExitClass, Grade, Severity, Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.secret import HIDDEN, Secret

__all__ = [
    "OnDuplicate",
    "BadValue",
    "Custom",
    "Draft",
    "OnMissingValue",
    "Keyword",
    "Kind",
    "MissingValue",
    "UNSET",
    "SameAs",
    "SecretKind",
    "build_block",
    "field_names",
    "finish_block",
    "has_secret_keywords",
    "has_secrets",
    "run_hook",
    "keyword",
    "keywords_of",
    "extra_keyword",
]


class _Unset:
    """The absence of a value, where None is one."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "UNSET"


UNSET: Final[Any] = _Unset()


@dataclass(frozen=True, slots=True)
class SameAs:
    """A default that is the value of another field of the same block."""

    field: str


class BadValue(ValueError):
    """The words of a line are not a valid value. The parser turns this exception into a `Diagnostic`.

    - `expected` describes a valid value. It must not quote the line, which may hold a secret.
    - `word` is the index of the invalid word; the keyword is word 0.
    - `exit_class` is how `keepalived -t` counts the problem. With None, the problem is only a warning.
    - `used` is a substitute that the parser stores anyway, such as a clamped number or the leading digits of
      a lenient number. Without it the line is ignored.
    - `loses` says whether the error is a *loss*: a setting is ignored, so a reload is refused. With None,
      `Diagnostic.is_loss` decides.
    - `intended` is the value that the author evidently meant, such as 5 for `5;`. If the keyword has that
      value anyway, nothing is lost.
    """

    def __init__(
        self,
        summary: str,
        *,
        expected: str = "",
        word: int = 1,
        code: str = "bad-value",
        exit_class: ExitClass | None = ExitClass.GENERAL,
        used: Any = UNSET,
        notes: tuple[str, ...] = (),
        intended: Any = UNSET,
        loses: bool | None = None,
    ) -> None:
        super().__init__(summary)
        self.intended = intended
        self.loses = loses
        self.summary = summary
        self.expected = expected
        self.word = word
        self.code = code
        self.exit_class = exit_class
        self.used = used
        self.notes = notes


@contextlib.contextmanager
def used_as(to_line_value: Callable[[Any], Any]) -> Iterator[None]:
    """Convert the substitute of a BadValue from the value of one word to the value of the whole line.

    Wrap this around the parsing of one part of a line. For example, the port `80;` raises BadValue with
    `used=80`. The line's value is an endpoint, so its parser writes:

        with used_as(lambda port: Endpoint(address, port)):
            port = read_port(text, 2)
    """
    try:
        yield
    except BadValue as bad:
        if bad.used is not UNSET:
            bad.used = to_line_value(bad.used)
        raise


class MissingValue(BadValue):
    """A keyword has no value. `Keyword.on_missing` decides how severe that is, unless it is `always_fatal`,
    as for an option inside a line."""

    def __init__(self, name: str, expected: str = "", *, always_fatal: bool = False) -> None:
        super().__init__(
            f"`{name}` needs a value",
            expected=expected,
            word=0,
            code="missing-parameter",
            exit_class=ExitClass.MISSING_PARAMETER,
        )
        self.always_fatal = always_fatal


class Kind:
    """A kind of value: how it is read from the words of a line, and how it is written."""

    # The number of words that `parse` reads after the first word of the line. The parser warns of further
    # words. None means that `parse` examines all words itself.
    WORDS: ClassVar[int | None] = None
    IS_TEXT: ClassVar[bool] = False  # blanks, `!` and `#` can be a part of the value
    name: str

    def extra_words(self, line: LogicalLine) -> list[str]:
        """Return the extra arguments of a valid line: the words that `parse` does not read."""
        return [] if self.WORDS is None else line.texts[self.WORDS + 1 :]

    def parse(self, line: LogicalLine) -> Any:
        """Return the value; raise BadValue."""
        raise NotImplementedError

    def write(self, value: Any) -> str:
        """Return the words after the keyword, which `parse` reads as `value`."""
        return str(value)


@dataclass(frozen=True, slots=True)
class Custom(Kind):
    """A kind that needs no class. `read` returns the value of a line or raises BadValue."""

    name: str
    read: Callable[[LogicalLine], Any]
    text: Callable[[Any], str] = str

    def parse(self, line: LogicalLine) -> Any:
        return self.read(line)

    def write(self, value: Any) -> str:
        return self.text(value)


@dataclass(frozen=True, slots=True)
class SecretKind(Kind):
    """A wrapper for the kind of a keyword with `secret=True`. Its errors do not quote the line.

    It wraps a parsed `str` in a `Secret`. Any other value, such as a key with an ID, must hide its secret
    part itself."""

    kind: Kind

    @property
    def name(self) -> str:  # type: ignore[override]
        return self.kind.name

    def extra_words(self, line: LogicalLine) -> list[str]:
        return self.kind.extra_words(line)

    def parse(self, line: LogicalLine) -> Any:
        # The text is a redacted copy. Its asterisks must not be taken for the password.
        if any(word.text == HIDDEN for word in line.words):
            raise BadValue(f"`{line.keyword}` has no value in this copy of the configuration")
        try:
            value = self.kind.parse(line)
        except MissingValue:
            raise
        except BadValue as bad:
            summary = f"the value of `{line.keyword}` is not valid"
            if bad.code == "too-long" and isinstance(bad.used, str):
                summary = f"`{line.keyword}` is too long: its first {len(bad.used)} characters are used"
            elif bad.word > 1 and len(line.words) > 2:
                summary += ": a text with blanks needs double quotes"
            used = Secret(bad.used) if isinstance(bad.used, str) else UNSET
            raise BadValue(
                summary, expected=bad.expected, word=bad.word, code=bad.code, used=used, loses=bad.loses
            ) from None
        return Secret(value) if isinstance(value, str) else value

    def write(self, value: Any) -> str:
        return str(value)  # for a `Secret`, this is HIDDEN


class OnDuplicate(enum.Enum):
    """The effect of a second line with the same keyword in one block."""

    REPLACES = "replaces"
    WARNS = "replaces, with a message"
    REFUSED = "is refused, the first is kept"
    # keepalived is silent here. We add a warning, which does not change the exit status of `-t`.
    KEEPS = "is ignored silently"


class OnMissingValue(enum.Enum):
    """How keepalived treats a keyword whose value is missing."""

    FATAL = ExitClass.MISSING_PARAMETER  # exits at once, rc 2
    ERROR = ExitClass.GENERAL  # rc 5 with -t
    QUIET = None  # only logs it


Check = Callable[[Any, "Draft"], Any]


@dataclass(frozen=True, slots=True)
class Keyword:
    """The declaration of one keyword. `into` is the field that it sets."""

    name: str
    kind: Kind
    doc: str = ""
    unit: str = ""
    aliases: tuple[str, ...] = ()
    repeated: bool = False  # each line adds one value; the field is a tuple
    since: str = ""  # first keepalived version that knows it; "ours" for our own
    deprecated: str = ""  # what to use instead
    inherit: bool = False
    on_duplicate: OnDuplicate = OnDuplicate.REPLACES
    check: Check | None = None
    on_missing: OnMissingValue = OnMissingValue.FATAL
    quietly: bool = False  # deprecated, but keepalived only logs it
    into: str = ""
    default: Any = UNSET
    no_effect_reason: str = ""  # why it has no effect here; "" when it has
    secret: bool = False
    default_text: str = ""  # for the reference, if the real default is resolved later

    def __post_init__(self) -> None:
        if self.secret and not isinstance(self.kind, SecretKind):
            object.__setattr__(self, "kind", SecretKind(self.kind))


def keyword(
    name: str,
    kind: Kind,
    *,
    default: Any = dataclasses.MISSING,
    factory: Callable[[], Any] | None = None,
    compare: bool = True,
    **options: Any,
) -> Any:
    """Return a dataclass field that the keyword `name` sets. The module's docstring has the `options`."""
    metadata = {"keyword": Keyword(name, kind, **options)}
    if factory is not None:
        return field(default_factory=factory, metadata=metadata, compare=compare)
    if default is dataclasses.MISSING:
        return field(metadata=metadata, compare=compare)
    return field(default=default, metadata=metadata, compare=compare)


def extra_keyword(name: str, kind: Kind, *, into: str = "", default: Any = UNSET, **options: Any) -> Keyword:
    """Return a keyword without a field of its own, for `EXTRA_KEYWORDS`. Its value is stored in
    `draft.values[into]`, by default under the keyword's name."""
    return Keyword(name, kind, into=into or name, default=default, **options)


def keywords_of(block: type) -> tuple[Keyword, ...]:
    """Return the keywords of a block class: those of its fields, then the extra ones, bases included."""
    return _collect_keywords(block)


@cache
def _collect_keywords(block: type) -> tuple[Keyword, ...]:
    keywords: list[Keyword] = []
    for member in dataclasses.fields(block):
        declared = member.metadata.get("keyword")
        if declared is not None:
            default = UNSET if member.default is dataclasses.MISSING else member.default
            keywords.append(dataclasses.replace(declared, into=member.name, default=default))
    seen: set[str] = set()
    for owner in block.__mro__:
        for declared in vars(owner).get("EXTRA_KEYWORDS", ()):
            if declared.name not in seen:
                seen.add(declared.name)
                keywords.append(declared)
    return tuple(keywords)


@cache
def has_secrets(block: type) -> bool:
    """Return whether messages must hide an unknown word of the block, because it may be part of a secret.

    That applies to blocks with a secret keyword. A block class opts out with `QUOTES_UNKNOWN_WORDS` if an
    unknown word in it is far more likely an obsolete keyword."""
    return has_secret_keywords(block) and not getattr(block, "QUOTES_UNKNOWN_WORDS", False)


@cache
def has_secret_keywords(block: type) -> bool:
    return dataclasses.is_dataclass(block) and any(keyword.secret for keyword in keywords_of(block))


# The prefix of the keys of extension blocks in the top-level draft's `values`.
EXTENSION: Final = "extension "


class Draft:
    """A block while it is being read. `finish_block` turns it into an instance of the dataclass `block`.

    - `title` is the text of the block's first line, and `where` is the position of that line.
    - `head` is the parsed value after the block's own keyword, such as the address of a real server.
    - `parent` is the draft of the enclosing block, and `context` is data from outside the block.
    - `values` has the values by field name. Hooks may add defaults and temporary entries.
    - `written` has the position of the line that set each field. So it tells written values from defaults.
    - `in_extension` is true if keepalived does not know this block or an enclosing one.
    - `refused` is true if the block is dropped because of an error.
    """

    __slots__ = (
        "block",
        "context",
        "diagnostics",
        "head",
        "in_extension",
        "invalid",
        "parent",
        "refused",
        "title",
        "values",
        "where",
        "written",
    )

    def __init__(
        self,
        block: type,
        title: str,
        where: Span | None,
        diagnostics: Diagnostics,
        head: Any = None,
        parent: Draft | None = None,
    ) -> None:
        self.block = block
        self.title = title
        self.where = where
        self.diagnostics = diagnostics
        self.head = head
        self.parent = parent
        self.in_extension = False
        self.context: Any = None
        self.values: dict[str, Any] = {}
        self.written: dict[str, Span] = {}
        self.invalid: tuple[str, ...] = ()  # the fields whose lines were reported as wrong
        self.refused = False

    def report(
        self,
        code: str,
        summary: str,
        *notes: str,
        field: str = "",
        severity: Severity = Severity.ERROR,
        exit_class: ExitClass | None = ExitClass.GENERAL,
        loses: bool | None = None,
        may_recur: bool = False,
        at: Span | None = None,
        keyword: str = "",
        drops_block: bool = False,
        grade: Grade = Grade.USELESS,
    ) -> None:
        """Add a diagnostic `at` a line, at the line that set `field`, or at the block's own line.

        - `exit_class` and `loses` are as in `BadValue`.
        - `may_recur`: a reload is not refused for this problem if the running configuration has it too.
        - `keyword` is the keyword that the diagnostic is about.
        - `drops_block` only tells that a block is left out. To drop this one, call `refuse`.
        """
        self.diagnostics.add(
            Diagnostic(
                severity=severity,
                code=code,
                summary=summary,
                subject=at or self.written.get(field, self.where),
                context=self.where,
                context_title=self.title,
                notes=notes,
                exit_class=exit_class,
                loses=loses,
                keyword=keyword,
                may_recur=may_recur,
                drops_block=drops_block,
                grade=grade,
            )
        )

    def warn(
        self,
        code: str,
        summary: str,
        *notes: str,
        field: str = "",
        loses: bool | None = None,
        may_recur: bool = False,
        drops_block: bool = False,
        grade: Grade = Grade.USELESS,
    ) -> None:
        """Add a warning that keepalived does not have, so that `-t` does not count it."""
        self.report(
            code,
            summary,
            *notes,
            field=field,
            severity=Severity.WARNING,
            exit_class=None,
            loses=loses,
            may_recur=may_recur,
            drops_block=drops_block,
            grade=grade,
        )

    def refuse(
        self, code: str, summary: str, *notes: str, field: str = "", loses: bool | None = None
    ) -> None:
        """Report an error and drop the block."""
        self.report(code, summary, *notes, field=field, loses=loses, drops_block=True, grade=Grade.MISREAD)
        self.refused = True

    def is_second(self, name: str) -> bool:
        """Return whether an extension block with the keyword `name` was read before this one."""
        return self.parent is not None and bool(self.parent.values.get(f"{EXTENSION}{name}"))


def span_of(line: LogicalLine, word: int) -> Span:
    """Return the position of a word, or of the whole line if it has fewer words."""
    return line.words[word].span if 0 <= word < len(line.words) else line.span


def run_hook(draft: Draft, name: str) -> None:
    """Call `on_open`, `on_close` or `on_finish` of the block class, if it has one."""
    hook = getattr(draft.block, name, None)
    if hook is not None:
        hook(draft)


def finish_block(draft: Draft) -> Any:
    """Run `on_finish` and build the block. Return None if the block was refused."""
    run_hook(draft, "on_finish")
    return None if draft.refused else build_block(draft)


def build_block(draft: Draft) -> Any:
    """Build the dataclass from the values of its draft. Lists become tuples."""
    names = field_names(draft.block)
    values = {
        name: tuple(value) if type(value) is list else value
        for name, value in draft.values.items()
        if name in names
    }
    if "where" in names:
        values["where"] = draft.where
    return draft.block(**values)


@cache
def field_names(block: type) -> frozenset[str]:
    return frozenset(field.name for field in dataclasses.fields(block))
