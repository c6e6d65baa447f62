"""Starts notify scripts with the launcher of the probing engine, the only one of the daemon."""

from __future__ import annotations

from collections.abc import Callable

from keepalive_py.checkers.operations import ProbeFailed
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.scripts import LaunchFailed
from keepalive_py.notify.security import ScriptPolicy, follow_link
from keepalive_py.probing import Credentials, Engine
from keepalive_py.probing.children import Child, Launcher, Outcome
from keepalive_py.probing.errno_map import LocalProbeError

NO_TIMEOUT = 10 * 365 * 86400.0  # seconds; notify scripts may run for any time


class ScriptCredentials:
    """The users that scripts run as. Accounts are looked up once per configuration."""

    def __init__(self, policy: ScriptPolicy) -> None:
        self.replace(policy)

    def replace(self, policy: ScriptPolicy) -> None:
        self.policy = policy
        self.known: dict[tuple[str | None, str | None], Credentials | None] = {}

    def __call__(self, script: Script) -> Credentials | None:
        """Return the credentials for a script. Raises LookupError if the account does not exist."""
        key = (script.user, script.group)
        if key not in self.known:
            account = self.policy.account_of(script)
            if account is None:
                raise LookupError("no user for the script")
            self.known[key] = Credentials(account.uid, account.gid, account.groups)
        return self.known[key]


class NotifyLauncher:
    """A launcher of its own on the engine, so that notify scripts and checks are counted separately."""

    def __init__(self, engine: Engine, resolve: ScriptCredentials) -> None:
        self.launcher = Launcher(engine.reactor, resolve)
        for launcher in (self.launcher, engine.launcher):
            launcher.follow_link = lambda script: follow_link(script, resolve.policy)

    def launch(self, script: Script, ended: Callable[[], None]) -> Child:
        def done(_outcome: Outcome) -> None:
            ended()

        try:
            return self.launcher.launch(script, NO_TIMEOUT, done)
        except (ProbeFailed, LocalProbeError) as error:
            raise LaunchFailed(str(error)) from None
