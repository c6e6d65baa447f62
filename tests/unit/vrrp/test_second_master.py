"""A master reports a rival that stays, and not an election."""

import pytest

from keepalive_py.testing.switch import RawSocket
from keepalive_py.vrrp.protocol.master import CLAIM_ROUND
from keepalive_py.vrrp.protocol.rival import Rival

CONFIG = """vrrp_instance V {
interface eth0
virtual_router_id 7
priority %d
virtual_ipaddress {
192.0.2.10
}
}
"""


@pytest.mark.slow
async def test_a_backup_that_hears_no_adverts_is_reported_by_the_master(mock_pair, monkeypatch):
    pair = await mock_pair({"a": CONFIG % 150, "b": CONFIG % 100})

    async def problems(after):
        await pair.advance(after)
        pair["a"].runtime.basic.vrrp._request_status()
        await pair.advance(0.01)
        return [each.kind for each in pair["a"].runtime.components.problems()]

    pair.split()
    await pair.advance(10)
    pair.heal()
    assert [await problems(1) for _ in range(6)] == [[]] * 6
    deliver = RawSocket.deliver
    with monkeypatch.context() as patch:
        patch.setattr(RawSocket, "deliver", lambda end, packet: end.node == "b" or deliver(end, packet))
        assert await problems(10) == ["vrrp_second_master"]
    assert await problems(5) == []


def test_one_burst_of_claims_is_no_rival():
    rival = Rival()
    for now, evidence in ((0.0, ""), (0.1, ""), (5.0, "claims"), (37.0, "claims"), (100.0, "")):
        rival.note("claims", now, 1.0, CLAIM_ROUND, is_heard=False)
        assert (rival.evidence(now), rival.evidence(now + CLAIM_ROUND)) == (evidence, "")
