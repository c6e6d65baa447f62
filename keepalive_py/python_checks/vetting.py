"""Validate the Python checks of a configuration against this host: accounts, files, libraries, security.

A Python check (`CalledCheck`) calls a `Function` in a worker process. That function is the user's, or a
client for some protocol that comes with this package (`is_ours`). `RunsAs` is the account of the worker. With
`RunsAs.is_strict`, the worker imports only files that root alone can change.

The daemon calls `vet` when it loads a configuration. No code of a check runs here. A check that cannot run
gets an error, which refuses a reload. At a start the check stays, and its result is unknown.
"""

from __future__ import annotations

import os
import stat
from dataclasses import replace
from functools import cache
from typing import Final, TypeVar

from keepalive_py.checkers.called.common import CalledCheck, Function, Option, RunsAs
from keepalive_py.config.blocks.check import CheckConfig
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.language.source import MAX_FILE_BYTES
from keepalive_py.config.model import Config, RealServer
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.script_check import map_values, replace_fields
from keepalive_py.notify.security import ScriptPolicy, daemon_account, is_safe, missing_account
from keepalive_py.python_checks.libraries import find_missing
from keepalive_py.sources.secret_files import SecretFile, read_secret
from keepalive_py.system import disk
from keepalive_py.system.accounts import account

__all__ = ["read_option", "unattended", "vet"]

MAX_OPTION_BYTES: Final = 65536
UNPRIVILEGED_USER: Final = "nobody"

Checked = TypeVar("Checked", RealServer, TrackScript)


class CannotRun(Exception):
    """The text says why, and what helps."""


class CannotRunAnywhere(CannotRun):
    """The cause is in the configuration or in the code, and not on this host."""


def vet(loaded: Loaded, running: Config | None = None) -> Loaded:
    """Return the configuration with `runs_as` and `from_files` set in each Python check, or else `obstacle`.

    `obstacle` says why the check cannot run. For a retry without a reload, pass the `running` configuration:
    script security is then enforced for each check that is not running yet.
    """
    config = loaded.config
    assert config is not None
    vetting = _Vetting(config, running)
    # `replace_fields` and `map_values` are like `replace` and `map`, but keep an object that does not change.
    services = tuple(
        replace_fields(vs, real_servers=map_values(vs.real_servers, vetting.vet_checks_of))
        for vs in config.virtual_servers
    )
    scripts = {name: vetting.vet_checks_of(script) for name, script in config.vrrp_scripts.items()}
    return replace(
        loaded,
        config=replace(config, virtual_servers=services, vrrp_scripts=scripts),
        diagnostics=(*loaded.diagnostics, *vetting.diagnostics.values()),
        # Glob patterns of all files on which the configuration depends.
        watched=(*loaded.watched, *sorted(map(escaped, vetting.files_to_watch))),
    )


def unattended(runs_as: RunsAs) -> RunsAs:
    """Return the account for a worker that starts without a reload: as root, it enforces script security.

    No operator has asked for that start, so nothing may run as root that another user could have put there.
    """
    return replace(runs_as, is_strict=_has_root_user_or_group(runs_as))


def _has_root_user_or_group(runs_as: RunsAs) -> bool:
    return 0 in (runs_as.uid, runs_as.gid)


def _running_functions(config: Config) -> set[tuple[RunsAs | None, Function]]:
    checks = config.all_checks()
    return {(check.runs_as, check.function()) for check in checks if isinstance(check, CalledCheck)}


def _read_file(path: str) -> SecretFile:
    """Raises CannotRun."""
    try:
        with disk.using(path):  # if the file system hangs, the problem names this file
            file = read_secret(path, MAX_OPTION_BYTES)
    except OSError as error:
        raise CannotRun(f"{path}: {error.strerror}") from None
    if not file.secret.text.strip():
        raise CannotRun(f"{path} must have 1 to {MAX_OPTION_BYTES} bytes")
    return file


def read_option(option: Option) -> Option:
    """Return the option with its value, a path, replaced by the secret in that file. Raises CannotRun."""
    return Option(option.name, _read_file(str(option.value)).secret)


