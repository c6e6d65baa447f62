"""Which scripts run, and as which user. The messages are those of keepalived 2.2.7."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.needs import OTHER_USERS

from keepalive_py.config.model import GlobalDefs
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify import security
from keepalive_py.notify.security import ScriptPolicy, ScriptStatus, vet
from keepalive_py.system.accounts import Account, account

ROOT = Account(0, 0)
NOBODY = Account(65534, 65534)
needs_root = pytest.mark.needs(*OTHER_USERS)


def script(path: Path | str, *arguments: str, user: str | None = None) -> Script:
    return Script(argv=(str(path), *arguments), command=" ".join((str(path), *arguments)), user=user)


@pytest.fixture
def directory() -> Iterator[Path]:
    """Not pytest's own: that one nobody else may search. /tmp is sticky and thus tolerated."""
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        yield Path(name)


def made(path: Path, mode: int = 0o755) -> Path:
    path.write_text("#!/bin/sh\nexit 0\n")
    path.chmod(mode)
    return path


def test_a_script_is_run_by_its_real_path(directory: Path) -> None:
    target = made(directory / "real.sh")
    link = directory / "link.sh"
    link.symlink_to(target)
    vetted = vet(script(link, "a b"), ScriptPolicy(NOBODY))
    assert vetted.status is ScriptStatus.RUNS
    assert vetted.script is not None
    assert vetted.script.argv == (str(target), "a b")
    assert vetted.script.command == f"{link} a b"


def test_a_script_is_found_above_the_target_of_a_link(directory: Path) -> None:
    (directory / "checkout/lb1").mkdir(parents=True)
    (directory / "etc").symlink_to("checkout/lb1")
    meant = made(directory / "checkout/check.sh")
    made(directory / "check.sh")

    vetted = vet(script(directory / "etc/../check.sh"), ScriptPolicy(NOBODY))

    assert vetted.script is not None
    assert vetted.script.argv == (str(meant),)


def test_use_symlink_paths_keeps_the_path_as_written(directory: Path) -> None:
    target = made(directory / "real.sh")
    link = directory / "link.sh"
    link.symlink_to(target)
    vetted = vet(script(link), ScriptPolicy(NOBODY, symlink_paths=True))
    assert vetted.script is not None
    assert vetted.script.argv == (str(link),)


def test_a_missing_script_is_disabled(directory: Path) -> None:
    vetted = vet(script(directory / "no.sh"), ScriptPolicy(ROOT))
    assert (vetted.status, vetted.script) == (ScriptStatus.NOT_FOUND, None)
    assert vetted.log_lines == (f"Script {directory}/no.sh cannot be accessed - No such file or directory",)


def test_a_script_that_cannot_be_executed_is_disabled(directory: Path) -> None:
    path = made(directory / "x.sh", 0o644)
    vetted = vet(script(path), ScriptPolicy(ROOT))
    assert vetted.status is ScriptStatus.NOT_EXECUTABLE
    assert vetted.log_lines == (f"WARNING - script '{path}' is not executable for uid:gid 0:0 - disabling.",)


@needs_root
def test_a_directory_that_the_user_may_not_search_disables_the_script(directory: Path) -> None:
    inner = directory / "inner"
    inner.mkdir(0o700)
    path = made(inner / "x.sh")
    assert vet(script(path), ScriptPolicy(NOBODY)).status is ScriptStatus.NOT_EXECUTABLE
    assert vet(script(path), ScriptPolicy(ROOT)).status is ScriptStatus.RUNS


def test_a_directory_is_no_script(directory: Path) -> None:
    vetted = vet(script(directory), ScriptPolicy(ROOT))
    assert vetted.status is ScriptStatus.REFUSED
    assert vetted.log_lines == (f"Wrong file type found in script path '{directory}'.",)


