"""An ordered list of components, and the parts that every node has. `assembly` has all the others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Final, TypeVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import FINAL_KINDS, Reason
from keepalive_py.control.event_log import EventLog
from keepalive_py.control.http.unix_socket import ControlSocketService
from keepalive_py.daemon.auto_priority import AutoPriority
from keepalive_py.daemon.process_settings import ProcessSettings
from keepalive_py.daemon.reload.config_watch import ConfigWatch
from keepalive_py.daemon.reload.reload_time import ReloadTimeFile
from keepalive_py.daemon.stored_data import StoredData
from keepalive_py.node.component import Node
from keepalive_py.notify.notifier import Notifier
from keepalive_py.probing import Engine
from keepalive_py.problem import Problem, Severity, merged
from keepalive_py.system import log, registry
from keepalive_py.system.conditions import evidence_of
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.vrrp.component import VrrpComponent

if TYPE_CHECKING:
    from keepalive_py.config.pool_change import PoolChange
    from keepalive_py.health.events import Event

__all__ = ["BasicParts", "Components"]

# These kinds of problems bring others with them, such as uplinks that are down, or files that are not saved.
CAUSES: Final = frozenset(
    ("routing_daemon_silent", "disk_stalled", "forwarding_off", "firewall_drops", "address_update_failed")
)

C = TypeVar("C", bound=Component)


class Components:
    """A list of components, whose methods call each component in turn.

    An exception of one component is logged or reported as a problem, and does not affect the others.
    Only `review_reload` lets an exception pass to its caller, and then asks no further component.
    `log.guard` logs and suppresses an exception. `log.attempt` also keeps it as a problem until the same work
    succeeds.
    """

    def __init__(
        self, *components: Component, config: Callable[[], Config] = Config, namespace: str | None = None
    ) -> None:
        """`config` returns the running configuration, whose `expected_problem` lines `problems` applies.
        `namespace` is the network namespace on the daemon's command line."""
        self._config = config
        self._namespace = namespace
        self._components = list(components)
        # The daemon's present problems, by owner. `hold(owner, problems)` replaces those of one owner.
        self._registry = registry.current()

    def add(self, *components: Component) -> None:
        self._components += components

    async def refresh(self) -> None:
        """Get ready for `status` and `problems`."""
        for component in self:
            with log.guard(component.name):
                await component.refresh()

    def __iter__(self) -> Iterator[Component]:
        return iter(self._components)

    def get(self, kind: type[C]) -> C:
        """Return the component of this class. Raises StopIteration."""
        return next(component for component in self if isinstance(component, kind))

    async def review_reload(self, config: Config) -> list[Reason]:
        """Collect the components' reasons against a reload to `config`.

        If a component has a reason that no confirmation can override, return only that component's reasons,
        and ask no further component.
        """
        reasons: list[Reason] = []
        for component in self:
            own_reasons = await component.review_reload(config)
            if any(reason.kind in FINAL_KINDS for reason in own_reasons):
                return list(own_reasons)
            reasons += own_reasons
        return reasons

    def new_substitutions(self, before: Config | None, after: Config | None) -> list[str]:
        """Return a warning for each setting that runs in another way in `after`, and did not in `before`."""
        problems: list[Problem] = []
        idle = [line for each in self if before and after for line in each.idle_changes(before, after)]
        for component in self:
            if after is not None and (found := list(component.substitutions(after))):
                known = set(component.substitutions(before or Config()))
                problems += (problem for problem in found if problem not in known)
        return [*map(str, merged(problems)), *idle]

    async def prepare(self, config: Config) -> None:
        for component in self:
            await self._run_step(component.name, "prepare", component.prepare, config)

    async def configure(self, config: Config) -> None:
        for component in self:
            await self._run_step(component.name, "configure", component.configure, config)

    async def _run_step(
        self, name: str, step: str, apply: Callable[[Config], Awaitable[None]], config: Config
    ) -> None:
        """Run one step of one component. An exception is reported as a problem until the same step succeeds.
        Only a reload repeats the step, because components rely on the order of the steps."""
        try:
            await apply(config)
        except Exception as error:
            self._report_failure(name, step, error)
        else:
            # The step has succeeded, so clear the problem of its earlier failure, if there is one.
            self._registry.hold((name, step), [])

    async def reread_files(self) -> None:
        for component in self:
            with log.attempt(component.name, "reread_files"):
                await component.reread_files()

    async def prepare_pools(self, change: PoolChange) -> None:
        for component in self:
            try:
                await component.prepare_pools(change)
            except Exception as error:
                # The next change of pools does not repair this failure; only a reload does. So the problem is
                # filed under the reload's step, whose success clears it. `follow_pools` does the same.
                self._report_failure(component.name, "prepare", error)

    async def follow_pools(self, change: PoolChange) -> None:
        for component in self:
            try:
                await component.follow_pools(change)
            except Exception as error:
                self._report_failure(component.name, "configure", error)

    def _report_failure(self, name: str, step: str, error: Exception) -> None:
        """Log the exception, and report it as a problem until `_run_step` succeeds with the same step."""
        log.traceback_of(name, error)
        what = "it has not taken the configuration"
        evidence = f"{step}: {evidence_of(error)}"
        remedy = "see the log, and reload"
        problem = Problem("component_failed", what, name, evidence, remedy, Severity.CRITICAL)
        self._registry.hold((name, step), [problem])

    def on_events(self, events: Sequence[Event]) -> None:
        """Pass on the events as one batch, because a component may look at all services in each call.

        An empty batch means that only the table has changed.
        """
        for component in self:
            # Skip the components that do not override the empty default.
            if type(component).on_events is not Component.on_events:
                with log.attempt(component.name, "events"):
                    component.on_events(events)

    def status(self) -> dict[str, Mapping[str, Any]]:
        """Return the status of each component by its name; {} if it failed."""
        status: dict[str, Mapping[str, Any]] = {}
        for component in self:
            status[component.name] = {}
            with log.guard(component.name):
                status[component.name] = component.status()
        return status

    def problems(self) -> list[Problem]:
        """Return all problems: the worst first, and within a severity the causes before their symptoms."""
        problems: list[Problem] = []
        for component in self:
            try:
                problems += list(component.problems())
            except Exception as error:
                log.traceback_of(component.name, error)
                what = "its state is unknown"
                problems.append(Problem("internal_error", what, component.name, remedy="see the log"))
        listed = set(problems)
        # `merged` joins the problems that differ only in location and evidence.
        problems += merged(problem for problem in self._registry.problems() if problem not in listed)
        expected = self._config().global_defs.expected_problems
        problems = [self._in_its_namespace(problem).unless_expected(expected) for problem in problems]
        return sorted(problems, key=lambda problem: (problem.severity.rank, problem.kind not in CAUSES))

    def _in_its_namespace(self, problem: Problem) -> Problem:
        """The commands of remedies concern the namespace of the table, except for the sysctls of VRRP."""
        settings = self._config().global_defs
        is_of_table = problem.kind != "sysctl_not_set" or problem.where.startswith("net.ipv4.vs.")
        if is_of_table and settings.net_namespace_ipvs is not None:
            return problem.in_namespace(settings.net_namespace_ipvs)
        return problem.in_namespace(self._namespace or settings.net_namespace)

    async def release(self, *, keep_table: bool) -> None:
        """Release in reverse order: the control API goes first, so that no request arrives during the
        stop."""
        for component in reversed(self._components):
            with log.guard(component.name):
                await component.release(keep_table=keep_table)

    async def close(self, *, keep_table: bool) -> None:
        """Close in order: notifications and webhooks go last, because the others still cause some."""
        for component in self:
            with log.guard(component.name):
                await component.close(keep_table=keep_table)


@dataclass(frozen=True, slots=True, kw_only=True)
class BasicParts:
    """The parts that every node has, also one that runs only VRRP.

    `started_at` is Unix time, which jumps when the clock is set; `started_monotonic` gives the uptime.
    """

    started_at: float
    started_monotonic: float
    state: StateDirectory
    event_log: EventLog
    engine: Engine
    process_settings: ProcessSettings
    node: Node
    vrrp: VrrpComponent
    reload_time: ReloadTimeFile
    auto_priority: AutoPriority
    notifier: Notifier
    watch: ConfigWatch
    stored_data: StoredData
    control_socket: ControlSocketService

    def components(self) -> Components:
        """Return the parts that are components. Their order is the same as in `assembly`."""
        parts = (getattr(self, field.name) for field in fields(self))
        return Components(*(part for part in parts if isinstance(part, Component)))
