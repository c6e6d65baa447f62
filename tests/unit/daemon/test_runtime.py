"""Which configurations may follow the running one; what is saved."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from daemon_rig import Start, config_of, virtual_server

from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.daemon.reload.output_files import OutputFiles
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.daemon.reload.running_config import RunningConfig

GOOD = virtual_server("192.0.2.1")
ERROR = "lb_shed rr\n"


@pytest.fixture
def read(tmp_path: Path) -> Callable[[str], LoadedConfig]:
    def load_text(text: str) -> LoadedConfig:
        path = tmp_path / "lb.conf"
        path.write_text(text)
        return load(Options(config_file=str(path)))

    return load_text


def why(before: LoadedConfig, loaded: LoadedConfig, *, strict: bool = False) -> str:
    return validate_reload(Options(strict=strict), before, loaded).refusal


def test_the_same_may_follow(read: Callable[[str], LoadedConfig]) -> None:
    assert why(read(GOOD), read(GOOD)) == ""


@pytest.mark.slow
def test_a_new_error_may_not_and_an_old_one_may_stay(read: Callable[[str], LoadedConfig]) -> None:
    assert "1 new error(s), the first: " in why(read(GOOD), read(GOOD + ERROR))
    assert why(read(GOOD + ERROR), read("\n\n" + GOOD + ERROR)) == ""
    assert "1 new error(s)" in why(read(GOOD + ERROR), read(GOOD + ERROR + "lb_knid NAT\n"))


def test_with_strict_no_error_may(read: Callable[[str], LoadedConfig]) -> None:
    reason = why(read(GOOD + ERROR), read(GOOD + ERROR), strict=True)
    assert reason.startswith("1 error(s) with --strict")
    assert "`lb_shed` is not a keyword" in reason


def test_nothing_may_not_follow(read: Callable[[str], LoadedConfig]) -> None:
    missing = load(Options(config_file="/nonexistent/lb.conf"))
    expected = "there is no configuration to run: /nonexistent/lb.conf: no such file"
    assert why(read(GOOD), missing) == expected
    assert missing.exit_status_at_start == 6


@pytest.mark.parametrize(
    ("line", "title"),
    [
        ("net_namespace blue\n", "network namespace"),
        ("net_namespace_ipvs blue\n", "IPVS network namespace"),
        ("instance blue\n", "instance name"),
        ("use_pid_dir\n", "use_pid_dir"),
        ("dpvs {\n}\n", "the dpvs block"),
        ("global_defs {\n nftables_ipvs blue\n}\n", "IPVS nftables table name"),
    ],
)
def test_what_only_a_restart_can_change(line: str, title: str, read: Callable[[str], LoadedConfig]) -> None:
    expected = f"Cannot change {title} at a reload - please restart keepalive-py"
    assert why(read(GOOD), read(line + GOOD)).split("; also: ")[0] == expected


def checked(path: Path) -> str:
    return f"global_defs {{\n reload_check_config {path}\n}}\n{GOOD}"


@pytest.mark.slow
async def test_a_preview_says_what_a_reload_would(start: Start, tmp_path: Path) -> None:
    rig = await start(checked(tmp_path / "log"))
    for text in ("instance blue\n" + checked(tmp_path / "log"), "virtual_server 10.0.0.1 eighty {\n}\n"):
        rig.runtime.set_config(tmp_path / "lb.conf", text)
        preview = await rig.runtime.backend.config_state().preview()
        await rig.runtime.life_cycle.submit(ReloadRequest()).result()
        assert rig.runtime.life_cycle.rejected is not None
        assert preview["refused"] == rig.runtime.life_cycle.rejected.verdict.refusal != ""


@pytest.mark.slow
async def test_reload_check_config_refuses_what_minus_t_would_not_end_well_with(
    start: Start, tmp_path: Path
) -> None:
    """A warning is enough, as in keepalived."""
    log = tmp_path / "log"
    rig = await start(checked(log))
    rig.runtime.set_config(tmp_path / "lb.conf", checked(log))
    await rig.runtime.life_cycle.submit(ReloadRequest()).result()
    assert rig.runtime.life_cycle.rejected is None
    rig.runtime.set_config(tmp_path / "lb.conf", checked(log).replace("protocol TCP\n", ""))
    await rig.runtime.life_cycle.submit(ReloadRequest()).result()
    assert rig.runtime.life_cycle.rejected is not None
    assert rig.runtime.life_cycle.rejected.verdict.refusal.startswith(
        f"New config failed validation, see {log} for details"
    )
    assert "lb.conf: Line" in log.read_text()


async def test_a_mistake_of_ours_in_a_reload_is_no_success(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await start(GOOD)
    monkeypatch.setattr(rig.runtime.reloader, "load", lambda _: 1 / 0)
    status = await rig.runtime.backend.config_state().apply(confirm=False)
    assert (status["finished"], status["refused"]["why"]) == (True, "internal error, see the log")


def test_a_copy_of_what_was_understood(tmp_path: Path) -> None:
    where = tmp_path / "saved"
    config = config_of(f"global_defs {{\n config_save_dir {where}\n}}\n{GOOD}")
    OutputFiles().on_configured(config)
    (copy,) = where.iterdir()
    assert copy.name.startswith("keepalived.conf.2")
    assert (where.stat().st_mode & 0o777, copy.stat().st_mode & 0o777) == (0o700, 0o600)
    assert config_of(copy.read_text()) == config


def test_the_summary_for_systemd() -> None:
    config = config_of(GOOD + virtual_server("192.0.2.1", "192.0.2.2", address="10.0.0.2"))
    assert RunningConfig(LoadedConfig(config, ())).summary() == "2 virtual servers, 3 real servers"
