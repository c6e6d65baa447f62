"""Real responses have the shapes that the OpenAPI document declares."""

from __future__ import annotations

import copy
import json

import pytest
from daemon_rig import virtual_server
from jsonschema import Draft202012Validator
from lab.needs import ISOLATION
from test_team_tokens import ADMIN, FOREIGN, OWN, SHARED, SHOP, TEXT, remote  # noqa: F401  a fixture

from keepalive_py import shapes
from keepalive_py.control.http.resource import JSON_TYPE
from keepalive_py.control.openapi import document, schema_of
from keepalive_py.control.resources import RESOURCES

DOCUMENT = document(RESOURCES)
MORE = """
virtual_server_group pair {
    10.0.1.1-2 80
}
virtual_server group pair {
    protocol TCP
    sorry_server 10.1.9.9 80
    real_server 10.1.0.7 80 {
    }
}
virtual_server fwmark 7 {
    real_server 10.1.0.8 80 {
    }
}
"""
OPEN = ("Error", "Snapshot", "Event", "ListedEvent")  # they say that they have further fields


@pytest.fixture
async def rig(start):
    return await start(
        TEXT + MORE + virtual_server("10.1.0.9", address="10.0.2.1", more="damping_half_life 60")
    )


def closed_components():
    """Return the schemas so that a field which they lack is an error."""
    components = copy.deepcopy(DOCUMENT["components"])
    for name, schema in components["schemas"].items():
        if name not in OPEN:
            schema["additionalProperties"] = False
    return components


def mistakes(route, status, text):
    method, path = route.split()
    content = DOCUMENT["paths"][path][method.lower()]["responses"][str(status)]["content"]
    if JSON_TYPE not in content:
        return []
    validator = Draft202012Validator({**content[JSON_TYPE]["schema"], "components": closed_components()})
    errors = [
        inner for error in validator.iter_errors(json.loads(text)) for inner in error.context or [error]
    ]
    return [f"{route} {error.json_path}: {error.message[:200]}" for error in errors]


@pytest.mark.slow
@pytest.mark.needs(ISOLATION)
@pytest.mark.parametrize("token", [ADMIN, SHOP])
async def test_each_response_has_the_shape_of_its_schema(rig, remote, token):  # noqa: F811
    await rig.fails(FOREIGN)
    await rig.fails(OWN)
    drain = {"action": "drain", "server": SHARED, "service": "shop", "force": True, "seconds": 600}
    status, text = await remote.ask(token, "POST /v1/overrides", **drain)
    assert status == 200
    found = mistakes("POST /v1/overrides", status, text)
    answered = set()
    for resource in RESOURCES:
        if resource.method == "GET" and "{" not in resource.path:
            route = f"GET {resource.path}"
            query = {"follow": "false"} if resource.path == "/v1/events" else {}
            status, text = await remote.ask(token, route, **query)
            found += mistakes(route, status, text)
            if status == 200:
                answered.add(resource.path.removeprefix("/v1/"))
    assert not found, "declare it in keepalive_py/shapes.py:\n" + "\n".join(found)
    assert answered >= {"status", "services", "servers", "checks", "overrides", "events"}


@pytest.mark.slow
def test_the_schemas_are_valid_and_refuse_a_wrong_document():
    for schema in DOCUMENT["components"]["schemas"].values():
        Draft202012Validator.check_schema(schema)
    for path in ("status", "services", "servers", "checks", "overrides", "events", "snapshot"):
        assert mistakes(f"GET /v1/{path}", 200, "{}")
    assert mistakes("GET /v1/servers", 200, '{"at": 1, "servers": [{"port": "80"}]}')
    schemas = {}
    schema_of(shapes.Verdict, schemas)
    assert schemas["Verdict"]["required"] == ["result", "detail"]
