"""Tokens that are limited to named services, against a daemon's API on TCP."""

from __future__ import annotations

import asyncio
import json
import re
import socket
from pathlib import Path

import aiohttp
import pytest
from daemon_rig import Announced, config_of, virtual_server
from lab.needs import ISOLATION

from keepalive_py.cli.ctl import main
from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.control.http.caller import Caller, Role
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.http.resource import Resource
from keepalive_py.control.http.routing import check_role
from keepalive_py.control.http.tcp_listener import TcpListener
from keepalive_py.control.http.tokens import BadTokens, read_tokens
from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.status.team_problems import problems_of
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.problem import Problem, merged
from keepalive_py.system import log

SHARED = "10.1.0.1"
OWN = "10.1.0.2"
FOREIGN = "10.66.0.3"
TEXT = (
    virtual_server(SHARED, OWN, address="10.0.0.1", more="name shop")
    + virtual_server(SHARED, FOREIGN, address="10.66.0.1", more="name secret-bank\nmax_connections 5")
    + virtual_server(SHARED, "10.66.0.4", address="10.66.0.2")
)
SECRETS = ("10.66.", "secret")  # in all that belongs to others
SHOP = "the-token-of-the-shop"
VIEWER = "the-token-of-a-viewer"
ADMIN = "the-token-of-an-admin"
TOKENS = f"""
shop    operator   {SHOP}    services=shop,later
viewer  read-only  {VIEWER}  services=shop
admin   operator   {ADMIN}
"""

# For each route with the scope `services`: a request for the token's own service. All its parameters are
# also tried with the values of FOREIGN_VALUES. A new route of that scope needs a line here.
OWN_REQUESTS = {
    "GET /v1/status": {},
    "GET /v1/overview": {},
    "GET /v1/services": {},
    "GET /v1/servers": {},
    "GET /v1/checks": {},
    "GET /v1/events": {"follow": "false"},
    "GET /v1/metrics": {},
    "GET /metrics": {},
    "GET /v1/overrides": {},
    "POST /v1/checks/run": {"server": SHARED},
    "POST /v1/overrides": {"action": "drain", "server": SHARED, "force": True},
    "DELETE /v1/overrides": {"server": SHARED},
}
FOREIGN_VALUES = {
    "service": ["secret-bank", "10.66.0.1", "[10.66.0.1]:tcp:80", "TCP 10.66.0.2:80", "secret-banc"],
    "server": [FOREIGN, "10.66.0.30"],
    "vip": ["10.66.0.1", "10.0.0.1"],
    "node": ["true"],
}


class Remote:
    """The API of a daemon on TCP, and a client of it."""

    def __init__(self, listener, block, session):
        self.listener = listener
        self.block = block
        self.session = session

    def open(self, token, route, values):
        method, path = route.split()
        place = "json" if method == "POST" else "params"
        url = f"http://{self.block.listen}{path}"
        return self.session.request(
            method, url, headers={"Authorization": f"Bearer {token}"}, **{place: values}
        )

    async def ask(self, token, route, **values):
        async with self.open(token, route, values) as response:
            return response.status, await response.text()

    async def get(self, token, path, **values):
        async with self.open(token, f"GET {path}", values) as response:
            return await response.json()

    async def set_tokens(self, text):
        write_tokens(Path(self.block.tokens), text)
        await self.listener.configure(self.block)


def write_tokens(path, text):
    path.write_text(text)
    path.chmod(0o600)
    return str(path)


@pytest.fixture
async def rig(start):
    return await start(TEXT)