class _Vetting:
    """The validation of one configuration. What a thousand servers share is examined and reported once."""

    def __init__(self, config: Config, running: Config | None) -> None:
        self._running = None if running is None else _running_functions(running)
        self.diagnostics: dict[str, Diagnostic] = {}  # by summary
        self.files_to_watch: set[str] = set()
        self._policy = ScriptPolicy.of(config.global_defs)
        self._find_missing = cache(find_missing)
        self._find_source_error = cache(_find_source_error)
        self._is_safe = cache(is_safe)
        self._read_file = cache(_read_file)
        self._find_account = cache(self._look_up_account)

    def vet_checks_of(self, block: Checked) -> Checked:
        checks: tuple[CheckConfig, ...] = block.checks
        return replace_fields(block, checks=map_values(checks, self._vet_check))

    def _vet_check(self, check: CheckConfig) -> CheckConfig:
        if not isinstance(check, CalledCheck):
            return check
        function = check.function()
        if function.file:
            self.files_to_watch.add(function.file)
        self.files_to_watch.update(filter(None, (str(option.value) for option in check.option_files())))
        try:
            runs_as = self._require_runnable(check, function)
            from_files = tuple(self._read_option(check, option) for option in check.option_files())
        except CannotRun as error:
            summary = f"{check.KIND} cannot run: {error}"
            depends_on_host = not isinstance(error, CannotRunAnywhere)
            self._report(check, Severity.ERROR, "check-cannot-run", summary, depends_on_host)
            return replace(check, obstacle=str(error))
        return replace(check, runs_as=runs_as, from_files=from_files)

    def _require_runnable(self, check: CalledCheck, function: Function) -> RunsAs:
        """Return the account with which the function can run. Raises CannotRun."""
        runs_as = self._find_account(check.user, function.is_ours)
        if check.fwmark and runs_as.uid != 0:
            raise CannotRunAnywhere("only root may set fwmark: add `user root`")
        if function.is_ours:  # its code is trusted, but its library is an optional extra of the package
            if command := self._find_missing(check.EXTRA):
                raise CannotRun(f"the extra `{check.EXTRA}` is missing; install it with: {command}")
            return runs_as
        # `_running` is None at a start or reload. At a retry, it has the functions that run already.
        starts_without_reload = self._running is not None and (runs_as, function) not in self._running
        if starts_without_reload:
            runs_as = unattended(runs_as)
        self._require_valid_and_safe_code(check, function.file, runs_as)
        return runs_as

    def _read_option(self, check: CalledCheck, option: Option) -> Option:
        file = self._read_file(str(option.value))
        for warning in file.warnings(check.where):
            self.diagnostics.setdefault(warning.summary, warning)
        return Option(option.name, file.secret)

    def _look_up_account(self, user_and_group: tuple[str, str | None] | None, is_ours: bool) -> RunsAs:
        """Return the account of a check. Raises CannotRun.

        Our own clients parse what servers send, so they run as root only if the check explicitly says so.
        Where the default account would be root, they run as UNPRIVILEGED_USER.
        """
        user, group = user_and_group or (None, None)
        try:
            # A check gets the account that a script with this user and group would get.
            runs_as = self._policy.account_of(Script(argv=(), command="", user=user, group=group))
            if is_ours and user is None and (runs_as is None or runs_as.is_root):
                user = UNPRIVILEGED_USER
                runs_as = account(user) if os.geteuid() == 0 else daemon_account()
        except (LookupError, ValueError, OverflowError):
            raise CannotRun(missing_account(user or "", group)) from None
        if runs_as is None:
            raise CannotRun("there is no user to run it as: set `user`, or script_user in global_defs")
        return RunsAs(
            runs_as.uid, runs_as.gid, runs_as.groups, is_strict=self._policy.enforce and runs_as.is_root
        )

    def _require_valid_and_safe_code(self, check: CalledCheck, file: str | None, runs_as: RunsAs) -> None:
        if not self._policy.enforce:
            summary = "Python checks are executed but enable_script_security is not set"
            self._report(check, Severity.WARNING, "python-security", summary)
        if file is None:  # the function is given as MODULE:FUNCTION
            return
        if source_error := self._find_source_error(file):
            # A readable file with an error is broken on every host; an unreadable one only on this host.
            raise CannotRunAnywhere(source_error) if os.access(file, os.R_OK) else CannotRun(source_error)
        if _has_root_user_or_group(runs_as) and not self._is_safe(file):
            summary = f"{file} would run as root, and another user can change it"
            if runs_as.is_strict:
                raise CannotRun(f"{summary}: correct the permissions of its path, or set `user`")
            self._report(check, Severity.WARNING, "python-security", summary, depends_on_host=True)

    def _report(
        self, check: CalledCheck, severity: Severity, code: str, summary: str, depends_on_host: bool = False
    ) -> None:
        exit_class = ExitClass.GENERAL if severity is Severity.ERROR else ExitClass.SECURITY
        diagnostic = Diagnostic(
            severity,
            code,
            summary,
            subject=check.where,
            exit_class=exit_class,
            loses=severity is Severity.ERROR,  # a warning is only about the security of the code
            depends_on_host=depends_on_host,
        )
        self.diagnostics.setdefault(summary, diagnostic)


def _find_source_error(file: str) -> str:
    """Return why a file is no Python program, or ""."""
    disk.touch(file)  # reads a byte, so that a hanging file system is reported with this file's name
    try:
        status = os.stat(file)
        if not stat.S_ISREG(status.st_mode) or status.st_size > MAX_FILE_BYTES:
            return f"{file} is not a regular file, or too large"
        with open(file, "rb") as stream:
            compile(stream.read(), file, "exec", dont_inherit=True)
    except OSError as error:
        return f"{file}: {error.strerror}"
    except SyntaxError as error:
        return f"{file}:{error.lineno or 1}: {type(error).__name__}: {error.msg}"
    except (ValueError, RecursionError, MemoryError) as error:
        return f"{file}: {type(error).__name__}: {error}"
    return ""
