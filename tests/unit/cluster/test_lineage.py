"""What the history of versions says about pauses and failed trials."""

import pytest

from keepalive_py.cluster.decisions import lineage
from keepalive_py.cluster.decisions.turns import Version


def files(text, **fields):
    return {"digest": text, "is_from_files": True, **fields}


def checkout(text, **fields):
    return files(text, is_checkout=True, **fields)


def repeated(text, **fields):
    return {"digest": text, **fields}


def failed(version, failure="lb1: harm", effects="quorum_lost blog"):
    return {**version, "failure": failure, "effects": effects, "is_complete": False}


def history_of(*rows):
    """Each version is based on the last complete one. None stands for a version that etcd has lost."""
    history, good = {}, 0
    for number, row in enumerate(rows, 1):
        fields = {"node": "lb1", "is_complete": True, "base": good, "good": good, **(row or {})}
        if row is not None:
            history[number] = Version(number, good_digest=history.get(good, Version(0)).digest, **fields)
        good = number if fields["is_complete"] else good
    return history


A, B, BACK = checkout("a"), checkout("b"), repeated("a")
PAUSED = [("TAKEN_BACK", 2)]
CASES = {
    "going back": ([A, B, BACK], PAUSED),
    "the running text again": ([A, B, repeated("b")], []),
    "an older version that fails": ([A, B, failed(BACK, effects="")], []),
    "an undo that one node cannot write": ([A, B, failed(repeated("a", good=3), effects="")], PAUSED),
    "a rollback in the trial": ([A, failed(B, "lb1: an operator went back to generation 1", "")], PAUSED),
    "a revert": ([A, B, BACK, A], []),
    "an older commit": ([A, B, BACK, checkout("a", is_behind=True)], PAUSED),
    "the word": ([A, B, BACK, files("c", holds="resumes")], []),
    "the word, in rollout": ([A, B, BACK, files("c", holds="resumes", is_complete=False)], PAUSED),
    "0.12.0 has published other files of a node": ([A, B, BACK, files("c")], PAUSED),
    "0.12.0 has published the files of another node after an undo": (
        [A, files("b"), repeated("a", is_undo=True), files("c", node="lb2")],
        PAUSED,
    ),
    "0.12.0 has gone on after an older version": ([A, files("b"), BACK, files("c", node="lb2")], []),
    "a further attempt whose first one is deleted": (
        [None, None, repeated("a", node="lb2", good=3), repeated("b"), files("c")],
        [],
    ),
    "0.12.0 has published a correction": ([A, files("b"), BACK, files("c")], []),
    "a failed trial": ([A, failed(B)], [("FAILED", 2)]),
    "a full disk": ([A, failed(B, effects="")], []),
    "a further attempt by number": ([A, failed(B), repeated("b")], []),
    "an amended commit": ([A, failed(B), checkout("c")], []),
    "an emergency fix beside a failed commit": ([A, failed(B), files("c")], [("FAILED", 2)]),
    "a gap before an undo": ([A, None, BACK], [("LOST", 2)]),
    "a gap before a later commit": ([A, None, checkout("c")], []),
    "only the number is restored": (
        [A, None, repeated("a", node=""), files("a", is_behind=True)],
        [("LOST", 3)],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_setbacks_that_are_open(case):
    rows, expected = CASES[case]
    setbacks = lineage.setbacks(history_of(*rows))
    assert [(each.cause.name, each.version.number) for each in setbacks] == expected


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([B, failed(checkout("c"))], True),
        ([checkout("b", is_complete=False)], None),
        ([checkout("b", is_complete=False), checkout("c")], True),
        ([checkout("b", is_complete=False), failed(checkout("c"))], False),
        ([failed(B), checkout("c")], False),
        ([None, checkout("c")], False),
    ],
)
def test_a_version_lasts_if_it_or_its_successor_is_complete(rows, expected):
    assert lineage.has_lasted(Version(2), history_of(A, *rows)) is expected
