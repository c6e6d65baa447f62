"""`toa persist` writes only what modprobe can load at boot."""

import pytest

from keepalive_py.cli import ctl
from keepalive_py.client_address.persistence import LOAD

PROGRAM = "module toa {\nsource program\n}\n"
KERNEL_MODULE = "module uoa {\n}\n"


@pytest.mark.parametrize(
    ("blocks", "status", "loaded_at_boot"),
    [(KERNEL_MODULE, 0, ["uoa"]), (PROGRAM, 1, []), (PROGRAM + KERNEL_MODULE, 1, ["uoa"])],
)
def test_the_ebpf_program_is_left_to_the_agent(tmp_path, capsys, blocks, status, loaded_at_boot):
    config, load_file = tmp_path / "toa.conf", tmp_path / LOAD
    config.write_text(f"toa {{\n{blocks}}}\n")
    assert ctl.main(["toa", "persist", "-f", str(config), "--etc", str(tmp_path)]) == status
    assert (load_file.read_text().splitlines()[1:] if load_file.exists() else []) == loaded_at_boot
    assert ("systemctl enable keepalive-py-realserver" in capsys.readouterr().err) == bool(status)


def test_a_refusal_keeps_the_modules_that_were_persisted(tmp_path):
    config = tmp_path / "toa.conf"
    for blocks, status in (KERNEL_MODULE, 0), (PROGRAM, 1):
        config.write_text(f"toa {{\n{blocks}}}\n")
        assert ctl.main(["toa", "persist", "-f", str(config), "--etc", str(tmp_path)]) == status
    assert (tmp_path / LOAD).read_text().splitlines()[1:] == ["uoa"]
