"""Start notify scripts as the right user, with the same `Launcher` class that starts check scripts.

`scripts` queues the notify scripts, and starts each through `NotifyLauncher.launch`. A `Launcher` creates the
child process, and later calls back with its `Outcome`: an `Exit`, or the error that kept it from running.
`ScriptPolicy` has the configuration's rules for the users and the security of scripts.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import partial

from keepalive_py.checkers.operations import Exit, ProbeFailed
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.scripts import LaunchFailed
from keepalive_py.notify.security import ScriptPolicy, follow_link, vet_unattended
from keepalive_py.probing import Credentials, Engine
from keepalive_py.probing.children import Launcher, Outcome, ScriptHeldUp
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.system import log

NO_TIMEOUT = 10 * 365 * 86400.0  # seconds; notify scripts may run for any time


class ScriptCredentials:
    """The users that scripts run as. Accounts are looked up once per configuration."""

    def __init__(self, policy: ScriptPolicy) -> None:
        self.replace(policy)

    def replace(self, policy: ScriptPolicy) -> None:
        self.policy = policy
        self.known: dict[tuple[str | None, str | None], Credentials | None] = {}

    def refusal_reason(self, script: Script) -> str:
        """Return why the daemon must not start a script again by itself, or ""."""
        decision = vet_unattended(script, self.policy)
        is_allowed = decision.script is not None
        return "" if is_allowed else decision.reason

    def __call__(self, script: Script) -> Credentials | None:
        """Return the credentials for a script. Raises LookupError if the account does not exist."""
        key = (script.user, script.group)
        if key not in self.known:
            account = self.policy.account_of(script)
            if account is None:
                raise LookupError("no user for the script")
            # Without further groups, keepalived makes the primary group the only supplementary one.
            self.known[key] = Credentials(account.uid, account.gid, account.groups or (account.gid,))
        return self.known[key]


class NotifyLauncher:
    """The launcher of notify scripts. It is separate from the engine's, so that checks are counted apart.

    The constructor also changes the engine's launcher: both get `security.follow_link`, so that script
    security applies when the symbolic link of a script gets a new target.
    """

    def __init__(self, engine: Engine, resolve: ScriptCredentials) -> None:
        self.launcher = Launcher(engine.reactor, resolve, engine.launcher.spawners)
        for launcher in (self.launcher, engine.launcher):
            launcher.follow_link = lambda script: follow_link(script, resolve.policy)

    def launch(self, script: Script, ended: Callable[[], None]) -> ScriptRun:
        try:
            return ScriptRun(self.launcher, script, ended)
        except (ProbeFailed, LocalProbeError) as error:
            raise LaunchFailed(str(error)) from None


class ScriptRun:
    """One run of a notify script, which implements `scripts.Running`.

    A script may be a list of commands (`a; b`). They run one after the other, even after a failure, as in a
    shell. Failures are logged, and `failure` is the result of the last command. If the first command cannot
    be launched, the constructor raises ProbeFailed or LocalProbeError.
    """

    def __init__(self, launcher: Launcher, script: Script, ended: Callable[[], None]) -> None:
        self._launcher = launcher
        self._ended = ended
        self._next_commands = list(script.then)
        self._is_killed = False
        self.failure = ""
        self.was_held_up = False  # a stalled disk has kept a command from starting; the queue then retries
        self._start(script)

    @property
    def is_starting(self) -> bool:
        """Whether the process does not exist yet, because the script's file system is slow."""
        return self._child.is_starting

    def _start(self, script: Script) -> None:
        self._child = self._launcher.start(script, NO_TIMEOUT, partial(self._on_exit, script))
        self._child.wait_started()  # so that the next script can follow at once, and in order

    def kill(self, number: signal.Signals) -> None:
        self._is_killed = True
        self._child.kill(number)

    def _on_exit(self, script: Script, outcome: Outcome) -> None:
        """Record how a command has ended, and start the next one. If none is left, call `ended`."""
        if not self._is_killed:
            self.failure = log_failure(script, outcome)
        if isinstance(outcome, ScriptHeldUp):
            self.was_held_up = True
            self._next_commands.clear()
        while self._next_commands and not self._is_killed:
            script = self._next_commands.pop(0)
            try:
                return self._start(script)
            except (ProbeFailed, LocalProbeError) as error:
                self.failure = log_failure(script, error)
        return self._ended()


def log_failure(script: Script, outcome: Outcome) -> str:
    """Log a failure, and return how the script has failed. Return "" for a success."""
    if not isinstance(outcome, Exit):
        how = str(outcome)
    elif outcome.signal is not None:
        how = f"killed by signal {outcome.signal}"
    elif outcome.status:
        how = f"exit status {outcome.status}"
    else:
        return ""
    log.frequent_event(f"Script `{script.link or script.argv[0]}` failed: {how}")
    return how
