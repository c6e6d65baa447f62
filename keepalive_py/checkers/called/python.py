"""The keywords of PYTHON_CHECK, in which a Python function of the user decides whether the server is up.

The `python_checks` package calls the function in a worker process.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from keepalive_py.checkers.called.common import CalledCheck, Function, Option, create_checker
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Draft,
    Kind,
    MissingValue,
    OnMissingValue,
    keyword,
)
from keepalive_py.config.schema.value_types import Text, words_of
from keepalive_py.config.secret import Secret

# /absolute/path.py:function or package.module:function
FUNCTION: Final = re.compile(r"(/[^\0]+\.py|[^\W\d]\w*(\.[^\W\d]\w*)*(?<!\.py)):[^\W\d]\w*")
LOOKS_SECRET: Final = re.compile(r"(?i)passw|secret|token")


@dataclass(frozen=True, slots=True)
class OptionLine(Kind):
    """The value type of a line `KEYWORD NAME VALUE`, which is parsed into an `Option`."""

    IS_TEXT = True  # blanks, `!` and `#` can be a part of the value
    name: str = "name value"
    is_secret: bool = False

    def parse(self, line: LogicalLine) -> Option:
        if len(line.texts) < 3:
            raise MissingValue(line.keyword, "a name and a value")
        if len(line.texts) > 3:
            raise BadValue("the value is several words", expected="a name, and a value in quotes", word=3)
        _, name, value = line.texts
        return Option(name, Secret(value) if self.is_secret else value)

    def write(self, value: Option) -> str:
        return words_of(value.name, str(value.value))


def _function_name(text: str, draft: Draft) -> str:
    if not FUNCTION.fullmatch(text):
        expected = "/absolute/path.py:function or package.module:function"
        raise BadValue(f"`{text}` names no function", expected=expected, code="bad-function")
    return text


def _options_keyword(name: str, kind: OptionLine, doc: str) -> Any:
    return keyword(
        name, kind, default=(), repeated=True, secret=kind.is_secret, on_missing=OnMissingValue.ERROR, doc=doc
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class PythonCheck(CalledCheck):
    KIND: ClassVar[str] = "PYTHON_CHECK"
    SUMMARY: ClassVar[str] = "Call a Python function."
    EXAMPLE: ClassVar[str] = "call /etc/keepalived/checks.py:is_ready"
    GUIDE: ClassVar[str] = "[Checks in Python](python-checks.md)"
    TESTS_UDP: ClassVar[bool] = True  # `config lint` accepts it for a UDP service
    PORTLESS: ClassVar[bool] = True  # it needs no port
    WITHOUT: ClassVar = ("tls", "tls_verify", "tls_ca", "sni_name")  # inherited keywords that it lacks

    call: str = keyword(
        "call", Text(), default="", check=_function_name, on_missing=OnMissingValue.ERROR,
        doc="The function: `/path/file.py:function` or `package.module:function`.",
    )  # fmt: skip
    options: tuple[Option, ...] = _options_keyword("option", OptionLine(), "An option for the function.")
    secret_options: tuple[Option, ...] = _options_keyword(
        "secret_option",
        OptionLine(is_secret=True),
        "An option for the function, which the daemon treats as a secret and never prints.",
    )
    files: tuple[Option, ...] = _options_keyword(
        "option_file", OptionLine("name path"), "A secret option from a file, which only root may access."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        values = draft.values
        if not values["call"]:
            draft.refuse("check-without-function", "PYTHON_CHECK has no valid call", "the check is ignored")
        all_options = (*values["options"], *values["secret_options"], *values["files"])
        names = [option.name for option in all_options]
        for name in sorted({name for name in names if names.count(name) > 1}):
            draft.report("conflict", f"the option `{name}` is set twice", "remove one of the lines")
        for option in values["options"]:
            if LOOKS_SECRET.search(option.name):
                remedy = "use secret_option or option_file to hide it"
                draft.warn(
                    "visible-secret",
                    f"`config diff` and `checks try` show the option `{option.name}`",
                    remedy,
                    loses=False,
                )

    def label(self) -> str:
        """Return the name of this check in log lines."""
        return self.call

    def arguments(self) -> tuple[str, ...]:
        return tuple(str(option.value) for option in self.options)

    def function(self) -> Function:
        return Function(self.call)

    def written_options(self) -> Iterator[Option]:
        """Yield the options for the function whose values are in the configuration itself."""
        yield from self.options
        yield from self.secret_options

    def option_files(self) -> tuple[Option, ...]:
        """Return the options for the function whose values have to be read from files."""
        return self.files


CHECKER: Final = create_checker(PythonCheck)
