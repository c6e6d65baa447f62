"""Check the values of a template against the schema in its comment `{# values schema: ... #}`.

A schema is YAML in the shape of the values:

- `key?` may be left out, and `key??` may also be empty or false.
- `ANY` stands for any key. A list has one item: the schema of its entries.
- A scalar has alternatives between `|`, each a name of TYPES or a literal word.
- `AT_LEAST_ONE?: a | b` requires one of these optional keys.

    schema                    values
    servers:                  servers:
      - address: address        - address: 10.0.0.2
        weight?: integer

Scalars arrive as the text that was written, so the schema decides their type, and not YAML.

The first releases had no schema, and their values must keep working. So two mistakes are only warnings:
an unknown key, and a value of the wrong type that is harmless as text (PLAIN_WORD). A reload refuses such a
warning if the running configuration does not have it already.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple

from keepalive_py.config.language.characters import misleading_characters
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.template_markers import KNOWN_KEYS_MARKER
from keepalive_py.sources.quoting import conf_word, one_line

__all__ = ["KeyPath", "WrongValue", "checked", "keys_of"]

KeyPath = tuple[str | int, ...]

AT_LEAST_ONE: Final = "AT_LEAST_ONE?"
OWN_PREFIX: Final = "x-"  # of keys that are not checked
BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class WrongValue(Exception):
    """A value that does not fit the schema. `path` has the keys and indexes that lead to it."""

    def __init__(self, path: KeyPath, problem: str) -> None:
        name = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)
        super().__init__(f"`{name[1:200]}` {problem}")
        self.path = path


def _matching(pattern: str) -> Callable[[str], str | None]:
    return lambda text: text if re.fullmatch(pattern, text, re.ASCII) else None


def _number(maximum: int, fraction: str = "") -> Callable[[str], float | None]:
    def parse(text: str) -> float | None:
        if not re.fullmatch(f"[0-9]+{fraction}", text) or float(text) > maximum:
            return None
        return float(text) if "." in text else int(text)

    return parse


def _parsed_by(parse: Callable[[str], object]) -> Callable[[str], str | None]:
    def check(text: str) -> str | None:
        try:
            parse(text)
        except ValueError:
            return None
        return None if "%" in text else text  # Python takes any text as the zone of an IPv6 address

    return check


PLAIN_WORD: Final = r"\w[\w.,:/-]*"  # has no meaning for a shell or the preprocessor
FRACTION: Final = r"(\.[0-9]+)?"
INTERFACE: Final = r"\w[\w.-]{0,14}"


class ScalarType(NamedTuple):
    description: str  # for messages
    parse: Callable[[str], Any]  # returns None for a text of another type


TYPES: Final = {
    "text": ScalarType("a line of text", str),
    # `conf_word` only validates here: it raises ValueError for a text that cannot be quoted.
    "word": ScalarType("a word", lambda text: conf_word(text) and text),
    "name": ScalarType("a name of letters and digits", _matching(r"\w[\w-]*")),
    "interface": ScalarType("the name of an interface", _matching(INTERFACE)),
    "boolean": ScalarType("true or false", lambda text: BOOLEANS.get(text.lower())),
    "integer": ScalarType("a whole number", _number(2**31 - 1)),
    "port": ScalarType("a port from 0 to 65535", _number(65535)),
    "seconds": ScalarType(
        "a number of seconds",
        # "5s" stays a text, and "5" becomes a number.
        lambda text: _matching(f"[0-9]+{FRACTION}s")(text) or _number(2**31 - 1, FRACTION)(text),
    ),
    "percent": ScalarType(
        "a number from 0 to 100", lambda text: _number(100, FRACTION)(text.removesuffix("%"))
    ),
    "address": ScalarType("an IP address", _parsed_by(ip_address)),
    "network": ScalarType(
        "a network such as 10.0.0.0/8", _parsed_by(lambda text: ip_network(text, strict=False))
    ),
    "range": ScalarType(
        "addresses such as 10.0.0.1-10.0.0.4",
        _matching(rf"[0-9a-fA-F]*[.:][0-9a-fA-F.:/-]+( {INTERFACE})?"),
    ),
    "codes": ScalarType("status codes such as 200-299 301", _matching(r"\d{3}([ -]\d{3})*")),
    "tunnel": ScalarType("TUN with options", _matching(r"TUN( \w+)+")),
}


def keys_of(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of each key, by its name without the trailing question marks."""
    return {key.rstrip("?"): inner for key, inner in schema.items() if key != AT_LEAST_ONE}


