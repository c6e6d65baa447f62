"""The lasting faults: servers that fail or flap, a wrong VRRP peer, and clients that hang up."""

import asyncio
import contextlib
import itertools
import socket
import ssl
import struct
from ipaddress import ip_address
from pathlib import Path

from keepalive_py.kernel.namespaces import run_in
from keepalive_py.notify.fifo import REMEMBERED_LINES
from keepalive_py.wire.vrrp import Advert, encode
from lab.check_refusals import CHECKS
from lab.outages.site import SCRIPT, shell
from lab.outages.things import HOME

PORT = 7000
INTERVAL = 0.25  # s between two runs of a check, and its timeout
NONSENSE = b"\x16\x03\x03\x00\x04nonsense\r\n\r\n"
REPLIES = {
    "silent": None, "reset": None, "closed": b"", "nonsense": NONSENSE, "error": b"HTTP/1.0 503 x\r\n\r\n",
    "truncated": b"HTTP/1.1 200 x\r\nContent-Length: 99\r\n\r\n", "untrusted": b"",
}  # fmt: skip
WAYS = {way: f"127.1.0.{number}" for number, way in enumerate((*REPLIES, "refused", "lost"), 1)}
WAYS["unreachable"] = "10.9.0.1"
SCRIPTS = ("exit 1", "kill -KILL $$", "exec sleep 9")
FUNCTIONS = {
    "denies": "return False",
    "raises": "raise ValueError(target)",
    "hangs": "await asyncio.sleep(9)",
}
RESTLESS = 20  # servers
HEAD = f"lvs_method NAT\nprotocol TCP\ndelay_loop {INTERVAL}\nretry 0\nconnect_timeout {INTERVAL}\n"
REQUESTS = (
    b"", b"GET /v1/sta", b"nonsense\r\n\r\n",
    b"POST /v1/overrides HTTP/1.1\r\nHost: x\r\nContent-Length: 99\r\n\r\n{",
    *(b"GET %s HTTP/1.1\r\nHost: x\r\n\r\n" % path for path in (b"/v1/events", b"/v1/status", b"/metrics")),
)  # fmt: skip


def services(*, is_sample):
    """Return the part of the configuration that has the failing servers."""
    checks = "".join(
        f"{kind} {{\n{lines}\n}}\n" for kind, lines in CHECKS if not (is_sample and "user" in lines)
    )
    checks += "SSL_GET {\ntls_verify\nurl {\npath /\n}\n}\n"
    servers = "".join(f"real_server {address} {PORT} {{\n{checks}}}\n" for address in WAYS.values())
    own = "".join(
        f'MISC_CHECK {{\nmisc_path "{HOME}/fails{number}"\nmisc_timeout {INTERVAL}\nuser root\n}}\n'
        for number in range(len(SCRIPTS))
    )
    if not is_sample:
        own += "".join(f"PYTHON_CHECK {{\nuser root\ncall {HOME}/fails.py:{name}\n}}\n" for name in FUNCTIONS)
    restless = "".join(
        f"real_server 127.2.0.{number} 80 {{\nFILE_CHECK {{\ntrack_file restless\n}}\n"
        + f'notify_up "{HOME}/notify"\nnotify_down "{HOME}/notify"\n' * (number == 1)
        + "}\n"
        for number in range(1, RESTLESS + 1)
    )
    pool = "dns_pool shop.example.org 80 {\nallowed_network 127.3.0.0/16\nnameserver 127.0.0.53\n}\n"
    return (
        f"track_file restless {{\nfile {HOME}/restless\nweight 0\n}}\n"
        f"virtual_server 192.0.2.24 80 {{\n{HEAD}{servers}real_server 127.1.1.1 80 {{\n{own}}}\n}}\n"
        f"virtual_server 192.0.2.25 80 {{\n{HEAD}smtp_alert\n{restless}}}\n"
        f"virtual_server 192.0.2.26 80 {{\n{HEAD}{pool}}}\n"
    )


