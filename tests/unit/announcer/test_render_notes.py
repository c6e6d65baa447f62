"""What `keepalive-ctl render` says beside the file."""

import pytest

from keepalive_py.cli import ctl

TEXT = """
bgp_announcer {{
    prefix 192.0.2.0/24
    local_as 65000
    router_id 10.0.1.2
    uplink left {{
        interface eth1
        {line}
    }}
    peer tor {{
        address 10.0.1.1
        local 10.0.1.2
        remote_as 65000
    }}
}}
"""


@pytest.mark.parametrize(("line", "is_direct"), [("", False), ("neighbour 10.0.1.1", True)])
def test_a_switch_whose_bfd_the_node_would_miss_has_a_note(tmp_path, capsys, line, is_direct):
    file = tmp_path / "keepalived.conf"
    file.write_text(TEXT.format(line=line))
    assert ctl.main(["render", "bird", "-f", str(file)]) == 0
    assert ("    direct;" in capsys.readouterr().out) == is_direct
    assert ctl.main(["render", "bird", "-f", str(file), "--switch", "tor"]) == 0
    assert ("neighbour 10.0.1.1" in capsys.readouterr().err) != is_direct
