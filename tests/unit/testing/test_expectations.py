"""An expectation can fail by each of its arguments, in every spelling, and warns if it could not."""

import asyncio
import inspect

import pytest

from keepalive_py import testing
from keepalive_py.testing import DescribedServer, KitWarning, UnknownName
from keepalive_py.testing.criteria import FIELDS, REASONS

pytestmark = pytest.mark.filterwarnings("error::keepalive_py.testing.KitWarning")

WEB, ONE, TWO, VIP = "TCP 192.0.2.10:80", "10.0.0.1:80", "10.0.0.2:80", "203.0.113.10"


def service(head, *servers, protocol="TCP", check="TCP_CHECK {\n}", pace="delay_loop 2"):
    blocks = "".join(f"real_server {each} {{\n{check}\n}}\n" for each in servers)
    kind = "" if "fwmark" in head else f"protocol {protocol}"
    return f"virtual_server {head} {{\n{pace}\nlb_algo rr\nlb_kind NAT\n{kind}\n{blocks}}}\n"


def instance(name, number, priority, more=""):
    settings = f"interface eth0\nvirtual_router_id {number}\n@a priority {priority}\n{more}"
    return f"vrrp_instance {name} {{\n{settings}\nvirtual_ipaddress {{\n203.0.113.{number}/24\n}}\n}}\n"


ANNOUNCER = "bgp_announcer {\nprefix 192.0.2.0/24\n}\n"
CONFIG = (
    service("192.0.2.10 80", "10.0.0.1 80", "10.0.0.2 80", check="TCP_CHECK {\n}\nPING_CHECK {\n}")
    + service("192.0.2.10 81", "10.0.0.1 80")
    + instance("front", 10, 150)
    + instance("back", 11, 50)
    + ANNOUNCER
)
FAILURE = {"kind": "check_failed", "server": ONE, "service": WEB, "reason": "timeout", "check": "TCP_CHECK"}
ELECTION = {"kind": "vrrp_state", "instance": "front", "state": "MASTER"}
# By argument: an event that has happened, and a value of the argument with which it has not.
EVENTS = {
    "kind": (FAILURE, "check_armed"),
    "server": (FAILURE, TWO),
    "service": (FAILURE, "TCP 192.0.2.10:81"),
    "reason": (FAILURE, "refused"),
    "check": (FAILURE, "PING_CHECK"),
    "instance": (ELECTION, "back"),
    "state": (ELECTION, "FAULT"),
    "address": ({"kind": "address_added", "address": VIP}, "203.0.113.11"),
}


async def moves(pair, **limits):
    await pair["a"].start()
    await pair.advance(20)
    await pair["a"].kill()
    await pair.expect_holder(VIP, "b", **limits)


async def stays(pair, seconds):
    await pair["a"].kill()
    await pair.expect_holder(VIP, lasting=seconds)


async def stays_up(pair, seconds):
    pair["a"].fail(TWO)
    await pair["a"].expect_no_event("server_down", server=TWO, lasting=seconds)


def asking(method, argument):
    return lambda pair, value: getattr(pair["a"], method)(**{**EVENTS[argument][0], argument: value})


def marking(method):
    return lambda pair, is_marked: getattr(pair["a"], method)(
        **FAILURE, since=pair.mark() if is_marked else None
    )


