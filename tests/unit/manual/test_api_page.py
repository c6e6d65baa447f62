"""The tables in docs/reference-api.md are what the declarations say. Run this file to write them."""

import inspect
import re
from pathlib import Path

from limits_table import limits

from keepalive_py.config import event_kinds
from keepalive_py.control.metrics import FAMILIES
from keepalive_py.control.resources import RESOURCES

PAGE = Path(__file__).parents[3] / "docs/reference-api.md"


def routes():
    for resource in RESOURCES:
        if resource.path.startswith("/v1/"):
            role = (
                "It needs no token." if resource.role.word == "nobody" else f"Role: `{resource.role.word}`."
            )
            yield f"### {resource.method} {resource.path}\n\n{resource.summary} {role}\n"
            yield f"**Answer:** {resource.answer}\n"
            fields = [("query", field) for field in resource.query]
            fields += [("body", field) for field in resource.body or ()]
            if fields:
                yield "| field | in | type | meaning |\n|---|---|---|---|"
                for place, field in fields:
                    kind = ", ".join(f"`{choice}`" for choice in field.choices) or field.type
                    meaning = "Required. " * field.required + field.doc
                    yield f"| `{field.name}` | {place} | {kind} | {meaning} |"
                yield ""


def described_events():
    return dict(re.findall(r'(?m)^    "(\w+)",  # (.+)', inspect.getsource(event_kinds)))


def events():
    yield "| kind | meaning |\n|---|---|"
    yield from (f"| `{kind}` | {meaning} |" for kind, meaning in described_events().items())


def metrics():
    yield "| metric | type | meaning |\n|---|---|---|"
    yield from (f"| `{name}` | {kind} | {meaning} |" for name, (kind, meaning) in FAMILIES.items())


def filled(page):
    for table in (routes, events, metrics, limits):
        start = f"<!-- table: {table.__name__} -->\n"
        before, _, rest = page.partition(start)
        page = before + start + "\n".join(table()).strip() + "\n\n" + rest[rest.index("<!-- end -->") :]
    return page


def test_the_tables_are_current():
    assert PAGE.read_text() == filled(PAGE.read_text()), f"run: python {__file__}"


def test_each_kind_of_event_has_its_meaning():
    assert sorted(described_events()) == list(event_kinds.EVENT_KINDS)


if __name__ == "__main__":
    PAGE.write_text(filled(PAGE.read_text()))
