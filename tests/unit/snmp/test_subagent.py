import asyncio
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st
from until import until

from keepalive_py.errors import KeepaliveError
from keepalive_py.snmp import subagent
from keepalive_py.snmp.requests import Requests, Subtree
from keepalive_py.snmp.tree import Tree, table
from keepalive_py.wire import agentx
from keepalive_py.wire.agentx import Error, Header, Payload, Pdu, Range, Type, Variable

oids = st.lists(st.integers(0, 3), max_size=5).map(tuple)
COLUMNS = {1: (Type.INTEGER, int), 3: (Type.INTEGER, lambda row: row or None)}


@pytest.mark.sampled
@given(st.dictionaries(oids.filter(bool), st.integers(0, 2), max_size=6), oids, st.booleans(), oids)
def test_the_search_finds_what_a_sorted_list_has(rows, start, includes_start, end):
    tree = Tree([*table((1, 2), rows, COLUMNS), *table((1,), rows, COLUMNS)])
    every = sorted(
        Variable((*entry, column, *index), Type.INTEGER, row)
        for entry in ((1,), (1, 2))
        for index, row in rows.items()
        for column in ((1, 3) if row else (1,))
    )

    later = (each for each in every if each.oid > start or (includes_start and each.oid == start))
    expected = next((each for each in later if not end or each.oid < end), None)

    assert next(filter(None, tree.search(Range(start, includes_start, end))), None) == expected
    assert [tree.get(each.oid) for each in every] == every


async def two_rows():
    return table((1,), {(1,): 0, (2,): 7}, COLUMNS)


async def ask(read, pdu, data):
    answer = await Requests([Subtree((1,), read, 1)]).answer(Header(pdu), data)
    payload = Payload(Header(0), answer[20:])
    return payload.numbers("4xH2x")[0], payload.variables()


async def test_a_bulk_request_ends_with_the_view():
    search = agentx.encode_oid((1,)) + agentx.encode_oid(())

    _, found = await ask(two_rows, Pdu.GET_BULK, struct.pack("!HH", 1, 50) + search * 2)

    assert [each.oid for each in found] == [(1, 1, 1), (1, 1, 1), (1, 1, 2), (1, 3, 2), (1, 3, 2)]
    assert found[-1].type == Type.END_OF_VIEW


@pytest.mark.parametrize(
    ("pdu", "data"),
    [
        (Pdu.GET_NEXT, agentx.encode_oid((1, 3)) + agentx.encode_oid(())),  # over empty rows
        (Pdu.GET, (agentx.encode_oid((1, 3, 1)) + agentx.encode_oid(())) * 50),
        (Pdu.GET_BULK, struct.pack("!HH", 0, 50) + agentx.encode_oid((1,)) + agentx.encode_oid(())),
    ],
)
async def test_other_tasks_can_run_after_each_row(monkeypatch, pdu, data):
    monkeypatch.setattr("keepalive_py.system.switch_interval.SLICE_TIME", 0)
    turns, read_in = [], []

    def read(row):
        read_in.append(len(turns))
        asyncio.get_running_loop().call_soon(turns.append, None)
        return row

    async def columns():
        rows = {(number,): number for number in range(50)}
        return table((1,), rows, {1: (Type.INTEGER, read), 3: (Type.INTEGER, lambda _: read(None))})

    await ask(columns, pdu, data)

    assert read_in == list(range(50))


async def test_an_unknown_state_is_an_error_and_not_an_empty_table():
    async def fail():
        raise KeepaliveError("silent")

    assert await ask(fail, Pdu.GET_NEXT, agentx.encode_oid(()) * 2) == (Error.GENERAL, [])


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("/run/a", "/run/a"), ("unix:/run/a", "/run/a"), ("tcp:localhost:700", ("localhost", 700)),
        ("tcp:700", ("localhost", 700)), ("tcp:127.0.0.1", ("127.0.0.1", 705)), ("tcp6:[::1]:7", ("::1", 7)),
    ],
)  # fmt: skip
def test_sockets_are_written_as_for_snmpd(text, place):
    assert subagent.parse_socket(text) == place


@pytest.mark.parametrize("text", ["udp:localhost:705", "tcp:", "tcp:localhost:70000", "unix:", "agentx"])
def test_other_sockets_are_refused(text):
    with pytest.raises(ValueError, match="must be"):
        subagent.parse_socket(text)


async def receive(reader):
    header = agentx.decode_header(await reader.readexactly(agentx.HEADER_SIZE))
    return header, await reader.readexactly(header.length)


@pytest.mark.slow
async def test_a_refused_subtree_is_a_problem_until_the_master_takes_it(tmp_path, monkeypatch):
    monkeypatch.setattr(subagent, "REGISTER_INTERVAL", 0)
    monkeypatch.chdir(tmp_path)
    connections = asyncio.Queue()
    async with (
        asyncio.timeout(30),
        await asyncio.start_unix_server(lambda *ends: connections.put_nowait(ends), "m"),
    ):
        agent = subagent.Subagent("unix:m", [Subtree((1,), two_rows, 1)])
        reader, writer = await connections.get()
        seen = []
        for error in (0, Error.DUPLICATE_REGISTRATION, 0):
            header, _ = await receive(reader)
            seen.append((header.pdu, [problem.kind for problem in agent.problems()]))
            writer.write(agentx.response(header, error=error))
        writer.write(agentx.encode(Header(Pdu.GET), b""))
        await receive(reader)

        assert seen == [(Pdu.OPEN, []), (Pdu.REGISTER, []), (Pdu.REGISTER, ["snmp_refused"])]
        assert list(agent.problems()) == []
        writer.close()
        await agent.close()


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["unix", "tcp"])
@pytest.mark.parametrize("is_open", [False, True])
async def test_a_busy_master_is_a_problem_and_loses_no_trap(tmp_path, monkeypatch, transport, is_open):
    monkeypatch.setattr(subagent, "PING_INTERVAL", 0.01)
    monkeypatch.setattr(subagent, "TIMEOUT", 1)
    connections = asyncio.Queue()
    if transport == "unix":
        place = str(tmp_path / "master")
        master = await asyncio.start_unix_server(lambda *ends: connections.put_nowait(ends), place)
    else:
        master = await asyncio.start_server(lambda *ends: connections.put_nowait(ends), "127.0.0.1", 0)
        place = f"tcp:127.0.0.1:{master.sockets[0].getsockname()[1]}"
    async with master, asyncio.timeout(30):
        agent = subagent.Subagent(place, [])
        reader, writer = await connections.get()
        if is_open:
            writer.write(agentx.response((await receive(reader))[0], ()))
        await until(lambda: [problem.kind for problem in agent._silence.problems] == ["snmp_unavailable"])
        agent.send_trap((1, 2), [])
        while (header := (await receive(reader))[0]).pdu != Pdu.NOTIFY:
            writer.write(agentx.response(header, ()))
        await until(lambda: not agent._silence.problems)
        assert connections.empty()
        writer.close()
        await agent.close()
