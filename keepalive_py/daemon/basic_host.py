"""The access to the operating system that every node needs, also one that runs only VRRP.

The daemon's parts call these methods instead of the system, so that the test kit can replace them. `host`
adds the methods of a load balancer, and explains the rule.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config, Mail
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.notify.fifo import Fifo
from keepalive_py.notify.launcher import NotifyLauncher, ScriptCredentials
from keepalive_py.notify.mail import MailMessage, SmtpFailed, send_mail
from keepalive_py.notify.script_needs import unmet_needs
from keepalive_py.notify.scripts import Launch
from keepalive_py.probing import Engine
from keepalive_py.probing.ring import open_ring
from keepalive_py.problem import Problem
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import log
from keepalive_py.system.accounts import Account, account
from keepalive_py.system.process import go_realtime
from keepalive_py.vrrp.host import VrrpHost

if TYPE_CHECKING:
    from keepalive_py.daemon.reload.candidate import Candidate, CandidateVersion

__all__ = ["BasicHost"]


class BasicHost(VrrpHost):
    def load_config(
        self,
        options: Options,
        capture: ConfigSnapshot | None = None,
        known: KnownBlocks | None = None,
        candidate: Candidate | CandidateVersion | None = None,
    ) -> LoadedConfig:
        """Load the configuration. It has the paths and listening addresses that the components use."""
        return load(options, capture, known, candidate)

    def create_engine(self, options: Options, credentials: ScriptCredentials) -> Engine:
        """Create the engine that runs the checks, and all scripts but those of `create_launcher`."""
        ring = open_ring(options.probe_engine, log.event)
        return Engine(registry=REGISTRY, on_error=log.checker_error, resolve=credentials, ring=ring)

    def create_launcher(self, engine: Engine, credentials: ScriptCredentials) -> Launch:
        return NotifyLauncher(engine, credentials).launch

    def examine_scripts(self, config: Config) -> list[Problem]:
        return list(unmet_needs(config))

    def find_account(self, user: str, group: str | None) -> Account:
        return account(user, group)

    def open_fifo(self, path: str, owner: Account | None) -> Fifo:
        return Fifo(path, owner)

    async def send_mail(
        self, settings: Mail, message: MailMessage, recipients: Sequence[str] | None
    ) -> dict[str, SmtpFailed]:
        return await send_mail(settings, message, recipients)

    def set_priority(self, priority: int) -> None:
        go_realtime(priority)
