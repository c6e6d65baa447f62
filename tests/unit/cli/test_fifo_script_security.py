"""A FIFO's script needs script security whenever the FIFO is used. keepalived 2.2.7 has these statuses."""

import pytest

from keepalive_py.cli import ctl

INSTANCE = "vrrp_instance a {\ninterface lo\nvirtual_router_id 1\nvirtual_ipaddress {\n192.0.2.1\n}\n}\n"


@pytest.mark.parametrize("fifo", ["notify_fifo", "vrrp_notify_fifo"])
def test_with_only_vrrp(fifo, tmp_path):
    file = tmp_path / "keepalived.conf"
    file.write_text(f"global_defs {{\n{fifo} /run/fifo\n{fifo}_script /bin/cat\n}}\n{INSTANCE}")
    assert ctl.main(["config", "check", str(file)]) == 6