# The call, a value with which it passes, and one with which it fails.
CASES = {
    **{
        f"expect_event {name}": (asking("expect_event", name), has[name], no)
        for name, (has, no) in EVENTS.items()
    },
    **{
        f"expect_no_event {name}": (asking("expect_no_event", name), no, has[name])
        for name, (has, no) in EVENTS.items()
    },
    "expect_event since": (marking("expect_event"), False, True),
    "expect_no_event since": (marking("expect_no_event"), True, False),
    "expect_no_event lasting": (stays_up, 0.1, 20),
    "expect_table expected": (
        lambda p, v: p["a"].expect_table({WEB: {TWO: v}, "192.0.2.10:81": {ONE: 1}}),
        1,
        2,
    ),
    "expect_service service": (lambda p, v: p["a"].expect_service(v, {TWO: 1}), WEB, "192.0.2.10:81"),
    "expect_service servers": (lambda p, v: p["a"].expect_service(WEB, {v: 1}), TWO, ONE),
    "expect_announced addresses": (lambda p, v: p["a"].expect_announced(v), "192.0.2.10/32", "192.0.2.11"),
    "expect_state instance": (lambda p, v: p["a"].expect_state(v, "MASTER"), "(front)", "back"),
    "expect_state state": (lambda p, v: p["a"].expect_state("front", v), "master", "backup"),
    "expect_holder address": (lambda p, v: p.expect_holder(v, "a"), f"{VIP}/24", "203.0.113.11"),
    "expect_holder nodes": (lambda p, v: p.expect_holder(VIP, v), "a", "b"),
    "expect_holder within": (lambda p, v: moves(p, within=v), 4, 1),
    "expect_holder not_before": (lambda p, v: moves(p, within=9, not_before=v), 1, 4),
    "expect_holder lasting": (stays, 1, 9),
}
# In real time: the arguments of a call that holds only after a reload.
LATER = {
    "expect_table within": ({WEB: {ONE: 1}},),
    "expect_service within": (WEB, {ONE: 1}),
    "expect_event within": ("reload_complete",),
    "expect_announced within": ("192.0.2.10",),
    "expect_state within": ("front", "BACKUP"),
}


def test_each_argument_of_each_expectation_has_a_case():
    arguments = {
        f"{name} {argument}"
        for _, owner in inspect.getmembers(testing, inspect.isclass)
        for name, method in inspect.getmembers(owner, callable)
        if name.startswith("expect_")
        for argument in list(inspect.signature(method).parameters)[1:]
    }
    assert arguments == {*CASES, *LATER}


@pytest.fixture
async def pair(mock_pair):
    pair = await mock_pair(CONFIG, "a", "b")
    pair["a"].fail(ONE, "timeout", service=WEB, check="tcp_check")
    await pair.advance(20)
    return pair


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
async def test_an_argument_decides(pair, case):
    call, right, wrong = CASES[case]
    await call(pair, right)
    with pytest.raises(AssertionError) as caught:
        await call(pair, wrong)
    assert caught.type is AssertionError


@pytest.mark.sampled
@pytest.mark.parametrize("case", LATER)
async def test_within_decides_in_real_time(live_daemon, case):
    lb = await live_daemon("# nothing")
    expect = getattr(lb, case.split()[0])
    with pytest.raises(AssertionError):
        await expect(*LATER[case], within=0.02)
    text = (
        service("192.0.2.10 80", "10.0.0.1 80", check="")
        + instance("front", 10, 1, "advert_int 99")
        + ANNOUNCER
    )
    await asyncio.gather(expect(*LATER[case], within=60), lb.reload(text))


@pytest.mark.parametrize(
    ("head", "server", "services", "servers"),
    [
        (
            "192.0.2.10 80", "10.0.0.1 80",
            [WEB, "192.0.2.10:80", "[192.0.2.10]:tcp:80", "virtual_server 192.0.2.10 80 TCP", "192.0.2.10"],
            [ONE, "[10.0.0.1]:tcp:80", "real_server 10.0.0.1 80", "10.0.0.1", ("10.0.0.1", 80)],
        ),
        (
            "2001:db8::a 80", "fd00::1 80",
            ["TCP [2001:db8::a]:80", "[2001:DB8:0::A]:tcp:80", "2001:db8::a 80", "2001:db8::a"],
            ["[fd00::1]:80", "[fd00::1]:tcp:80", "fd00:0::1 80", "fd00::1"],
        ),
        ("fwmark 7", "10.0.0.1 80", ["FWM 7", "fwmark 7"], ["[10.0.0.1]:none:80", ONE]),
        ("fwmark 7", "fd00::1 80", ["FWM 7 IPv6", "fwm 7"], ["[fd00::1]:none:80", "fd00::1"]),
        ("group web", "10.0.0.1 80", ["[web]:0", "web", "group web", "web:0", WEB], [ONE] * 5),
    ],
)  # fmt: skip
async def test_each_spelling_is_understood_by_each_method(mock_daemon, head, server, services, servers):
    lb = await mock_daemon("virtual_server_group web {\n192.0.2.10 80\n}\n" + service(head, server))
    for pool, member in zip(services, servers, strict=True):
        await lb.expect_table({pool: {member: 1}})
        mark = lb.mark()
        lb.fail(member, service=pool)
        with pytest.raises(AssertionError, match="there is an event"):
            await lb.expect_no_event("Server-Down", server=member, service=pool, since=mark, lasting=9)
        await lb.expect_service(pool, {})
        lb.recover(member)
        lb.recover_clients(member)
        await lb.check_now(member, pool)