def checked(value: Any, schema: Any, warnings: list[WrongValue], path: KeyPath = ()) -> Any:
    """Return the value with the types of the schema, and add to `warnings`. Raises WrongValue."""
    if value is None or value == "":
        raise WrongValue(path, "is empty")
    if isinstance(schema, dict):
        return _check_mapping(value, schema, warnings, path)
    if isinstance(schema, list) and schema:
        if not isinstance(value, list):
            raise WrongValue(path, "must be a list, such as [a, b]")
        return [checked(entry, schema[0], warnings, (*path, index)) for index, entry in enumerate(value)]
    return _check_scalar(value, [word.strip() for word in str(schema).split("|")], warnings, path)


def _check_mapping(
    value: Any, schema: dict[str, Any], warnings: list[WrongValue], path: KeyPath
) -> dict[str, Any]:
    known = keys_of(schema)
    if not isinstance(value, dict):
        raise WrongValue(path, f"must have keys with values: {', '.join(known)}")
    result = {}
    for raw_key, inner in value.items():
        key = str(raw_key)
        _refuse_misleading(key, (*path, key))
        if _counts_as_omitted(key, inner, schema):
            continue
        if key in known or "ANY" in known:
            result[key] = checked(inner, known.get(key, known.get("ANY")), warnings, (*path, key))
        elif key.startswith(OWN_PREFIX):
            result[key] = inner
        else:
            hint = _hint_for_unknown_key(key, known)
            warnings.append(WrongValue((*path, key), f"is not known, and has no effect: {hint}"))
    _require_keys(result, schema, known, path)
    return result


def _counts_as_omitted(key: str, value: Any, schema: dict[str, Any]) -> bool:
    """Tell whether an optional key is switched off: `key?` by null, `key??` also by "", [], `off` or `no`."""
    if value is None and f"{key}?" in schema:
        return True
    if f"{key}??" in schema:
        return not value or BOOLEANS.get(str(value).lower()) is False
    return False


def _hint_for_unknown_key(key: str, known: dict[str, Any]) -> str:
    if ":" in key:
        return "a space must follow the colon"
    if suggestion := nearest(key.lower(), known):
        return f"did you mean `{suggestion}`?"
    # "the keys are". By these words, `sources.rendered` recognizes an unknown key that is no typo.
    return f"{KNOWN_KEYS_MARKER} {', '.join(known)}"


def _require_keys(
    result: dict[str, Any], schema: dict[str, Any], known: dict[str, Any], path: KeyPath
) -> None:
    for key in schema:
        is_required = key in known and key != "ANY"  # `known` has "weight", and never the optional "weight?"
        if is_required and key not in result:
            raise WrongValue((*path, key), "is missing")
    alternatives = str(schema.get(AT_LEAST_ONE, "")).replace("|", " ").split()
    if alternatives and result.keys().isdisjoint(alternatives):
        raise WrongValue((*path, alternatives[0]), "is missing")


def _check_scalar(value: Any, alternatives: list[str], warnings: list[WrongValue], path: KeyPath) -> Any:
    if isinstance(value, bool) and "boolean" in alternatives:
        return value
    if isinstance(value, str | int | float) and not isinstance(value, bool):
        try:
            text = one_line(value)  # raises ValueError if it is unprintable or too long
            if "text" not in alternatives:
                _refuse_misleading(text, path)
            for name in alternatives:
                parsed = _parse_as(name, text)
                if parsed is not None:
                    return parsed
        except ValueError as error:
            raise WrongValue(path, str(error)) from None
    expected = " or ".join(map(_description_of, alternatives))
    if isinstance(value, list):
        actual = "a list"
    elif isinstance(value, dict):
        actual = "keys"
    else:
        actual = f"`{value}`"
    wrong = WrongValue(path, f"must be {expected}, not {actual}")
    if not re.fullmatch(PLAIN_WORD, str(value), re.ASCII):
        raise wrong
    warnings.append(wrong)
    return value


def _parse_as(alternative: str, text: str) -> Any:
    """Return the value of a text for a type or a literal word, or None if it does not fit."""
    if alternative in TYPES:
        return TYPES[alternative].parse(text)
    return text if text == alternative else None


def _description_of(alternative: str) -> str:
    return TYPES[alternative].description if alternative in TYPES else alternative


def _refuse_misleading(text: str, path: KeyPath) -> None:
    """Raise WrongValue for the first character that is invisible or looks like another one."""
    for _, name in misleading_characters(text):
        raise WrongValue(path, f"has the character {name}")
