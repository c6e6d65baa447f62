"""Several FIFO keywords with one path."""

import pytest

SERVICE_AND_INSTANCE = """
virtual_server 192.0.2.10 80 {
    protocol TCP
    lvs_sched rr
    lvs_method NAT
    real_server 10.0.0.1 80 {
        TCP_CHECK {
        }
    }
}
vrrp_instance web {
    interface eth0
    virtual_router_id 7
    virtual_ipaddress {
        192.0.2.10
    }
}
"""


@pytest.mark.parametrize(
    "lines",
    [
        "notify_fifo /run/f",
        "notify_fifo /run/f\nlvs_notify_fifo /run/f",
        "notify_fifo /run/f\nvrrp_notify_fifo /run/f",
        "lvs_notify_fifo /run/f\nvrrp_notify_fifo /run/f",
        "lvs_notify_fifo /run/f\nvrrp_notify_fifo /run/f root",
        "notify_fifo /run/f\nlvs_notify_fifo /run/f\nvrrp_notify_fifo /run/f",
    ],
)
async def test_a_shared_fifo_gets_each_line_once(mock_daemon, lines):
    lb = await mock_daemon(f"global_defs {{\n{lines}\n}}\n{SERVICE_AND_INSTANCE}")
    lb.fail("10.0.0.1:80", "refused")
    await lb.advance(200)

    written = lb.fifo_lines["/run/f"]
    assert written.count('INSTANCE "web" MASTER 100') == 1
    assert written.count("RS [10.0.0.1]:tcp:80 [192.0.2.10]:tcp:80 DOWN") == 1