async def test_the_protocol_tells_two_services_apart(mock_daemon):
    services = (service("192.0.2.10 53", "10.0.0.1 53", protocol=each) for each in ("TCP", "UDP"))
    lb = await mock_daemon("".join(services))
    lb.fail("[10.0.0.1]:udp:53")
    await lb.expect_no_event("server_down", service="TCP 192.0.2.10:53", lasting=9)
    await lb.expect_event("server_down", service="UDP 192.0.2.10:53")
    with pytest.raises(UnknownName, match="can mean"):
        await lb.expect_service("192.0.2.10:53", {})


@pytest.mark.slow
async def test_a_name_that_cannot_match_is_refused_with_the_nearest(pair):
    for kind, fields, text in [
        ("server_dwon", {}, "mean server_down"),
        ("server_down", {"server": "10.0.0.2:81"}, f"mean {TWO}"),
        ("server_down", {"server": ""}, "no real server"),
        ("server_down", {"server": TWO, "service": "192.0.2.10:81"}, f"mean {ONE}"),
        ("server_down", {"service": "UDP 192.0.2.10:80"}, f"mean {WEB}"),
        ("server_down", {"reason": "timed out"}, "mean timeout"),
        ("server_down", {"check": "TCP_CHECK"}, "has no check.*check_failed"),
        ("check_failed", {"check": "UDP_CHECK"}, "mean TCP_CHECK"),
        ("check_passed", {"reason": "timeout"}, "recovered"),
        ("quorum_lost", {"server": ONE}, "has no server"),
        ("vrrp_state", {"instance": "frnot"}, "mean front"),
        ("vrrp_state", {"state": "mastre"}, "mean MASTER"),
        ("address_added", {"address": "203.0.113.100"}, f"mean {VIP}"),
    ]:
        for expect in (pair["a"].expect_event, pair["a"].expect_no_event):
            with pytest.raises(UnknownName, match=text):
                await expect(kind, **fields)


@pytest.mark.slow
async def test_each_event_of_the_api_can_be_asked_for_by_its_fields(pair):
    lb = pair["a"]
    await lb.drain()
    assert not await lb.reload(CONFIG + "virtual_server 192.0.2.99 80 {")
    assert await lb.reload(ANNOUNCER)
    await lb.advance(90)
    entries = [each.fields for each in lb.runtime.event_log.ring]
    assert {"reload_refused", "vip_draining", "address_drained"} <= {each["kind"] for each in entries}
    for entry in entries:
        kind, values = entry["kind"], {**entry, "address": entry.get("vip")}
        assert not entry["reason"] or entry["reason"] in REASONS[kind]
        await lb.expect_event(kind, **{name: values[name] for name in FIELDS[kind]})


async def test_what_could_not_fail_is_a_warning_at_the_line_of_the_test(live_daemon, virtual_clock):
    config = service("192.0.2.10 80", "10.0.0.1 80") + service("192.0.2.11 80", "10.0.0.2 80", check="")
    lb = await live_daemon(config, servers=[DescribedServer(ONE)], clock=virtual_clock)
    for call, text in [
        (lb.expect_no_event("server_down", server=ONE), "never checked"),
        (lb.expect_service(WEB, {ONE: 1}), "never checked"),
        (lb.expect_no_event("server_down", server=TWO), "has a check"),
        (lb.expect_service("192.0.2.11", {TWO: 1}), "no such server is described"),
        (lb.expect_no_event("attempt_failed"), "log_all_failures"),
        (lb.expect_no_event("vrrp_state"), "no vrrp_instance"),
        (lb.expect_announced(), "no bgp_announcer"),
    ]:
        with pytest.warns(KitWarning, match=text) as caught:
            await call
        assert caught[0].filename == __file__
    with pytest.warns(KitWarning, match="no track_file"):
        lb.write_file("/etc/keepalived/maintenance", "1")
    await lb.expect_no_event("server_down", service=WEB, lasting=5)
