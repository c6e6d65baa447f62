"""`toa persist` writes only what modprobe can load at boot."""

import re

import pytest

from keepalive_py.cli import ctl
from keepalive_py.cli.commands import toa
from keepalive_py.client_address.persistence import LOAD, PARAMETERS

PROGRAM = "module toa {\nsource program\n}\n"
KERNEL_MODULE = "module uoa {\n}\n"
FROM_FILE = "module toa {\nsource file /opt/toa.ko\n}\n"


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


@pytest.fixture
def persist(tmp_path, monkeypatch):
    """Run the command on a host without keepalived.conf; with `blocks`, on a file that has them."""
    monkeypatch.setattr(toa, "DEFAULT_CONFIG", str(tmp_path / "keepalived.conf"))

    def run(*words, blocks=None):
        if blocks is not None:
            (tmp_path / "toa.conf").write_text(f"toa {{\n{blocks}}}\n")
            words = (*words, "-f", str(tmp_path / "toa.conf"))
        return ctl.main(["toa", "persist", *words, "--etc", str(tmp_path)])

    return run


def test_the_default_module_does_not_replace_configured_ones(tmp_path, capsys, persist):
    assert persist(blocks=FROM_FILE) == 0
    assert persist() == 1
    assert "-f /etc/keepalive_py/toa.conf" in capsys.readouterr().err
    assert "insmod /opt/toa.ko" in (tmp_path / PARAMETERS).read_text()


def test_the_default_module_can_be_persisted_twice(tmp_path, capsys, persist):
    assert [persist(), persist()] == [0, 0]
    assert "has no `module`" in capsys.readouterr().err
    assert (tmp_path / LOAD).read_text().splitlines()[1:] == ["toa"]


@pytest.mark.parametrize(
    ("blocks", "line"),
    [
        ("module toa {\nsource file toa.ko\n}\n", 3),
        ("module toa {\nsorce program\n}\n", 3),
        ("modul toa {\n}\n", 2),
        ("module toa {\ninclude missing.conf\n}\n", 3),
        ("module uoa {\n}\n}\nmodule toa {\n}\n", 5),
    ],
)
def test_a_mistake_in_the_block_changes_nothing(tmp_path, capsys, persist, blocks, line):
    assert persist(blocks=FROM_FILE) == 0
    assert persist(blocks=blocks) == 1
    assert f"toa.conf:{line}: " in capsys.readouterr().err
    assert "insmod /opt/toa.ko" in (tmp_path / PARAMETERS).read_text()


@pytest.mark.parametrize("line", ["trust 10.0.0.0/8", "verify tao4", "flavour none"])
def test_a_mistake_that_modprobe_never_sees_is_a_warning(tmp_path, capsys, persist, line):
    assert persist("uoa") == 0
    assert persist(blocks=f"module toa {{\nsource file /opt/toa.ko\n{line}\n}}\n") == 0
    printed = capsys.readouterr().err
    assert f"warning: {tmp_path}/toa.conf:" in printed
    assert f"`keepalive-ctl toa load -f {tmp_path}/toa.conf`" in printed
    assert "insmod /opt/toa.ko" in (tmp_path / PARAMETERS).read_text()


@pytest.mark.parametrize("line", ["optinal", "source file uoa.ko"])
def test_a_mistake_in_a_module_that_is_not_named_is_a_warning(tmp_path, persist, line):
    assert persist("uoa") == 0
    assert persist("toa", blocks=f"{FROM_FILE}module uoa {{\n{line}\n}}\n") == 0
    assert "insmod /opt/toa.ko" in (tmp_path / PARAMETERS).read_text()


def test_the_hints_are_for_the_same_modules(tmp_path, capsys, persist):
    assert persist("--config-id", "a", blocks="@a module uoa {\n@a }\n") == 0
    assert f"`keepalive-ctl toa load -f {tmp_path}/toa.conf --config-id a`" in capsys.readouterr().err
    assert persist("--remove") == 0
    assert "`keepalive-ctl toa unload uoa`" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["toa", "bce-ttm", '"toa"'])
def test_an_invalid_source_is_refused_on_a_new_host_too(tmp_path, persist, name):
    assert persist(blocks=f"module {name} {{\nsource file toa.ko\n}}\n") == 1
    assert not (tmp_path / LOAD).exists()


def test_a_setting_that_leaves_the_files_is_shown(capsys, persist):
    assert persist(blocks=FROM_FILE) == 0
    assert persist("toa") == 0
    assert "line removed: install toa /sbin/insmod /opt/toa.ko" in capsys.readouterr().out


def test_a_mistake_in_another_block_does_not_matter(persist):
    assert persist(blocks=KERNEL_MODULE + "}\nglobal_defs {\nrouter_idd a\n") == 0


@pytest.mark.parametrize(("words", "dropped"), [(["uoa"], ["toa"]), (["--remove", "uoa"], ["toa", "uoa"])])
def test_each_module_that_leaves_the_files_is_named(capsys, persist, words, dropped):
    assert persist("toa", "uoa") == 0
    assert persist(*words) == 0
    assert re.findall(r"module (\w+): no longer loaded at boot", capsys.readouterr().out) == dropped


def test_a_kernel_module_that_the_program_replaces_is_named(tmp_path, capsys, persist):
    assert persist(blocks=PROGRAM) == 1
    first = capsys.readouterr().err
    assert "--remove" not in first
    assert f"copy {tmp_path}/toa.conf to /etc/keepalive_py/toa.conf" in first
    assert persist("toa") == 0
    assert persist(blocks=PROGRAM) == 1
    assert "toa persist --remove" in capsys.readouterr().err


def test_a_misspelt_block_keeps_the_settings_and_the_remedy_shows_it(tmp_path, capsys, persist):
    assert persist(blocks=FROM_FILE) == 0
    config = tmp_path / "toa.conf"
    config.write_text(f"tao {{\n{FROM_FILE}}}\n")
    assert persist("toa", "-f", str(config)) == 1
    assert "insmod /opt/toa.ko" in (tmp_path / PARAMETERS).read_text()
    remedy = capsys.readouterr().err.split("see keepalive-ctl ")[1]
    assert ctl.main(remedy.split()) != 0
    assert "toa.conf:1" in "".join(capsys.readouterr())
