"""`http_header`: more fields for the requests of HTTP_GET and SSL_GET. Any of them may be a secret."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind, MissingValue, OnMissingValue, keyword

__all__ = ["header_keyword"]

NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)  # RFC 9110 section 5.1
CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
NO_BODY: Final = "another field: the length is that of `http_body`"
# The headers that the check sets itself, each with the hint for the error message.
RESERVED: Final[Mapping[str, str]] = {
    "host": "another field: `virtualhost` sets Host",
    "content-length": NO_BODY,
    "transfer-encoding": NO_BODY,
}


@dataclass(frozen=True, slots=True)
class HeaderKind(Kind):
    """The value type of `http_header`: `NAME VALUE`, `NAME: VALUE` or `"NAME: VALUE"`.

    Each form is parsed into the header line "NAME: VALUE".
    """

    IS_TEXT = True
    name: str = "name value"

    def parse(self, line: LogicalLine) -> str:
        first, *others = line.texts[1:] or [""]
        name, _, start = first.partition(":")
        value = " ".join((start, *others)).strip(" \t")
        if not value:
            raise MissingValue(line.keyword, 'a name and a value, such as Authorization "Bearer x"')
        if not NAME.fullmatch(name) or CONTROL.search(value):
            raise BadValue("not a header", expected="a name of letters, digits and `-`, then a line of text")
        if name.lower() in RESERVED:
            raise BadValue("the check sets this header itself", expected=RESERVED[name.lower()])
        return f"{name}: {value}"


def header_keyword(doc: str) -> Any:
    """Declare the keyword `http_header` as a dataclass field. Its value is a tuple of Secrets."""
    return keyword(
        "http_header",
        HeaderKind(),
        default=(),
        repeated=True,
        secret=True,
        since="ours",
        on_missing=OnMissingValue.ERROR,
        doc=doc,
    )
