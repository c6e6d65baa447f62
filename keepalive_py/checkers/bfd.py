"""BFD_CHECK: a real server is up while a BFD session is up. keepalived.conf(5).

The check is event-driven: the `bfd` package reports each change of the session and its initial state,
which is down.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.operations import Checker
from keepalive_py.config.blocks.check import TIMING, CheckConfig
from keepalive_py.config.schema.declarations import Draft, OnDuplicate, OnMissingValue, keyword
from keepalive_py.config.schema.value_types import Word
from keepalive_py.health.checker_state import CheckBehaviour
from keepalive_py.health.events import AttemptFailed, CheckFailed, CheckPassed, CheckReported
from keepalive_py.health.messages.check_messages import CheckMessages, Line, outcome, server_name
from keepalive_py.health.verdict import Failed, Passed, Reason, Verdict


class BfdMessages(CheckMessages):
    def passed(self, event: CheckPassed) -> Line:
        return f"BFD check of [{event.check.label()}] RS({server_name(event)}) is UP"

    def failed(self, event: CheckFailed) -> Line:
        return f"BFD check of [{event.check.label()}] RS({server_name(event)}) is DOWN"

    def attempt(self, event: AttemptFailed) -> Line:
        return None

    def mail(self, event: CheckReported) -> Line:
        return f"=> BFD CHECK {event.check.label()} {outcome(event, 'succeeded')} on service <="


@dataclass(frozen=True, slots=True, kw_only=True)
class BfdCheck(CheckConfig):
    KIND: ClassVar[str] = "BFD_CHECK"
    SUMMARY: ClassVar[str] = "Follow the state of a BFD session."
    EXAMPLE: ClassVar[str] = "name neighbour"
    GUIDE: ClassVar[str] = "[BFD](bfd.md)"
    NAMES_A_BLOCK: ClassVar[bool] = True  # it depends on a `bfd_instance`, and not only on its own text
    TESTS_UDP: ClassVar[bool] = True  # `config lint` accepts it as the check of a UDP service
    MESSAGES: ClassVar = BfdMessages()
    BEHAVIOUR: ClassVar = CheckBehaviour(event_driven=True)
    # The inherited keywords that this block does not have: it has no runs to time.
    WITHOUT: ClassVar[tuple[str, ...]] = tuple(name for name in TIMING if name != "alpha")

    name: str = keyword(
        "name",
        Word(alone=True),
        on_duplicate=OnDuplicate.REFUSED,
        on_missing=OnMissingValue.ERROR,
        doc="Name of the bfd_instance to follow.",
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["retry"] = 0  # BFD already waits for several lost packets before it reports `down`
        name = draft.values.get("name")
        if name is None:
            return draft.refuse("no-bfd-name", "BFD_CHECK has no name: the check is ignored")
        if name not in draft.context.bfd_instances:  # those that the parser has read so far
            summary = f"bfd_instance `{name}` is not declared before this virtual_server"
            return draft.refuse("unknown-bfd-instance", summary, "the check is ignored", field="name")
        return None

    def identity(self) -> tuple[object, ...]:
        """Return what must stay equal at a reload for the check to keep its state."""
        return (self.KIND, self.name)

    def label(self) -> str:
        return self.name


def bfd_verdict(up: bool, reason: str) -> Verdict:
    """Return the verdict for a session; `reason` describes its last change."""
    return Passed(reason) if up else Failed(Reason.PEER_DOWN, reason)


CHECKER: Final = Checker("BFD_CHECK", BfdCheck, probe=None)
