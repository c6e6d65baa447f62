"""The resolver against a name server of the test, on loopback."""

import asyncio
import random

import dns.message
import pytest
from lab.name_servers import NAME, ScriptedNameServer

from keepalive_py.net import Endpoint, Family, parse_address
from keepalive_py.pools.dns import host_servers, name_server
from keepalive_py.pools.dns.answers import Cause, LookupFailed, Question
from keepalive_py.pools.dns.fingerprint import fingerprint_of
from keepalive_py.pools.dns.host_servers import HostNameServers, parse_resolv_conf
from keepalive_py.pools.dns.resolver import DnsResolver

SERVICES = [
    f"{NAME}. 30 SRV 1 5 81 a.node.consul.",
    f"{NAME}. 30 SRV 2 0 82 b.node.consul.",
    "a.node.consul. 30 A 10.3.0.1",
    "a.node.consul. 30 AAAA fd00::1",
    "b.node.consul. 30 A 10.3.0.2",
]


@pytest.fixture
async def start_server():
    servers = []

    async def start():
        servers.append(ScriptedNameServer())
        servers[-1].zone = [f"{NAME}. 30 A 10.3.0.1", f"{NAME}. 30 A 10.3.0.2"]
        await servers[-1].start()
        return servers[-1]

    yield start
    for server in servers:
        await server.stop()


@pytest.fixture
async def server(start_server):
    return await start_server()


@pytest.fixture
async def resolver(monkeypatch):
    monkeypatch.setattr(name_server, "TIMEOUT", 60.0)  # a busy machine is no silent name server
    made = DnsResolver()
    yield made
    await made.close()


def question(*servers, name=NAME, family=Family.INET, is_srv=False):
    endpoints = tuple(Endpoint(parse_address("127.0.0.1"), each.port) for each in servers)
    return Question(name, family, is_srv, endpoints)


def records(answer):
    return sorted((str(each.address), *each[1:]) for each in answer.records)


async def cause_of(resolver, asked):
    with pytest.raises(LookupFailed) as raised:
        await resolver.look_up(asked)
    return raised.value.cause


@pytest.mark.slow
async def test_a_large_answer_behind_an_alias_arrives_whole(resolver, server):
    server.zone = [f"{NAME}. 7 CNAME other.consul."]
    server.zone += [f"other.consul. 30 A 10.3.{number // 250}.{number % 250}" for number in range(1000)]
    answer = await resolver.look_up(question(server))
    assert (len(answer.records), answer.ttl) == (1000, 7)


@pytest.mark.parametrize("cause", ["SERVFAIL", "REFUSED", "NXDOMAIN", "empty", "truncated"])
async def test_each_failure_has_its_cause_and_ends(resolver, server, cause):
    good = await resolver.look_up(question(server))
    server.failure = cause
    assert [await cause_of(resolver, question(server)) for _ in range(2)] == [Cause(cause)] * 2
    server.failure = ""
    assert await resolver.look_up(question(server)) == good


async def test_a_silent_and_an_absent_name_server(resolver, server, monkeypatch):
    monkeypatch.setattr(name_server, "TIMEOUT", 0.05)
    server.failure = "timeout"
    assert await cause_of(resolver, question(server)) is Cause.TIMEOUT
    monkeypatch.setattr(name_server, "TIMEOUT", 60.0)
    await server.stop()
    assert await cause_of(resolver, question(server)) is Cause.UNREACHABLE


@pytest.mark.parametrize(
    "change",
    [
        lambda reply: b"",
        lambda reply: reply[:-3],
        lambda reply: reply + b"x",
        lambda reply: bytes([reply[0] ^ 1]) + reply[1:],
        lambda reply: reply.replace(b"shop", b"shoe"),
        lambda reply: reply[:12] + b"\xc0\x0c" + reply[14:],
    ],
    ids=["nothing", "short", "long", "another id", "another name", "a loop of pointers"],
)
async def test_a_malformed_reply_is_no_answer(resolver, server, change):
    await resolver.look_up(question(server))
    server.change_reply = change
    assert await cause_of(resolver, question(server)) is Cause.MALFORMED


async def test_the_next_name_server_is_asked_after_a_failure_but_not_after_an_answer(resolver, start_server):
    first = await start_server()
    second = await start_server()
    first.failure = "NXDOMAIN"
    assert await cause_of(resolver, question(first, second)) is Cause.NXDOMAIN
    first.failure = "SERVFAIL"
    for _ in range(3):
        assert len((await resolver.look_up(question(first, second))).records) == 2
    assert (len(first.questions), len(second.questions)) == (2, 3)


@pytest.mark.slow
async def test_a_name_server_may_close_a_connection_after_each_answer(resolver, server):
    server.queries_per_connection = 1
    answers = await asyncio.gather(*(resolver.look_up(question(server)) for _ in range(30)))
    assert {len(answer.records) for answer in answers} == {2}


@pytest.mark.slow
async def test_names_without_an_answer_do_not_hold_up_others(resolver, server, monkeypatch):
    server.silent_names = {f"silent{number}.consul" for number in range(name_server.MAX_CONNECTIONS)}
    silent = [question(server, name=name) for name in server.silent_names]
    monkeypatch.setattr(name_server, "TIMEOUT", 0.2)
    await asyncio.gather(*(cause_of(resolver, each) for each in silent))
    monkeypatch.setattr(name_server, "TIMEOUT", 60.0)
    waiting = [asyncio.create_task(resolver.look_up(each)) for each in silent]
    await asyncio.sleep(0)
    assert len((await resolver.look_up(question(server))).records) == 2
    assert not any(task.done() for task in waiting)
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)


