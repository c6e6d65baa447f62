"""The component that turns events into FIFO lines, notify scripts and mails."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from keepalive_py.component import Component
from keepalive_py.config.build import scripts_of
from keepalive_py.config.model import Config, GlobalDefs, NotifyFifo
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.schema.value_types import Script
from keepalive_py.health.messages import event_messages
from keepalive_py.notify.fifo import Fifo, FifoError
from keepalive_py.notify.kept_fifo import KeptFifo
from keepalive_py.notify.mail import Mailer, MailMessage, SendMail, send_mail
from keepalive_py.notify.scripts import Launch, NotifyScripts
from keepalive_py.problem import Problem
from keepalive_py.system import disk, identity, log
from keepalive_py.system.accounts import Account
from keepalive_py.system.conditions import Condition

if TYPE_CHECKING:
    from keepalive_py.health.events import Event

STOP_TIMEOUT: Final = 1.0  # s for scripts and mails, as in keepalived


def _script_account(defs: GlobalDefs) -> object:
    return defs.script_user, defs.script_group


class Notifier(Component):
    """The component that owns the notify scripts, FIFOs and mails.

    Its dependencies are passed in as functions:

    - `launch` starts a process.
    - `account` looks up the owner of a FIFO, or raises LookupError.
    - `wall_time` returns the time for the header of a mail.
    - `refusal_reason` returns why a script may no longer run, or "".
    - `unmet_needs` returns the problems of scripts that cannot work under this daemon; see `script_needs`.
    - `is_reload` tells whether a reload is under way. The daemon also changes its configuration on its own.
    """

    name = "notifications"

    def __init__(
        self,
        launch: Launch,
        account: Callable[[str, str | None], Account],
        wall_time: Callable[[], float],
        open_fifo: Callable[[str, Account | None], Fifo] = Fifo,
        transmit: SendMail = send_mail,
        refusal_reason: Callable[[Script], str] = lambda script: "",
        unmet_needs: Callable[[Config], list[Problem]] = lambda config: [],
        is_reload: Callable[[], bool] = lambda: True,
    ) -> None:
        self.launch = launch
        self.account = account
        self.open_fifo = open_fifo
        self.refusal_reason = refusal_reason
        self._unmet_needs = unmet_needs
        self._is_reload = is_reload
        self._needs = Condition()  # shows the problems of `unmet_needs` in the status
        self.wall_time = wall_time
        self.settings = GlobalDefs()
        self.scripts = NotifyScripts(launch)
        # The scripts of virtual servers have a queue of their own. Scripts such as quorum_down often move an
        # address, so they must not wait behind those of many real servers.
        self.service_scripts = NotifyScripts(launch, self.scripts.failures)
        self.mailer = Mailer(self.settings.mail, transmit=transmit)
        self.fifos: dict[NotifyFifo, KeptFifo] = {}
        # Which of them get the events of the load balancer, and which those of VRRP.
        self._lvs_fifos: list[NotifyFifo] = []
        self._vrrp_fifos: list[NotifyFifo] = []
        self.on_vrrp_reader_replaced: Callable[[], None] = lambda: None

    async def prepare(self, config: Config) -> None:
        """Use the settings of `config`. This comes early, so that they apply to the events of the reload too.

        A FIFO with the same settings stays open and keeps its reader, unless it was removed or replaced:
        then no new reader could open it. Under the name keepalived, a reload starts its script anew."""
        script_user_changed = _script_account(self.settings) != _script_account(config.global_defs)
        self.settings = config.global_defs
        self.mailer.configure(self.settings.mail)
        self._lvs_fifos, self._vrrp_fifos = self._configured_fifos()
        configured = dict.fromkeys(self._lvs_fifos + self._vrrp_fifos)
        for settings in list(self.fifos):
            if settings not in configured or (script_user_changed and settings.script):
                self.fifos.pop(settings).close()
        for settings in configured:
            if settings in self.fifos and settings.script and identity.command_line() and self._is_reload():
                self.fifos[settings].restart_script()
            elif settings in self.fifos:
                # The reload has just checked the security of the FIFO's script, so `repair` need not.
                self.fifos[settings].repair(is_vetted=True)
            else:
                open_fifo = partial(self._open_fifo, settings)
                on_replaced = partial(self._on_reader_replaced, settings)
                self.fifos[settings] = KeptFifo(
                    settings, open_fifo, self.launch, self.refusal_reason, on_replaced
                )
        await self._review_scripts(config)

    def _on_reader_replaced(self, settings: NotifyFifo) -> None:
        if settings in self._vrrp_fifos:
            self.on_vrrp_reader_replaced()

    async def follow_pools(self, change: PoolChange) -> None:
        """Review the scripts again if real servers that have joined or left change the set of scripts."""
        if change.alters(lambda config: set(scripts_of(config))):
            await self._review_scripts(change.config)

    async def _review_scripts(self, config: Config) -> None:
        """Forget the failures of scripts that are no longer configured, and look for unmet needs again."""
        self.scripts.failures.retain(scripts_of(config, known=None))
        with contextlib.suppress(disk.DiskStalled):  # the earlier findings stay
            self._needs.set(await disk.run_reader(lambda: list(self._unmet_needs(config))))

    def on_events(self, events: Sequence[Event]) -> None:
        for event in events:
            with log.guard(self.name):  # an exception must not lose the notifications for the others
                self._write_to_fifos(event)
                script = event_messages.script(event)
                if script is not None and event_messages.is_about_service(event):
                    self.service_scripts.run(script)
                elif script is not None:
                    self.scripts.run(script)
                if self.mailer.configured:
                    self._send_mail(event)

    def status(self) -> Mapping[str, Any]:
        return {
            "notify_scripts": self.scripts.started + self.service_scripts.started,
            "fifo_lines_lost": sum(fifo.lost for fifo in self.fifos.values()),
            "mails_waiting": len(self.mailer.waiting),
        }

    async def close(self, *, keep_table: bool) -> None:
        """Wait STOP_TIMEOUT for scripts and mails, then end those that remain."""
        await asyncio.gather(
            self.scripts.finish(STOP_TIMEOUT),
            self.service_scripts.finish(STOP_TIMEOUT),
            self.mailer.close(STOP_TIMEOUT),
            *(fifo.wait_for_reader(STOP_TIMEOUT) for fifo in self.fifos.values()),
        )
        await asyncio.gather(*(self.fifos.pop(settings).end() for settings in list(self.fifos)))

    def _write_to_fifos(self, event: Event) -> None:
        if not self.fifos:
            return
        line = event_messages.fifo_line(event)
        if line is not None:
            for settings, fifo in self.fifos.items():
                if settings in self._lvs_fifos:
                    fifo.write(f"{line}\n")

    def write_vrrp_line(self, line: str) -> None:
        """Write an event of VRRP to every FIFO except the one that is only for the load balancer."""
        for settings, fifo in self.fifos.items():
            if settings in self._vrrp_fifos:
                fifo.write(f"{line}\n")

    def send_mail(self, subject: str, body: str) -> None:
        if self.mailer.configured:
            self.mailer.send(MailMessage(subject, body, self.wall_time()))

    def _send_mail(self, event: Event) -> None:
        text = event_messages.mail(event, self.settings, self.settings.router_id or os.uname().nodename)
        if text is not None:
            self.mailer.send(MailMessage(text.subject, text.body, self.wall_time()))

    def _configured_fifos(self) -> tuple[list[NotifyFifo], list[NotifyFifo]]:
        """Return the FIFOs for the events of the load balancer, and those for the events of VRRP.

        A FIFO is in both lists if it is the common one, or if the two other keywords both name it.
        """
        common = self.settings.notify_fifo
        lvs = self.settings.lvs_notify_fifo
        vrrp = self.settings.vrrp_notify_fifo
        if common is not None and lvs is not None and common.path == lvs.path:
            log.event(
                f"notify FIFO {lvs.path} has been specified for global and LVS FIFO - ignoring LVS FIFO"
            )
            lvs = None
        return [fifo for fifo in (common, lvs) if fifo], [fifo for fifo in (common, vrrp) if fifo]

    def _open_fifo(self, settings: NotifyFifo) -> Fifo:
        """Raises FifoError."""
        try:
            owner = None if settings.user is None else self.account(settings.user, settings.group)
        except LookupError:
            raise FifoError(f"Invalid user/group for fifo {settings.path} - ignoring") from None
        return self.open_fifo(settings.path, owner)
