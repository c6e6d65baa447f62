"""The direct path of TCP_CHECK gives the verdicts of its generator."""

import asyncio
import errno
import random
import socket
from contextlib import ExitStack
from functools import partial

import pytest

from keepalive_py.checkers.tcp import TcpCheck, operation, tcp_check
from keepalive_py.health.verdict import PASSED, Reason, Unknown
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.probing.connect_run import ConnectRun
from keepalive_py.probing.ring import Ring

pytestmark = pytest.mark.parametrize("ring", ["io_uring"], indirect=True)


def server(stack, address, behaviour):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = stack.enter_context(socket.socket(family))
    listener.bind((address, 0))
    if behaviour != "refuses":
        listener.listen(0 if behaviour == "is silent" else 64)
    for _ in range(4 if behaviour == "is silent" else 0):
        filler = stack.enter_context(socket.socket(family))
        filler.setblocking(False)
        filler.connect_ex(listener.getsockname())
    return Endpoint(parse_address(address), listener.getsockname()[1])


async def both_verdicts(real, check):
    return await asyncio.gather(real.ask(check), real.run(partial(tcp_check, check, operation(check))))


async def test_only_a_plain_check_takes_it(real):
    target = Endpoint(parse_address("127.0.0.1"), 9)
    options = [{}, {"half_open": True}, {"bindto": target.address}, {"fwmark": 1}, {"bind_if": "lo"}]

    jobs = [real.engine.add(TcpCheck(target=target, **each), None, first_in=99.0).job for each in options]

    assert [type(job.probe_run) is ConnectRun for job in jobs] == [True, False, False, False, False]


async def test_generated_servers_get_the_same_verdicts(real):
    choose = random.Random(1).choice
    with ExitStack() as stack:
        addresses, behaviours = ["127.0.0.1", "127.9.9.9", "::1"], ["accepts", "refuses", "is silent"]
        targets = [server(stack, choose(addresses), choose(behaviours)) for _ in range(40)]
        checks = [TcpCheck(target=target, connect_timeout=choose([0.3, 0.5])) for target in targets]
        pairs = await asyncio.gather(*(both_verdicts(real, check) for check in checks))

    assert [direct for direct, _ in pairs] == [generated for _, generated in pairs]
    assert {getattr(direct, "reason", direct) for direct, _ in pairs} == {
        PASSED,
        Reason.REFUSED,
        Reason.TIMEOUT,
    }


@pytest.mark.slow
async def test_every_error_of_connect_gets_the_same_verdict(real, monkeypatch):
    def fail(_ring, handler, *_):
        asyncio.get_running_loop().call_soon(handler.on_completion, number)
        return 0

    monkeypatch.setattr(Ring, "connect", fail)
    kinds = set()
    for number in errno.errorcode:
        check = TcpCheck(target=Endpoint(parse_address("127.0.0.1"), number))
        direct, generated = await both_verdicts(real, check)
        assert direct == generated, errno.errorcode[number]
        kinds.add(isinstance(direct, Unknown))
    assert kinds == {True, False}


@pytest.mark.slow
async def test_a_connection_whose_completion_is_late_has_passed(real, monkeypatch):
    monkeypatch.setattr(Ring, "_complete", lambda *_: None)
    with ExitStack() as stack:
        check = TcpCheck(target=server(stack, "127.0.0.1", "accepts"), connect_timeout=0.2)
        assert await real.ask(check) == PASSED
