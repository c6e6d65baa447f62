"""Update BFD_CHECKs from the state of BFD sessions.

The BFD process runs one session for each `bfd_instance` that a check or VRRP uses. Its `Supervisor` reports
each state as a `Verdict`, which is `Unknown` if the session cannot run. A session has a *conflict*, and is
not started, if its socket would take the BFD packets of the routing daemon.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from keepalive_py.bfd.conflicts import conflicts
from keepalive_py.bfd.speaker import Report
from keepalive_py.bfd.supervisor import INTERRUPTED, Supervisor
from keepalive_py.checkers.bfd import BfdCheck
from keepalive_py.component import Component
from keepalive_py.config import reasons
from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.config.model import Config
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.problem import Problem
from keepalive_py.system import late_imports, succession
from keepalive_py.system.conditions import Condition

OnVerdict = Callable[[CheckerState, Verdict], None]
OpenSpeaker = Callable[[Report], Supervisor]


class BfdChecks(Component):
    """The daemon's component that runs the BFD sessions, and passes their states to the BFD_CHECKs and VRRP.

    `checkers` returns the current checks that are driven by events, and `on_verdict` takes their results.
    """

    name = "bfd"

    def __init__(
        self,
        checkers: Callable[[], Iterable[CheckerState]],
        on_verdict: OnVerdict,
        open_speaker: OpenSpeaker = Supervisor,
    ) -> None:
        self.speaker = open_speaker(self._on_session_change)
        self._checkers = checkers
        self._on_verdict = on_verdict
        self._checks: dict[str, list[CheckerState]] = {}
        self.on_session: Callable[[str, Verdict], None] = lambda name, verdict: None  # for VRRP
        self._has_sessions = False
        self._conflicts: dict[str, str] = {}  # the reason, by session
        self._instances: Mapping[str, BfdInstance] = {}
        self._condition = Condition()  # holds a problem for each session that cannot run
        self._is_upgrading = False

    async def configure(self, config: Config) -> None:
        """Run the sessions that checks and VRRP depend on.

        The known states are reported at once, because a new check would otherwise wait for the next change.
        """
        checks: dict[str, list[CheckerState]] = defaultdict(list)
        for checker in self._checkers():
            if isinstance(checker.config, BfdCheck):
                checks[checker.config.name].append(checker)
        self._checks = dict(checks)
        instances = config.bfd_instances
        self._instances = instances
        used = checks.keys() | tracked_sessions(config)
        self._update_conflicts(config, used)
        used -= self._conflicts.keys()
        self._has_sessions = any(name in instances for name in used)
        await self.speaker.apply({name: instances[name] for name in used if name in instances})
        for name, why in self._conflicts.items():
            self._on_session_change(name, Unknown(Reason.LOCAL_ADDRESS, f"not started: {why}"))
        for name in checks:
            verdict = self.speaker.verdict(name)
            if verdict is not None:
                self._on_session_change(name, verdict)

    def _update_conflicts(self, config: Config, used: set[str]) -> None:
        """Find the conflicts of the `used` sessions, and drop the problems that no longer apply."""
        before = self._conflicts
        self._conflicts = conflicts(config, used)
        conflict_began_or_ended = before.keys() ^ self._conflicts.keys()
        still_used = used & config.bfd_instances.keys()
        self._condition.retain(f"bfd_instance {name}" for name in still_used - conflict_began_or_ended)

    def _on_session_change(self, name: str, verdict: Verdict) -> None:
        if not isinstance(verdict, Unknown):
            self._condition.clear(f"bfd_instance {name}")
        elif name in self._instances:
            text = f"bfd_instance {name}: {verdict.detail}; servers unchanged, retrying"
            self._condition.report(self._problem_of(name, verdict), text, instance=name)
        for checker in self._checks.get(name, ()):
            self._on_verdict(checker, verdict)
        self.on_session(name, verdict)

    def status(self) -> dict[str, Any]:
        return {"dropped_packets": dict(self.speaker.dropped_packets)}

    def _problem_of(self, name: str, verdict: Unknown) -> Problem:
        what = "the session does not run"
        where = f"bfd_instance {name}"
        if name in self._conflicts:
            remedy = "give it a source_ip that BGP does not use, or set `bfd off` for the peer"
            return Problem("bfd_conflict", what, where, self._conflicts[name], remedy)
        if verdict == INTERRUPTED:
            return Problem("bfd_off", what, where, verdict.detail, "none; the daemon has started another")
        evidence = f"from {self._instances[name].source or 'any address'}: {verdict.detail}"
        return Problem("bfd_off", what, where, evidence, "give this node the address, and free the port")

    async def review_reload(self, config: Config) -> list[reasons.Reason]:
        """Refuse a reload that would start the process after another version of the program was installed."""
        if self._has_sessions or not _uses_sessions(config):
            return []
        return reasons.reasons_of(reasons.ReasonKind.NEEDS_RESTART, late_imports.find_blocker())

    async def prepare_upgrade(self) -> str:
        """Return why the next program could not continue the sessions, or ""."""
        self._is_upgrading = True
        return succession.find_blocker() if self._has_sessions else ""

    async def release(self, *, keep_table: bool) -> None:
        """Stop updating the checks, because the daemon is stopping. The sessions run until `close`."""
        self._checks = {}

    async def close(self, *, keep_table: bool) -> None:
        self._checks = {}
        if self._is_upgrading and keep_table:
            await self.speaker.leave_running()
        else:
            await self.speaker.stop()


def _uses_sessions(config: Config) -> bool:
    if not config.bfd_instances:
        return False
    servers = (rs for vs in config.virtual_servers for rs in vs.real_servers)
    has_check = any(isinstance(check, BfdCheck) for rs in servers for check in rs.checks)
    return has_check or bool(tracked_sessions(config))


def tracked_sessions(config: Config) -> set[str]:
    """Return the sessions that VRRP instances and groups depend on."""
    blocks = (*config.vrrp_instances.values(), *config.vrrp_groups.values())
    return {tracked.name for block in blocks for tracked in block.track_bfd}