def test_a_bare_name_is_searched_in_path(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = made(directory / "tell-them")
    monkeypatch.setenv("PATH", f"/nonexistent:{directory}")
    vetted = vet(script("tell-them"), ScriptPolicy(NOBODY))
    assert vetted.script is not None
    assert vetted.script.argv == (str(path),)
    assert vetted.log_lines == (
        f"WARNING - script `tell-them` resolved by path search to `{path}`. Please specify full path.",
    )
    assert vet(script("nosuchcmd"), ScriptPolicy(NOBODY)).log_lines == (
        "Cannot find script nosuchcmd in path - disabling",
    )


def world_writable(directory: Path) -> Path:
    return made(directory / "x.sh", 0o777)


def group_writable(directory: Path) -> Path:
    path = made(directory / "x.sh", 0o775)
    os.chown(path, 0, 1)
    return path


def somebody_elses(directory: Path) -> Path:
    path = made(directory / "x.sh")
    os.chown(path, 65534, 65534)
    return path


def in_a_world_writable_directory(directory: Path) -> Path:
    (directory / "d").mkdir()
    (directory / "d").chmod(0o777)
    return made(directory / "d" / "x.sh")


def through_a_link_that_others_may_replace(directory: Path) -> Path:
    made(directory / "real.sh")
    (directory / "d").mkdir()
    (directory / "d").chmod(0o777)
    (directory / "d" / "x.sh").symlink_to(directory / "real.sh")
    return directory / "d" / "x.sh"


def through_a_link_in_the_middle_that_others_may_replace(directory: Path) -> Path:
    """The first link and the file are root's, the link between them is not."""
    made(directory / "real.sh")
    (directory / "d").mkdir()
    (directory / "d").chmod(0o777)
    (directory / "d" / "middle").symlink_to(directory / "real.sh")
    (directory / "x.sh").symlink_to("d/middle")
    return directory / "x.sh"


UNSAFE = [
    through_a_link_in_the_middle_that_others_may_replace,
    world_writable,
    group_writable,
    somebody_elses,
    in_a_world_writable_directory,
    through_a_link_that_others_may_replace,
]


@needs_root
@pytest.mark.parametrize("make", UNSAFE)
def test_scripts_that_others_can_change_do_not_run_as_root(make, directory: Path) -> None:  # type: ignore[no-untyped-def]
    path = make(directory)
    vetted = vet(script(path), ScriptPolicy(ROOT, enforce=True))
    assert (vetted.status, vetted.script) == (ScriptStatus.REFUSED, None)
    assert vetted.log_lines == (f"Unsafe permissions found for script '{path}' - disabling.",)


@needs_root
@pytest.mark.parametrize("make", UNSAFE)
def test_without_script_security_it_is_only_named(make, directory: Path) -> None:  # type: ignore[no-untyped-def]
    path = make(directory)
    vetted = vet(script(path), ScriptPolicy(ROOT))
    assert vetted.status is ScriptStatus.INSECURE
    assert vetted.script is not None
    assert vetted.log_lines == (f"Unsafe permissions found for script '{path}'.",)


@needs_root
@pytest.mark.parametrize("make", UNSAFE)
def test_scripts_of_other_users_need_no_safe_path(make, directory: Path) -> None:  # type: ignore[no-untyped-def]
    assert vet(script(make(directory)), ScriptPolicy(NOBODY, enforce=True)).status is ScriptStatus.RUNS


@needs_root
def test_a_set_user_id_script_of_root_is_evaluated_for_any_user(directory: Path) -> None:
    inner = directory / "d"
    inner.mkdir()
    path = made(inner / "x.sh", 0o4755)
    inner.chmod(0o777)
    assert vet(script(path), ScriptPolicy(NOBODY, enforce=True)).status is ScriptStatus.REFUSED


@needs_root
def test_a_root_owned_symlinked_directory_is_fine(directory: Path) -> None:
    """Such as /bin on a merged-/usr system."""
    (directory / "usr").mkdir()
    made(directory / "usr" / "x.sh")
    (directory / "bin").symlink_to("usr")
    assert (
        vet(script(directory / "bin" / "x.sh"), ScriptPolicy(ROOT, enforce=True)).status is ScriptStatus.RUNS
    )


COMMANDS = [
    ("/bin/sh", "{path}"),
    ("/bin/sh", "-e", "{path}", "argument"),
    ("/bin/sh", "-c", "exec {path} argument"),
    ("/usr/bin/env", "NAME=value", "{path}"),
    ("/usr/bin/timeout", "5", "/bin/sh", "{path}"),
    ("/usr/bin/tail", "--retry", "--pid=1", "--file={path}"),
]


def command(form: tuple[str, ...], path: Path) -> Script:
    first, *arguments = (word.format(path=path) for word in form)
    return script(first, *arguments)


@needs_root
@pytest.mark.parametrize("form", COMMANDS)
@pytest.mark.parametrize("make", UNSAFE)
def test_a_file_among_the_arguments_is_evaluated_like_the_script(  # type: ignore[no-untyped-def]
    make, form: tuple[str, ...], directory: Path
) -> None:
    path = make(directory)
    number = next(index for index, word in enumerate(form) if "{path}" in word)
    unsafe = f"Unsafe permissions found for the file in argument {number} of script '{form[0]}'"
    refused = vet(command(form, path), ScriptPolicy(ROOT, enforce=True))
    assert (refused.status, refused.script, refused.log_lines) == (
        ScriptStatus.REFUSED,
        None,
        (f"{unsafe} - disabling.",),
    )
    named = vet(command(form, path), ScriptPolicy(ROOT))
    assert (named.status, named.log_lines) == (ScriptStatus.INSECURE, (f"{unsafe}.",))
    assert vet(command(form, path), ScriptPolicy(NOBODY, enforce=True)).status is ScriptStatus.RUNS


@needs_root
@pytest.mark.parametrize("form", COMMANDS)
def test_a_safe_file_among_the_arguments_is_accepted(form: tuple[str, ...], directory: Path) -> None:
    path = made(directory / "x.sh", 0o644)
    assert vet(command(form, path), ScriptPolicy(ROOT, enforce=True)).status is ScriptStatus.RUNS


@needs_root
def test_a_relative_argument_is_resolved(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = world_writable(directory)
    monkeypatch.chdir(directory)
    assert vet(script("/bin/sh", path.name), ScriptPolicy(ROOT, enforce=True)).status is ScriptStatus.REFUSED
    monkeypatch.chdir("/usr")  # a daemon in the background runs it from `/`
    relative = str(path.relative_to("/"))
    assert vet(script("/bin/sh", relative), ScriptPolicy(ROOT, enforce=True)).status is ScriptStatus.REFUSED


@needs_root
def test_two_dots_after_a_link_lead_where_the_kernel_goes(directory: Path) -> None:
    (directory / "d" / "inner").mkdir(parents=True)
    (directory / "link").symlink_to("d/inner")
    made(directory / "d" / "x.sh", 0o777)
    made(directory / "x.sh")
    argument = f"{directory}/link/../x.sh"
    assert vet(script("/bin/sh", argument), ScriptPolicy(ROOT, enforce=True)).status is ScriptStatus.REFUSED


def test_a_redirection_is_for_a_shell() -> None:
    vetted = vet(script("</run/flag"), ScriptPolicy(NOBODY))
    assert vetted.script is not None
    assert vetted.script.argv == ("/bin/sh", "-c", "</run/flag")


def test_a_user_that_does_not_exist() -> None:
    vetted = vet(script("/bin/sh", user="nosuch"), ScriptPolicy(ROOT))
    assert (vetted.status, vetted.script) == (ScriptStatus.NO_USER, None)


def no_such_user(name: str, group: str | None = None, *, supplementary: bool = False) -> Account:
    raise KeyError(name)


def test_the_daemon_s_own_user_is_the_last_resort(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(security, "account", no_such_user)
    policy = ScriptPolicy.of(GlobalDefs())
    assert policy.default == security.daemon_account()
    assert policy.log_lines == ("Script user 'keepalived_script' does not exist",)


@pytest.mark.parametrize(
    "settings", [GlobalDefs(enable_script_security=True), GlobalDefs(script_user="nosuch")]
)
def test_with_script_security_or_a_wrong_script_user_there_is_no_last_resort(
    settings: GlobalDefs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(security, "account", no_such_user)
    policy = ScriptPolicy.of(settings)
    assert policy.default is None
    assert vet(script("/bin/sh"), policy).status is ScriptStatus.NO_USER


def test_accounts_by_name_and_number() -> None:
    assert account("root") == ROOT
    assert account("0", "0") == ROOT
    assert account("nobody", "root").gid == 0
    assert 0 in account("root", ":root").groups
    with pytest.raises(LookupError):
        account("nobody", "nosuchgroup")
