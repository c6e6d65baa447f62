"""The files, commands and outputs of docs/first-service.md."""

import pytest
from lab.guides import follow

pytestmark = pytest.mark.real_clock  # systemd finds new unit files by the time of their directory


@pytest.mark.release  # too long for CI
def test_each_step_has_its_output(tmp_path):
    assert "vrrp_instance" in follow(
        "docs/first-service.md", tmp_path, "node1", "node2", "server1", "server2"
    )
