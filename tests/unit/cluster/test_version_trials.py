"""What a node saves and restores around the trial of a version. tests/cluster has real daemons and etcd."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from keepalive_py.cluster.local_version import LocalVersion
from keepalive_py.cluster.own_text import OwnText, name_of
from keepalive_py.cluster.shared_files import SharedFiles
from keepalive_py.cluster.switch import FileSwitch
from keepalive_py.cluster.trials import MAX_ATTEMPTS, Trials
from keepalive_py.cluster.versions import Version, digest_of
from keepalive_py.control.backend import ReloadState
from keepalive_py.control.reloads import Reload, TrialResult
from keepalive_py.system.state_directory import StateDirectory


class Crash(Exception):
    """The daemon ends in the middle of a trial."""


class Node:
    """Takes the place of the life cycle. The text b"bad" fails its trial, and b"crash" ends it."""

    def __init__(self, directory):
        self._path = directory / "shared.conf"
        self.file = b"one"
        self.running = b"one"
        self.meanwhile = lambda: None
        self._directory = directory

    async def start(self):
        self.local = LocalVersion(StateDirectory(str(self._directory)), "web")
        await self.local.load()
        files = SharedFiles([str(self._path)], None, StateDirectory(str(self._directory)), self.local)
        switch = FileSwitch(self)
        self.trials = Trials(files, 0, "here", switch, self.local, OwnText("here", files, switch, self.local))
        await self.trials.resume()

    async def take(self, number, content, publisher="other", holds=""):
        await self.trials.run(Version(number, node=publisher, holds=holds), content)

    def copies(self):
        return sorted(path.read_bytes() for path in Path(self._directory).glob("unpublished/*"))

    def state(self):
        """Return the file, the text that runs, and the numbers of the running and the failed version."""
        numbers = [version and version.number for version in (self.local.running, self.local.failed)]
        return (self.file, self.running, *numbers)

    def reload_state(self):
        return ReloadState(generation=1, digest=digest_of(self.running))

    def rollback_words(self):
        return ()

    async def running_edits(self, _shared):
        return {str(self._path): self.running}

    async def runs(self, shared):
        return shared.texts == {str(self._path): self.running}

    def submit(self, request):
        reload = Reload(request)
        reload.outcome = asyncio.ensure_future(self._serve(request))
        return reload

    async def _serve(self, request):
        if not await request.shared.install():
            return TrialResult()
        text = self.file
        self.meanwhile()
        if text == b"bad":
            return TrialResult("clients fail")
        self.running = text  # also after a crash, as with an earlier release
        if text == b"crash":
            raise Crash
        return TrialResult(unverified=("a service",))

    @property
    def file(self):
        return self._path.read_bytes()

    @file.setter
    def file(self, content):
        self._path.write_bytes(content)


@pytest.fixture
async def node(tmp_path):
    node = Node(tmp_path)
    await node.start()
    await node.take(1, b"one")
    return node


@pytest.mark.slow
async def test_a_version_that_passes_runs_also_after_a_restart(node):
    await node.take(2, b"two")
    assert node.trials.notes == ["not verified: a service"]
    await node.start()
    assert (node.state(), node.local.trial, node.copies()) == ((b"two", b"two", 2, None), None, [])


@pytest.mark.slow
@pytest.mark.parametrize(("publisher", "file"), [("other", b"one"), ("here", b"bad")])
async def test_a_failed_version_is_undone_and_only_the_operators_edit_stays(node, publisher, file):
    node.file = file
    await node.take(2, b"bad", publisher)
    assert (node.state(), node.local.trial) == ((file, b"one", 1, 2), None)
    assert node.local.failed.failure == "clients fail"


@pytest.mark.slow
async def test_a_later_version_saves_the_failed_edit(node):
    node.file = b"bad"
    await node.take(2, b"bad", "here")
    await node.take(3, b"three")
    assert (node.state(), node.copies()) == ((b"three", b"three", 3, None), [b"bad"])
    assert node.trials.notes[0].startswith("the text of version 2 is saved in ")


async def test_an_edit_that_was_never_published_is_saved(node):
    node.file = b"mine"
    await node.take(2, b"two")
    assert node.copies() == [b"mine"]
    assert "/unpublished/shared.conf." in node.local.edit


async def test_a_node_that_joins_goes_back_to_its_own_file(tmp_path):
    node = Node(tmp_path)
    await node.start()
    await node.take(5, b"bad")
    assert (node.state(), node.copies(), node.local.edit) == ((b"one", b"one", None, 5), [b"one"], "")


async def test_an_edit_during_a_failing_trial_stays_in_the_file(node):
    node.meanwhile = lambda: setattr(node, "file", b"mine")
    await node.take(2, b"bad")
    assert node.state() == (b"mine", b"one", 1, 2)


async def test_a_failed_version_leaves_the_text_that_an_operator_has_reloaded(node):
    node.file = node.running = b"mine"
    await node.take(2, b"bad", holds=name_of("here", digest_of(b"mine")))
    assert node.state() == (b"mine", b"mine", 1, 2)


@pytest.mark.parametrize(
    "holds", ["", name_of("here", digest_of(b"older")), name_of("other", digest_of(b"mine"))]
)
async def test_a_version_that_does_not_name_the_text_of_this_node_leaves_it(node, holds):
    node.file = node.running = b"mine"
    await node.take(2, b"two", holds=holds)
    assert (node.state(), node.local.trial) == ((b"mine", b"mine", 1, None), None)


@pytest.mark.slow
async def test_a_version_that_ends_the_daemon_gets_three_trials(node):
    states = []
    for _ in range(MAX_ATTEMPTS):
        with pytest.raises(Crash):
            await node.take(2, b"crash")
        await node.start()
        states.append(node.state())
    assert states == [(b"one", b"one", 1, None)] * 2 + [(b"one", b"one", 1, 2)]
    assert node.local.trial is None


@pytest.mark.parametrize(("wanted", "is_kept"), [(Version(2), True), (Version(3), False), (None, False)])
async def test_an_interrupted_trial_is_kept_only_while_its_version_is_wanted(node, wanted, is_kept):
    with pytest.raises(Crash):
        await node.take(2, b"crash")
    await node.start()
    await node.trials.drop_unless(wanted)
    assert (node.local.trial is not None) == is_kept


async def crash(node, number, publisher="other"):
    with pytest.raises(Crash):
        await node.take(number, b"crash", publisher)


@pytest.mark.slow
async def test_another_version_begins_with_its_first_attempt(node):
    attempts = []
    for number in (3, 3, 4, 2):
        await crash(node, number)
        await node.start()
        attempts.append(node.local.trial.attempts)
    assert attempts == [1, 2, 1, 1]


async def test_an_earlier_failure_does_not_decide_an_interrupted_trial(node):
    await node.take(2, b"bad")
    await crash(node, 3)
    await node.start()
    assert (node.state(), node.local.trial.version.number) == ((b"one", b"one", 1, 2), 3)


@pytest.mark.slow
async def test_an_undo_that_was_interrupted_is_finished_without_another_trial(node, monkeypatch):
    monkeypatch.setattr(node.trials, "_restore_file", AsyncMock(side_effect=Crash))
    with pytest.raises(Crash):
        await node.take(2, b"bad")
    await node.start()
    assert (node.state(), node.local.trial) == ((b"one", b"one", 1, 2), None)


async def test_a_trial_that_this_daemon_still_runs_is_not_undone(node):
    taking = asyncio.create_task(node.take(2, b"two"))
    node.meanwhile = taking.cancel  # as by a change of the `cluster` block
    await asyncio.wait([taking])
    await node.trials.resume()
    assert node.state() == (b"two", b"two", 2, None)


@pytest.mark.parametrize(("publisher", "copies"), [("here", [b"crash"]), ("other", []), ("another", [])])
async def test_only_the_operators_edit_is_saved_when_its_trial_is_interrupted(node, publisher, copies):
    node.file = b"crash"
    await crash(node, 2, publisher)
    await node.start()
    assert (node.file, node.copies()) == (b"one", copies)


@pytest.mark.slow
@pytest.mark.parametrize(("publisher", "copies"), [("here", [b"two"]), ("other", []), ("another", [])])
async def test_the_operators_text_is_saved_if_a_later_node_has_recalled_it(node, publisher, copies):
    await node.take(2, b"two", publisher)
    await node.take(3, b"two", publisher)
    assert node.copies() == []
    await node.take(4, b"one")
    assert node.copies() == copies


@pytest.mark.slow
async def test_a_version_from_this_node_that_is_not_in_its_file_is_no_edit(node):
    await node.take(2, b"bad", "here")
    assert node.state() == (b"one", b"one", 1, 2)
