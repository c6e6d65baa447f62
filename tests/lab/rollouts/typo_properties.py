"""Apply each typo twice: by a plain reload, where real clients say whether it harms them, and on trial."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Collection, Iterable

from lab.neighbour import require_unrest
from lab.rollouts.crowded_node import FILE, Application, CrowdedNode
from lab.rollouts.properties import HARM_TIME
from lab.rollouts.typos import Typo

TRIAL_TIME = 3  # s
RECOVERY_TIME = 1.2  # s in which each health check runs


def play_typos(node: CrowdedNode, typos: Iterable[tuple[int, Typo]]) -> int:
    outcomes = Counter[str]()
    node.start(FILE)
    for number, typo in typos:
        outcome, details = _play(node, typo)
        outcomes[outcome] += 1
        print(f"{number:3} {outcome}: {typo.description}", *details, sep="\n      ", flush=True)
    require_unrest(node.daemons[1].log.read_text())
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:3} of {outcomes.total()} {outcome}")
    return int(any("WRONG" in outcome for outcome in outcomes))


def _play(node: CrowdedNode, typo: Typo) -> tuple[str, list[str]]:
    with node.visited(min_per_tick=1) as harmed:
        is_accepted = node.reload(f"# without a trial\n{typo.text}")
        time.sleep(HARM_TIME if is_accepted else 0)
    _restore(node, was_harmed=bool(harmed))
    if not is_accepted:
        return "refused without a trial", []
    node.fill()
    with node.visited():
        result = node.try_file(typo.text, TRIAL_TIME)
    _restore(node, was_harmed=bool(harmed))
    notes = [line for line in result.stdout.splitlines() if line.startswith("not verified")]
    details = [f"{count} clients of {application.name} fail" for application, count in harmed.items()]
    details += [" ".join(result.stderr.split())] if result.returncode else notes
    return outcome_of(harmed, notes, has_passed=result.returncode == 0), details


def outcome_of(harmed: Collection[Application], notes: list[str], *, has_passed: bool) -> str:
    if not harmed:
        if not has_passed:
            return "WRONG, harmless and stopped"
        return "harmless, passed with a note" if notes else "harmless, passed"
    if not has_passed:
        return "harmful, stopped"
    own_notes = [" ".join(line for line in notes if _names(line, application)) for application in harmed]
    if not all(own_notes):
        return "WRONG, harmful and not named"
    if all("is removed" in text for text in own_notes):
        return "harmful, named as a removal"
    return "harmful, named as not verified"


def _names(line: str, application: Application) -> bool:
    places = (
        f"{application.protocol} {application.address}:{application.port}",
        f"VIP {application.address}",
    )
    return any(re.search(rf"{re.escape(place)}\b", line) for place in places)


def _restore(node: CrowdedNode, *, was_harmed: bool) -> None:
    assert node.reload(FILE), "the node refuses its first file"
    time.sleep(RECOVERY_TIME if was_harmed else 0)
    node.wait_served(FILE)