@pytest.mark.slow
async def test_a_silent_name_server_is_not_asked_every_waiting_question(resolver, server, monkeypatch):
    monkeypatch.setattr(name_server, "TIMEOUT", 0.2)
    server.failure = "timeout"
    questions = [question(server, name=f"pool{number}.consul") for number in range(100)]
    assert set(await asyncio.gather(*(cause_of(resolver, each) for each in questions))) == {Cause.TIMEOUT}
    assert len(server.questions) <= name_server.MAX_CONNECTIONS


@pytest.mark.parametrize("has_additionals", [True, False])
async def test_srv_with_and_without_the_addresses_of_its_targets(resolver, server, has_additionals):
    server.zone = SERVICES
    server.has_additionals = has_additionals
    answer = await resolver.look_up(question(server, is_srv=True))
    assert records(answer) == [("10.3.0.1", 81, 1, 5), ("10.3.0.2", 82, 2, 0)]
    assert len(server.questions) == (1 if has_additionals else 3)
    answer = await resolver.look_up(question(server, is_srv=True, family=Family.INET6))
    assert (records(answer), answer.unresolved) == ([("fd00::1", 81, 1, 5)], ())


async def test_a_target_without_an_address_is_named_as_plain_text(resolver, server):
    server.zone = [*SERVICES, rf"{NAME}. 30 SRV 1 5 83 new\010line\027.consul."]
    answer = await resolver.look_up(question(server, is_srv=True))
    assert len(answer.records) == 2
    assert answer.unresolved[0].startswith(r"new\010line\027.consul: NXDOMAIN")


async def test_a_target_that_cannot_be_looked_up_is_not_denied(resolver, server):
    def fail_for(*targets):
        def change(reply):
            return reply[:3] + b"\x02" + reply[4:] if server.questions[-1] in targets else reply

        server.change_reply = change

    server.has_additionals = False
    server.zone = [f"{NAME}. 30 SRV 1 1 80 {name}.consul." for name in "ab"] + ["a.consul. 30 A 10.3.0.1"]
    assert not (await resolver.look_up(question(server, is_srv=True))).has_failed_lookups
    fail_for("b.consul")
    assert (await resolver.look_up(question(server, is_srv=True))).has_failed_lookups
    fail_for("a.consul")
    assert await cause_of(resolver, question(server, is_srv=True)) is Cause.SERVFAIL


async def test_the_root_as_target_means_that_there_is_no_server(resolver, server):
    server.zone = [f"{NAME}. 30 SRV 0 0 0 ."]
    assert await cause_of(resolver, question(server, is_srv=True)) is Cause.EMPTY


async def test_equal_fingerprints_mean_equal_records_to_dnspython(resolver, server):
    """One byte of a reply changes at a time. The fingerprint may only miss what dnspython also ignores."""
    replies = []
    server.zone = SERVICES
    server.change_reply = lambda reply: replies.append(reply) or reply
    for _ in range(10):
        await resolver.look_up(question(server, is_srv=True))
    (content,) = {fingerprint_of(reply).content for reply in replies}

    def parse(wire):
        message = dns.message.from_wire(wire)
        sets = (*message.answer, *message.additional)
        return message.flags, {(each.name, record) for each in sets for record in each}

    generator = random.Random(0)
    unnoticed = 0
    for _ in range(3000):
        changed = bytearray(replies[0])
        changed[generator.randrange(len(changed))] = generator.randrange(256)
        try:
            is_same = fingerprint_of(bytes(changed)).content == content
        except ValueError:
            continue
        if is_same:
            unnoticed += 1
            assert parse(bytes(changed)) == parse(replies[0])
    assert unnoticed > 100  # in the id and the TTLs


def test_resolv_conf():
    text = "# nameserver 1.1.1.1\nsearch x\nnameserver\nnameserver nonsense\n"
    text += " nameserver 10.0.0.1 # a\r\nnameserver ::1\n"
    assert list(map(str, parse_resolv_conf(text))) == ["10.0.0.1:53", "[::1]:53"]
    assert list(map(str, parse_resolv_conf(""))) == ["127.0.0.1:53"]


async def test_the_name_servers_of_the_host_follow_their_file_and_outlast_it(tmp_path, monkeypatch):
    monkeypatch.setattr(host_servers, "MAX_AGE", 0.0)
    path = tmp_path / "resolv.conf"
    servers = HostNameServers(str(path))
    for address in ("10.0.0.1", "10.0.0.2"):
        path.write_text(f"nameserver {address}\n")
        assert str((await servers.get())[0]) == f"{address}:53"
    path.unlink()
    assert str((await servers.get())[0]) == "10.0.0.2:53"


async def test_an_alias_into_another_zone_is_named(resolver, server):
    server.zone = [f"{NAME}. 30 CNAME web.other.example.", "web.other.example. 30 TXT none"]

    with pytest.raises(LookupFailed, match=r"no A record for the CNAME's target web\.other\.example"):
        await resolver.look_up(question(server))
