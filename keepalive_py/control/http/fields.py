"""Fields of queries and bodies: declared once, used to check requests and to document them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.language.spelling import nearest
from keepalive_py.control.http.errors import ApiError, bad_request
from keepalive_py.printable import printable

TYPES: Final[Mapping[str, tuple[type, ...]]] = {
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
}
MAX_STRING_LENGTH: Final = 1024  # characters
MAX_NUMBER: Final = 2**63 - 1
# "" is true, so that a parameter without a value, as in `?force`, turns the option on.
BOOLEANS: Final = {"true": True, "1": True, "": True, "false": False, "0": False}


@dataclass(frozen=True, slots=True, kw_only=True)
class Field:
    """A value of this JSON type. An optional field that is absent has its `default`."""

    name: str
    doc: str
    type: str = "string"
    required: bool = False
    max_length: int = MAX_STRING_LENGTH
    default: object = None
    choices: tuple[str, ...] = ()
    least: float | None = None
    most: float | None = None
    example: object = None

    def schema(self) -> dict[str, object]:
        """Return the JSON Schema."""
        schema: dict[str, object] = {"type": self.type, "description": self.doc}
        if self.choices:
            schema["enum"] = list(self.choices)
        if self.type == "string" and not self.choices:
            schema["maxLength"] = self.max_length
        if self.least is not None:
            schema["minimum"] = self.least
        if self.most is not None:
            schema["maximum"] = self.most
        # A default outside the choices only stands for "absent" in the daemon, and is no valid value.
        if self.default is not None and (not self.choices or self.default in self.choices):
            schema["default"] = self.default
        if self.example is not None:
            schema["examples"] = [self.example]
        return schema

    def checked(self, value: object) -> object:
        """Return the value, with unprintable characters escaped. Raises ApiError."""
        # In Python a bool is also an int, so the second test keeps `true` from passing as a number.
        if not isinstance(value, TYPES[self.type]) or isinstance(value, bool) != (self.type == "boolean"):
            raise self.error(f"must be a JSON {self.type}, not {json_type(value)}")
        if isinstance(value, str):
            self.check_text(value)
            return printable(value, self.max_length)
        if isinstance(value, (int, float)) and not isinstance(value, bool):
            self.check_number(value)
        return value

    def check_text(self, value: str) -> None:
        if self.choices and value not in self.choices:
            close = nearest(value, list(self.choices))
            raise self.error(
                f"is `{value[:80]}`, but must be one of {', '.join(self.choices)}",
                f"did you mean `{close}`?" if close else "",
            )
        if len(value) > self.max_length:
            raise self.error(f"has {len(value)} characters, at most {self.max_length} are allowed")

    def check_number(self, value: float) -> None:
        if not abs(value) <= MAX_NUMBER:  # written this way to refuse NaN too
            raise self.error(f"must be a finite number of at most {MAX_NUMBER:.1e}")
        if self.least is not None and value < self.least:
            raise self.error(f"is {value}, but must be at least {self.least:g}")
        if self.most is not None and value > self.most:
            raise self.error(f"is {value}, but must be at most {self.most:g}")

    def error(self, text: str, hint: str = "") -> ApiError:
        return bad_request("bad-value", f"`{self.name}` {text}", hint)

    def from_text(self, text: str) -> object:
        """Parse a value of a query string. Raises ApiError."""
        if self.type == "string":
            return self.checked(text)
        if self.type == "boolean":
            if text.lower() not in BOOLEANS:
                raise self.error("must be true or false")
            return BOOLEANS[text.lower()]
        try:
            number = int(text) if self.type == "integer" else float(text)
        except ValueError:
            raise self.error(f"is `{text[:80]}`, but must be a number") from None
        return self.checked(number)


def json_type(value: object) -> str:
    names = {dict: "object", list: "array", str: "string", bool: "boolean", type(None): "null"}
    return names.get(type(value), "number")


def checked_body(fields: Sequence[Field], body: object) -> dict[str, Any]:
    """Return the values of a JSON body, with the defaults of absent fields. Raises ApiError."""
    if not isinstance(body, dict):
        raise bad_request("bad-body", f"the body must be a JSON object, not {json_type(body)}")
    known = {field.name: field for field in fields}
    check_known("field", body, known)
    return with_defaults(fields, {name: known[name].checked(value) for name, value in body.items()})


def checked_query(fields: Sequence[Field], query: Sequence[tuple[str, str]]) -> dict[str, Any]:
    """Return the values of a query string, with the defaults of absent fields. Raises ApiError."""
    known = {field.name: field for field in fields}
    check_known("parameter", [name for name, _ in query], known)
    values: dict[str, Any] = {}
    for name, text in query:
        if name in values:
            raise bad_request("repeated-parameter", f"`{name}` is given twice")
        values[name] = known[name].from_text(text)
    return with_defaults(fields, values)


def check_known(kind: str, names: Sequence[str] | Mapping[str, Any], known: Mapping[str, Field]) -> None:
    for name in names:
        if name not in known:
            close = nearest(name, list(known))
            hint = f"did you mean `{close}`?" if close else f"known: {', '.join(known) or 'none'}"
            raise bad_request(f"unknown-{kind}", f"`{name[:80]}` is not a known {kind}", hint)


def with_defaults(fields: Sequence[Field], values: Mapping[str, Any]) -> dict[str, Any]:
    for field in fields:
        if field.required and field.name not in values:
            raise bad_request("missing-field", f"`{field.name}` is missing", field.doc)
    return {field.name: values.get(field.name, field.default) for field in fields}