def prepare():
    """Write what `services` names, and lose the packets of two servers."""
    files = {f"fails{number}": f"#!/bin/sh\n{line}\n" for number, line in enumerate(SCRIPTS)}
    functions = "".join(f"async def {name}(target): {body}\n" for name, body in FUNCTIONS.items())
    for name, text in {**files, "notify": SCRIPT, "fails.py": f"import asyncio\n{functions}"}.items():
        Path(HOME, name).write_text(text)
        Path(HOME, name).chmod(0o755)
    chain = f"chain c {{ type filter hook input priority 0; ip daddr {WAYS['lost']} drop; }}"
    shell(f"nft 'table ip lost {{ {chain}; }}'; ip route add unreachable {WAYS['unreachable']}")


class Failing(asyncio.Protocol):
    def __init__(self, way):
        self.way = way

    def connection_made(self, transport):
        if self.way == "reset":
            no_linger = struct.pack("ii", 1, 0)
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
            transport.abort()
        elif REPLIES[self.way] is not None:
            transport.write(REPLIES[self.way])
            if transport.can_write_eof():
                transport.write_eof()


class FailingDatagrams(asyncio.DatagramProtocol):
    def __init__(self, way):
        self.way = way

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, sender):
        if REPLIES[self.way]:
            self.transport.sendto(REPLIES[self.way], sender)


async def listen(address, port, way):
    loop = asyncio.get_running_loop()
    tls = None
    if way == "untrusted":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(f"{HOME}/pem", f"{HOME}/key")
    await loop.create_server(lambda: Failing(way), address, port, ssl=tls)
    await loop.create_datagram_endpoint(lambda: FailingDatagrams(way), (address, port))


async def flap():
    for value in itertools.cycle("01"):
        Path(HOME, "restless").write_text(value)  # noqa: ASYNC240
        await asyncio.sleep(INTERVAL)


async def send_wrong_adverts(*, fills_queues):
    right = {"version": 2, "virtual_router_id": 51, "priority": 100, "interval": 1, "authentication": 1}
    right |= {"password": b"secret", "addresses": (ip_address("192.0.2.10"),)}
    with run_in("far", lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, 112)) as sender:
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("192.0.2.2"))
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
        for count in itertools.count():
            mistakes = (
                {"password": b"%d" % count}, {"virtual_router_id": 60 + count % 190}, {"version": 3},
                {"interval": 2 + count % 250}, {"addresses": (ip_address("10.0.0.0") + count,)},
            )  # fmt: skip
            for packet in (NONSENSE, *(encode(Advert(**right | mistake)) for mistake in mistakes)):
                sender.sendto(packet, ("224.0.0.20", 0))
            # Each round writes a line to the FIFO, which remembers the last ones. Fill that in the warm-up.
            await asyncio.sleep(0.02 if fills_queues and count < REMEMBERED_LINES else INTERVAL)


async def hang_up(connect):
    """Each client leaves at once, or after the first byte of its answer."""
    for request, waits in itertools.cycle(itertools.product(REQUESTS, (False, True))):
        with contextlib.suppress(OSError):  # also TimeoutError
            reader, writer = await connect()
            with contextlib.closing(writer):
                writer.write(request)
                await asyncio.wait_for(reader.read(waits), 0.1)
        await asyncio.sleep(INTERVAL)


async def begin(control, dashboard_port, *, fills_queues):
    """Start all faults in the running loop, and return their tasks."""
    for way in REPLIES:
        await listen(WAYS[way], PORT, way)
    connections = (
        lambda: asyncio.open_unix_connection(control),
        lambda: asyncio.open_connection("192.0.2.1", 9443),  # without the TLS that it expects
        lambda: asyncio.open_connection("127.0.0.1", dashboard_port),
    )
    faults = [send_wrong_adverts(fills_queues=fills_queues), *map(hang_up, connections)]
    if fills_queues:
        faults.append(flap())
    return list(map(asyncio.create_task, faults))