@pytest.fixture
async def remote(rig, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        listen = Endpoint(parse_address("127.0.0.1"), probe.getsockname()[1])
    listener = TcpListener(rig.runtime.backend, log.internal_error)
    async with aiohttp.ClientSession() as session:
        remote = Remote(listener, ControlApi(listen=listen, tokens=str(tmp_path / "tokens")), session)
        await remote.set_tokens(TOKENS)
        yield remote
    await listener.close()


def parameters_of(operation):
    body = operation.get("requestBody", {}).get("content", {}).get("application/json", {})
    return {parameter["name"] for parameter in operation["parameters"]} | set(
        body.get("schema", {}).get("properties", ())
    )


@pytest.mark.slow
@pytest.mark.needs(ISOLATION)
async def test_every_route_of_the_document_keeps_a_limited_token_to_its_services(rig, remote):
    holder = Announced(rig, "10.0.0.1", "10.66.0.1")
    await rig.fails(FOREIGN)
    for service in ("secret-bank", "10.66.0.2"):  # this leaves the bank without a server, which is a problem
        drain = {"action": "drain", "server": SHARED, "service": service, "force": True, "reason": "secret"}
        assert (await remote.ask(ADMIN, "POST /v1/overrides", **drain))[0] == 200

    async def state_of_others():
        table = {service: servers for service, servers in (await rig.table()).items() if "10.66." in service}
        overrides = [key for key in rig.balancer.overrides.overrides.by_key if "10.0.0.1" not in key[0]]
        return table, overrides, dict(holder.drains.active(0)), rig.balancer.statistics.reloads

    before = await state_of_others()
    paths = (await remote.get(SHOP, "/v1/openapi.json"))["paths"]
    routes = {f"{method.upper()} {path}": paths[path][method] for path in paths for method in paths[path]}
    assert [route for route, operation in routes.items() if "x-scope" not in operation] == []
    assert {route for route in routes if routes[route]["x-scope"] == "services"} == OWN_REQUESTS.keys()

    for route, operation in routes.items():
        own = OWN_REQUESTS.get(route, {})
        status, text = await remote.ask(
            SHOP, route.replace("{version}", "1").replace("{generation}", "1"), **own
        )
        assert not any(secret in text for secret in SECRETS if operation["x-scope"] != "neutral"), route
        if operation["x-scope"] == "node":
            assert (status, "out-of-scope" in text) == (403, True), route
            continue
        assert status == 200, (route, text)
        assert "10.66." not in text, route
        if operation["x-scope"] == "services" and route.startswith(
            "GET"
        ):  # the control: there was more to see
            assert "10.66." in (await remote.ask(ADMIN, route, **own))[1], route
        for name in parameters_of(operation) & FOREIGN_VALUES.keys():
            for value in FOREIGN_VALUES[name]:
                request = {**own, name: True if name == "node" and route.startswith("POST") else value}
                if name in ("vip", "node"):
                    del request["server"]
                status, text = await remote.ask(SHOP, route, **request)
                expected = 403 if name in ("vip", "node") else 200 if route.startswith("GET") else 404
                assert status == expected, (route, request, text)
                without_echo = re.sub(r"there is no [^`]*`[^`]*`", "", text)
                assert not any(secret in without_echo for secret in SECRETS), text
        assert await state_of_others() == before, route


def test_a_resource_without_a_scope_refuses_limited_tokens():
    resource = Resource(method="GET", path="/v1/new", summary="", handler=None, role=Role.READER)

    check_role(resource, Caller("all", Role.READER), "")
    with pytest.raises(ApiError, match="limited to some services"):
        check_role(resource, Caller("shop", Role.OPERATOR, frozenset({"shop"})), "")


async def test_an_override_of_a_shared_server_holds_for_the_own_services_only(rig, remote):
    async def weights():
        return [servers.get(f"{SHARED}:80") for servers in (await rig.table()).values()]

    assert (await remote.ask(VIEWER, "POST /v1/overrides", action="drain", server=SHARED))[0] == 403
    assert (await remote.ask(SHOP, "POST /v1/overrides", action="drain", server=SHARED))[0] == 200
    assert await weights() == [0, 1, 1]
    assert (await remote.ask(SHOP, "DELETE /v1/overrides", server=SHARED))[0] == 200
    assert await weights() == [1, 1, 1]


async def test_a_team_sees_an_override_for_all_services_and_cannot_undo_it(rig, remote):
    for server in (SHARED, FOREIGN):
        await remote.ask(ADMIN, "POST /v1/overrides", action="drain", server=server, force=True)

    (listed,) = (await remote.get(SHOP, "/v1/overrides"))["overrides"]
    assert (listed["server"], listed["by"], listed["servers"]) == (SHARED, "admin", 1)
    status, text = await remote.ask(SHOP, "DELETE /v1/overrides", server=SHARED)
    assert (status, json.loads(text)["error"]["hint"]) == (409, "ask an operator of the node")
    status, text = await remote.ask(
        SHOP, "POST /v1/overrides", action="weight", weight=5, server=f"{SHARED}:80"
    )
    assert (status, "admin has taken 10.1.0.1 out" in text) == (403, True)
    assert (await rig.table())["TCP 10.0.0.1:80"][f"{SHARED}:80"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("scope", [{}, {"service": "shop"}], ids=["all", "shop"])
@pytest.mark.parametrize("server", [SHARED, f"{SHARED}:80"])
async def test_a_server_that_an_operator_has_taken_out_stays_out(rig, remote, scope, server):
    ways_out = [{"action": "disable"}, {"action": "drain"}, {"action": "weight", "weight": 0}]
    bodies = [*ways_out, {"action": "weight", "weight": 5}]
    for way_out in ways_out:
        await remote.ask(SHOP, "POST /v1/overrides", action="weight", weight=5, server=f"{SHARED}:80")
        assert (await remote.ask(ADMIN, "POST /v1/overrides", server=server, **scope, **way_out))[0] == 200
        for spelling in (SHARED, f"{SHARED}:80"):
            for body in bodies:
                status, _ = await remote.ask(SHOP, "POST /v1/overrides", server=spelling, force=True, **body)
                assert status == 403 or not body.get("weight")
                assert not (await rig.table())["TCP 10.0.0.1:80"].get(f"{SHARED}:80")
                await remote.ask(SHOP, "DELETE /v1/overrides", server=spelling)
                assert not (await rig.table())["TCP 10.0.0.1:80"].get(f"{SHARED}:80")
        await remote.ask(ADMIN, "DELETE /v1/overrides", server=SHARED)
        await remote.ask(ADMIN, "DELETE /v1/overrides", server=SHARED)
        assert (await rig.table())["TCP 10.0.0.1:80"][f"{SHARED}:80"] == 1


@pytest.mark.parametrize("scope", [{}, {"service": "shop"}], ids=["all", "shop"])
async def test_a_team_can_drain_under_the_weight_of_an_operator_but_not_change_it(rig, remote, scope):
    weight = {"action": "weight", "server": SHARED}
    await remote.ask(ADMIN, "POST /v1/overrides", **weight, **scope, weight=5)
    assert (await remote.ask(SHOP, "POST /v1/overrides", **weight, weight=9))[0] == 403
    assert (await remote.ask(SHOP, "POST /v1/overrides", action="drain", server=SHARED))[0] == 200
    assert (await remote.ask(SHOP, "DELETE /v1/overrides", server=SHARED))[0] == 200
    assert (await remote.ask(SHOP, "DELETE /v1/overrides", server=SHARED))[0] == (403 if scope else 409)
    assert (await rig.table())["TCP 10.0.0.1:80"][f"{SHARED}:80"] == 5


async def test_a_drain_names_the_disable_that_prevails_and_outlasts_it(rig, remote):
    await remote.ask(ADMIN, "POST /v1/overrides", action="disable", server=SHARED)
    _, text = await remote.ask(SHOP, "POST /v1/overrides", action="drain", server=SHARED, reason="release")
    assert [other["action"] for other in json.loads(text)["prevailing"]] == ["disable"]
    await remote.ask(ADMIN, "DELETE /v1/overrides", server=SHARED)
    assert (await rig.table())["TCP 10.0.0.1:80"][f"{SHARED}:80"] == 0


async def test_an_override_stays_with_its_service_when_the_name_changes(rig, remote):
    await remote.ask(SHOP, "POST /v1/overrides", action="drain", server=SHARED)
    await rig.reload(config_of(TEXT.replace("name shop", "name store")))

    assert (await rig.table())["TCP 10.0.0.1:80"][f"{SHARED}:80"] == 0
    assert (await remote.get(SHOP, "/v1/overrides"))["overrides"] == []
    assert (await remote.ask(SHOP, "DELETE /v1/overrides", server=SHARED))[0] == 404
    await remote.set_tokens(TOKENS.replace("shop,later", "store"))
    assert (await remote.ask(SHOP, "DELETE /v1/overrides", server=SHARED))[0] == 200


async def test_a_service_that_two_teams_declare_is_changed_by_neither(rig, remote):
    twin = virtual_server("10.66.0.9", SHARED, address="10.0.0.1", more="name secret-bank")
    await rig.reload(config_of(TEXT + twin))

    assert (await remote.ask(SHOP, "POST /v1/overrides", action="drain", server=SHARED))[0] == 403


async def test_readers_at_the_same_moment_do_not_share_a_response(remote):
    answers = await asyncio.gather(*(remote.ask(token, "GET /v1/services") for token in (ADMIN, SHOP) * 5))

    assert ["secret-bank" in text for _, text in answers] == [True, False] * 5


async def test_a_stream_has_the_own_events_and_ends_when_the_token_changes(rig, remote):
    async with asyncio.timeout(30), remote.open(SHOP, "GET /v1/events", {"oldest": "true"}) as response:
        await rig.fails(FOREIGN, OWN)
        text = (await response.content.readuntil(b"event: server_down")).decode()
        text += (await response.content.readuntil(b"\n\n")).decode()
        assert '"service_name": "shop"' in text
        await remote.set_tokens(TOKENS.replace("shop,later", "later"))
        await rig.passes(FOREIGN, OWN)
        text += await response.text()

    assert "server_up" not in text
    assert not any(secret in text for secret in SECRETS)


async def test_a_team_sees_that_a_reload_was_refused_without_the_text_of_the_file(rig, remote):
    rig.runtime.set_config(
        Path(rig.runtime.options.config_file), TEXT.replace("max_connections", "secret_typo")
    )
    assert (await rig.runtime.life_cycle.submit(ReloadRequest()).result()).failure
    (_, of_admin), (_, of_team) = [await remote.ask(token, "GET /v1/status") for token in (ADMIN, SHOP)]
    assert "secret_typo" in of_admin
    assert [problem["kind"] for problem in json.loads(of_team)["problems"]] == ["reload_refused"]
    assert not any(word in of_team for word in (*SECRETS, ".conf"))


async def test_a_team_gets_its_own_problems_and_counts(rig, remote):
    await rig.fails(SHARED, OWN, FOREIGN, "10.66.0.4")

    status = await remote.get(VIEWER, "/v1/status")
    assert [(problem["kind"], problem["where"]) for problem in status["problems"]] == [
        ("no_server", "[10.0.0.1]:tcp:80")
    ]
    assert (status["services"]["total"], status["servers"]["total"]) == (1, 2)
    assert await remote.get(SHOP, "/v1/caller") == {
        "name": "shop",
        "role": "operator",
        "services": ["later", "shop"],
    }


@pytest.mark.parametrize("is_one_cause", [True, False])
def test_a_problem_of_many_services_shows_no_words_of_the_others(is_one_cause):
    problems = merged(
        Problem(
            "kind",
            "it fails" if is_one_cause else f"service{number} fails",
            f"service{number}",
            f"service{number}",
        )
        for number in range(30)
    )

    (own,) = problems_of(problems, "service29".__eq__)
    assert own.where == "service29"
    assert "service" not in own.what + own.evidence


@pytest.mark.parametrize(
    "line",
    [
        f"a operator {SHOP} services=",
        f"a operator {SHOP} services=shop,",
        f"a operator {SHOP} services=shop blog",
        f"a operator {SHOP} services=10.0.0.1:80",
        f"a operator {SHOP} services=*",
        f"a operator {SHOP} service=shop",
        f"a operator {SHOP} shop",
        "a operator services=shop-https,shop-api",
        f"a operator services=shop-https,shop-api {SHOP}",
        f"a operator {ADMIN} services=shop",
    ],
)
def test_a_typo_in_the_services_of_a_token_never_gives_it_all(tmp_path, line):
    with pytest.raises(BadTokens, match="tokens:2: "):
        read_tokens(write_tokens(tmp_path / "tokens", f"admin operator {ADMIN}\n{line}\n"))


def test_the_command_prints_a_line_with_the_services(tmp_path, capsys):
    assert main(["token", "shop", "--service", "a,b", "--service", "c"]) == 0

    line, note = capsys.readouterr()
    tokens = read_tokens(write_tokens(tmp_path / "tokens", line.replace(",c", ", c")))
    assert tokens.find(note.split()[-1]) == Caller("shop", Role.READER, frozenset("abc"), is_token=True)


async def test_a_team_sees_the_state_of_its_own_address(rig, remote):
    Announced(rig, "10.0.0.1", "10.66.0.1")
    assert (await remote.get(SHOP, "/v1/status"))["addresses"] == {"10.0.0.1": "announced"}
