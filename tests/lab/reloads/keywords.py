"""The trials of single keywords: each is added, changed, changed back and removed."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

from lab.reloads.cases import AT_STOP, BASE, CASES, FIXED, service
from lab.reloads.configurations import Case, Configuration, compose, numbered
from lab.reloads.host_state import Facts
from lab.reloads.properties import Trial, different

FIRST_NUMBER = 100  # so that all have three digits


class KeywordTrial(Trial):
    def __init__(self, name: str, cases: list[Case], way: str) -> None:
        self.cases = list(zip(cases, range(FIRST_NUMBER, 249), strict=False))
        assert len(self.cases) == len(cases), f"{name} has too many cases"
        stops = [(0,), (2,)] if any(case.shows.startswith(AT_STOP) for case in cases) else []
        super().__init__(
            name,
            [
                compose(((*each, level) for each in self.cases), traffic=not name.startswith("checks"))
                for level in range(3)
            ],
            [(0, 1, 2), (2, 1, 0), (1,), *stops],
            way,
            "|".join(numbered(case.stays, number) for case, number in self.cases if case.stays),
            "|".join(numbered(case.moves, number) for case, number in self.cases if case.moves),
        )

    def violations(self) -> Iterator[str]:
        for text in super().violations():
            owners = [
                case.keyword for case, number in self.cases if re.search(rf"[.N :]{number}(?!\d)", text[:120])
            ]
            yield f"{owners[0]}: {text}" if owners else text
        if len(fresh := self.fresh()) == 3:
            yield from self._without_effect(
                [{**fresh[n].facts, **(fresh[n].after_stop or {})} for n in range(3)]
            )

    def _without_effect(self, fresh: list[Facts]) -> Iterator[str]:
        """A case proves nothing unless fresh starts with its texts differ."""
        for one, other in ((0, 1), (1, 2)):
            keys = different(fresh[one], fresh[other])
            for case, number in self.cases:
                shows = numbered(case.shows, number)
                own = (key for key in keys if key.startswith(AT_STOP[1:]) == shows.startswith(AT_STOP))
                is_seen = any(re.search(shows, key) for key in own)
                if case.texts[one] != case.texts[other] and not case.unseen and not is_seen:
                    texts = f"`{case.texts[one]}` and `{case.texts[other]}`"
                    yield f"{case.keyword} ({number}): {texts} look the same"


def keyword_trials(cases: Iterable[Case] = CASES, way: str = "reload", *, alone: bool = False) -> list[Trial]:
    scenes = defaultdict(list)
    for number, case in enumerate(each for each in cases if way == "reload" or not each.loses):
        scenes[f"{case.scene}, case {number}: {case.keyword}" if alone else case.scene].append(case)
    return [KeywordTrial(name, each, way) for name, each in scenes.items()]


class RestartTrial(Trial):
    """The keywords that need a restart: each of their changes must be refused."""

    def __init__(self, name: str, first: str, others: list[str]) -> None:
        cases = (Case("", name, BASE + service(), (), (text,)) for text in (first, *others))
        configurations: list[Configuration] = [compose([(case, FIRST_NUMBER, 0)]) for case in cases]
        super().__init__(name, configurations, [tuple(range(len(configurations)))], reads=False)
        self._texts = (first, *others)

    def violations(self) -> Iterator[str]:
        yield from self.failures()
        for before, after, reading in self.steps():
            if before is not None and "please restart" not in reading.refusal:
                yield f"`{self._texts[after]}` instead of `{self._texts[0]}`: {reading.refusal or 'accepted'}"


def restart_trials() -> list[Trial]:
    """Add each of these keywords to a daemon without any, and change and remove it in one that has all."""

    def all_but(path: str, text: str) -> str:
        return "; ".join(text if each == path else texts[0] for each, texts in FIXED.items())

    marks = "global_defs/nftables_ipvs"  # its priority and counters have no effect without it
    changed = [all_but(path, text) for path, texts in FIXED.items() for text in ("", *texts[1:])]
    changed = [text for text in changed if "nftables_ipvs " in text and text != all_but("dpvs", "")]
    added = [texts[0] for path, texts in FIXED.items() if path == marks or "/nftables" not in path]
    return [
        RestartTrial("restart: added", "", added),
        RestartTrial("restart: changed and removed", all_but("", ""), changed),
    ]
