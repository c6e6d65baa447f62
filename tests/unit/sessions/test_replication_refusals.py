"""Who may copy connections to a node, and certificates that are renewed."""

import asyncio
import gc
import ssl
from collections import Counter
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from keepalive_py.config.blocks.session_replication import SessionReplication
from keepalive_py.config.model import Config
from keepalive_py.errors import KeepaliveError
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.sessions.replication.messages import HEADER, TIME, VERSION, Kind, Settings, encode
from keepalive_py.sessions.replication.peer import create_contexts
from keepalive_py.sessions.replication.server import ReplicationServer
from keepalive_py.system.state_directory import StateDirectory


def settings_in(directory):
    directory.mkdir()
    certificate, key = map(str, create_certificate(directory))
    return Settings("127.0.0.1", ("127.0.0.1",), 0, certificate, key, "", (), (), (), 0.0, b"")


async def is_answered(settings, context, version):
    reconciler = SimpleNamespace(table=SimpleNamespace(now=float))
    server = ReplicationServer(settings, create_contexts(settings)[1], reconciler, Counter(), None, None)
    await server.start()
    try:
        reader, writer = await asyncio.open_connection(*server._server.sockets[0].getsockname(), ssl=context)
        writer.write(encode(Kind.HELLO, version) + encode(Kind.PING, 0, TIME.pack(0)))
        try:
            return (await reader.readexactly(HEADER.size))[0] == Kind.WELCOME
        finally:
            writer.transport.abort()
    except (OSError, EOFError):
        return False
    finally:
        server.close()


@pytest.mark.parametrize("who", ["member", "no certificate", "another certificate", "another protocol"])
async def test_only_a_member_with_the_same_protocol_is_answered(who, tmp_path):
    settings, other = settings_in(tmp_path / "a"), settings_in(tmp_path / "b")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if who != "no certificate":
        own = other if who == "another certificate" else settings
        context.load_cert_chain(own.certificate, own.key)
    assert await is_answered(settings, context, VERSION + (who == "another protocol")) == (who == "member")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["the member leaves", "the table cannot be read"])
async def test_a_list_of_connections_that_breaks_off_ends_the_connection_quietly(fault, tmp_path):
    settings, errors, reading = settings_in(tmp_path / "a"), [], asyncio.Event()
    connecting, listening = create_contexts(settings)

    async def read_all():
        reading.set()
        if fault == "the table cannot be read":
            raise KeepaliveError("cannot read the connections")
        for each in server._writers:
            each.transport.abort()
        for _ in range(10):
            yield {}

    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    reconciler = SimpleNamespace(table=SimpleNamespace(read_all=read_all))
    server = ReplicationServer(settings, listening, reconciler, Counter(), None, None)
    await server.start()
    reader, writer = await asyncio.open_connection(*server._server.sockets[0].getsockname(), ssl=connecting)
    writer.write(encode(Kind.SEND_OURS, 4, bytes(4)))
    await reading.wait()
    assert await asyncio.wait_for(reader.read(), 5) == b""
    writer.transport.abort()
    server.close()
    await asyncio.sleep(0.1)
    gc.collect()
    assert errors == []


@pytest.mark.slow
async def test_renewed_files_are_other_settings_unless_they_are_unusable(tmp_path):
    files, other = settings_in(tmp_path / "a"), settings_in(tmp_path / "b")
    block = SessionReplication(
        members=(ip_address("127.0.0.1"),), certificate=files.certificate, key=files.key
    )
    component, config = SessionReplicator("ipvs", StateDirectory("")), Config()
    first = component._settings = (await component._find_settings(config, block))[0]
    for name, is_same in (("certificate", True), ("key", False)):
        (tmp_path / getattr(other, name)).replace(getattr(files, name))
        assert ((await component._find_settings(config, block))[0] == first) is is_same


def test_a_chain_must_end_at_a_root_and_not_at_an_intermediate_in_the_own_certificate(tmp_path):
    for context in create_contexts(settings_in(tmp_path / "own")):
        assert context.verify_mode == ssl.CERT_REQUIRED
        assert not context.verify_flags & ssl.VERIFY_X509_PARTIAL_CHAIN
