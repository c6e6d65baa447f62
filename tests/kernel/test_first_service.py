"""The files, commands and outputs of docs/first-service.md."""

from lab.guides import follow


def test_each_step_has_its_output(tmp_path):
    assert "vrrp_instance" in follow(
        "docs/first-service.md", tmp_path, "node1", "node2", "server1", "server2"
    )
