"""Each keyword of keepalived occurs in the generated files, or there is a reason why not."""

import re
from pathlib import Path

from lab.generated_files import files
from lab.generated_files.command import failure
from lab.generated_files.values import LEFT_OUT, UNKNOWN
from lab.stalls import may_come_from_a_stall

# The names in keepalived.conf(5) of version 2.4.3.
MANUAL = set(Path(files.__file__).with_name("manual_keywords.txt").read_text().split())


def paths(grammar=files.TOP, prefix=""):
    for name, keyword in grammar.keywords.items():
        if keyword.since != "ours" or name in MANUAL:
            yield prefix + name
            if name == keyword.name and name in grammar.blocks:
                yield from paths(grammar.blocks[name], f"{prefix}{name}/")


def test_each_keyword_of_the_manual_is_declared():
    assert MANUAL - {path.rpartition("/")[2] for path in paths()} == set(UNKNOWN)


def test_each_declared_keyword_is_generated_or_has_a_reason():
    texts = (files.generate(seed).text for seed in range(2000))
    written = {word for text in texts for word in re.findall(r"^[\w-]+", text, re.MULTILINE)}
    missing = [path for path in paths() if path.rpartition("/")[2] not in written]
    assert [path for path in missing if not files.OMITTED.fullmatch(path)] == []


def test_each_reason_is_about_a_keyword():
    everything = list(paths())
    assert [
        why for why, pattern in LEFT_OUT.items() if not any(map(re.compile(pattern).fullmatch, everything))
    ] == []


def test_a_trial_is_repeated_only_for_its_way_after_a_stall():
    way, state = "start: FIFO INSTANCE I1: keepalived [], here ['FAULT']", "start: address 10.3.1.1: ..."

    def may_repeat(*found):
        return may_come_from_a_stall(failure("".join(f"seed 1: {each}\n" for each in found)))

    assert may_repeat(way)
    assert not may_repeat(way, state)
    assert not may_repeat(way, "start: the log has a traceback")
