"""What a reload and the next start do with real files in each state."""

import asyncio
import json
import sys
from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from until import until

from keepalive_py.cli.commands.daemon.reload import report_result
from keepalive_py.client.refusal_lines import refusal_lines
from keepalive_py.config.reasons import LOADED_BY_WATCH, NOT_IN_EFFECT, Reason, ReasonKind
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.reloads import ReloadRequest, SharedFile, TrialResult, VersionOrigin
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload import history
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.life_cycle import NO_CHANGE
from keepalive_py.daemon.trial.trial import NodeTrial
from keepalive_py.problem import Severity
from keepalive_py.system import log_setup, upgrade
from keepalive_py.system.shared_texts import SharedTexts
from keepalive_py.testing import run_daemon

FAILURE = TrialResult("clients fail", effects=(("quorum_lost", "shop"),))
NEEDS_RESTART = "instance blue\n"
DAMAGE = "\0\n"


def service(team, weight):
    port = {"blog": 81, "shop": 82}[team]
    server = f" real_server 10.0.0.1 80 {{\n  weight {weight}\n }}\n"
    return f"virtual_server 192.0.2.10 {port} {{\n protocol TCP\n lb_algo wrr\n lb_kind NAT\n{server}}}\n"


def weights(loaded):
    return [server.weight for vs in loaded.config.virtual_servers for server in vs.real_servers]


async def go_back(requests, path):
    shared = SharedFile(
        SharedTexts({str(path): path.read_bytes()}), mock.AsyncMock(return_value=True), VersionOrigin.ROLLBACK
    )
    return (await requests.submit(ReloadRequest(shared=shared)).result()).failure


class Node:
    """A daemon with a file for each team. Its trials wait for their verdict in `verdicts`."""

    def __init__(self, directory):
        self.directory = directory
        self.main = directory / "main.conf"
        self.main.write_text(f"include {directory}/team-*.conf\n")
        self.verdicts = asyncio.Queue()
        self.accepted = []  # by each trial
        self.edit("blog", 1)
        self.edit("shop", 1)

    def edit(self, team, weight, before=""):
        (self.directory / f"team-{team}.conf").write_text(before + service(team, weight))

    async def watch(self, _seconds, accepted):
        self.accepted.append(accepted)
        return await self.verdicts.get()

    async def try_files(self, verdict, **options):
        self.verdicts.put_nowait(verdict)
        return await self.requests.try_files(1, confirm=False, **options)

    async def begin_trial(self):
        trial = asyncio.create_task(self.requests.try_files(1, confirm=False))
        await until(lambda: self.accepted)
        return trial

    async def reload(self, confirm=False):
        return (await self.requests.apply(confirm=confirm))["state"]

    async def confirm(self):
        await self.requests.preview()
        return (await self.requests.apply(confirm=True, hold=self.words()))["state"]

    def words(self):
        return ",".join(hold["word"] for hold in self.requests.status()["holds"])

    def running(self):
        return weights(self.runtime.running.loaded)

    async def signal(self):
        return (await self.requests.submit(ReloadRequest()).result()).failure

    def holds(self):
        holds = self.requests.status()["holds"]
        return [(hold["cause"], [Path(file).name for file in hold["files"]]) for hold in holds]

    def at_start(self, **options):
        return weights(load_at_start(self.runtime.options, read_only=True, **options))


@pytest.fixture
async def node(tmp_path, monkeypatch):
    node = Node(tmp_path)
    monkeypatch.setattr(NodeTrial, "watch", node.watch)
    options = Options(state_directory=str(tmp_path / "state"), config_history=1)
    async with run_daemon(node.main, sockets=False, options=options) as daemon:
        node.runtime, node.requests = daemon.runtime, daemon.runtime.backend.config_state()
        yield node


@pytest.fixture
async def rolled_back(node):
    """An operator has gone back from an edit of the blog's file."""
    node.runtime.history.generations.kept = 10
    node.edit("blog", 2)
    await node.reload()
    await node.requests.rollback(1)
    return node


@pytest.mark.slow
async def test_a_start_finds_damage_whether_or_not_a_reload_has_seen_it(node):
    node.edit("blog", 2, DAMAGE)
    assert node.at_start() == [1, 1]
    assert (await node.reload(), node.at_start()) == ("refused", [1, 1])
    assert (node.holds(), node.runtime.history.holds.all) == ([("damaged", ["team-blog.conf"])], [])
    node.edit("blog", 4)
    assert node.at_start() == [4, 1]


@pytest.mark.parametrize("is_clean", [True, False])
async def test_only_an_unclean_end_makes_a_blank_main_file_damage(node, is_clean):
    await node.runtime.history.note_run(has_stopped=is_clean)
    node.main.write_text("")
    assert node.at_start() == ([] if is_clean else [1, 1])
    node.edit("blog", 2)
    assert node.at_start() == []


@pytest.mark.parametrize("is_clean", [True, False])
async def test_the_limit_of_removals_binds_a_start_only_after_an_unclean_end(node, is_clean):
    await node.runtime.history.note_run(has_stopped=is_clean)
    (node.directory / "team-blog.conf").unlink()
    options = replace(node.runtime.options, max_removals=10)
    assert weights(load_at_start(options, read_only=True)) == ([1] if is_clean else [1, 1])


@pytest.mark.parametrize("cause", ["machine", "config_id", "takeover"])
async def test_a_first_start_runs_the_files(rolled_back, cause, monkeypatch):
    options = rolled_back.runtime.options
    replace(rolled_back.runtime.history.run, machine="one").save(rolled_back.runtime.state)
    monkeypatch.setattr(history, "this_machine", lambda: "two" if cause == "machine" else "one")
    monkeypatch.setattr(history, "is_under_takeover", lambda: cause == "takeover")
    options = replace(options, config_id="clone") if cause == "config_id" else options
    assert weights(load_at_start(options, read_only=True)) == [2, 1]
    assert weights(load_at_start(options, read_only=True, is_upgrade=True)) == [1, 1]


async def test_files_that_name_nothing_retire_the_node_despite_a_hold(node):
    node.main.write_text("# retired\n")
    await node.try_files(FAILURE)
    assert (await node.reload(), node.at_start()) == ("failed", [])


async def test_a_confirmation_accepts_only_what_a_caller_was_shown_for_these_files(node):
    node.edit("blog", 2, "wrong\n")
    await node.signal()
    assert (await node.reload(confirm=True), node.running()) == ("refused", [1, 1])
    node.edit("shop", 2)
    assert (await node.reload(confirm=True), node.running()) == ("refused", [1, 1])
    assert (await node.reload(confirm=True), node.running()) == ("accepted", [2, 2])
    node.edit("shop", 3)
    assert (await node.reload(confirm=True), node.running()) == ("accepted", [2, 3])


async def test_a_rollback_to_a_failed_generation_needs_a_confirmation(node):
    node.runtime.history.generations.kept = 10
    node.edit("blog", 2)
    await node.try_files(FAILURE)
    assert "generation 2 has failed" in (await node.requests.rollback(2, confirm=True))["refused"]["why"]
    assert (await node.requests.rollback(2))["refused"]
    assert not (await node.requests.rollback(2, confirm=True))["refused"]
    assert (node.running(), node.at_start()) == ([2, 1], [2, 1])


@pytest.mark.slow
async def test_a_start_runs_a_refused_file_that_is_not_damaged(node):
    node.edit("blog", 2, "wrong\n")
    assert (await node.reload(), node.holds(), node.at_start()) == ("refused", [], [2, 1])


@pytest.mark.slow
async def test_the_other_files_of_an_edit_are_free_when_its_damage_is_repaired(node):
    node.edit("blog", 2, DAMAGE)
    node.edit("shop", 2)
    await node.reload()
    node.edit("blog", 2)
    assert node.at_start() == [2, 2]


@pytest.mark.slow
async def test_a_confirmation_lets_a_start_run_the_files(node):
    node.edit("blog", 2, DAMAGE)
    await node.reload()
    assert (await node.reload(confirm=True), node.at_start()) == ("accepted", [2, 1])


@pytest.mark.slow
async def test_the_refusal_of_a_publication_counts_too(node):
    node.edit("blog", 2, DAMAGE)
    assert (await node.requests.review(SharedTexts({}))).refusal
    assert node.at_start() == [1, 1]


@pytest.mark.slow
async def test_a_change_that_needs_a_restart_is_held_only_for_its_damage(node):
    node.edit("blog", 2, NEEDS_RESTART + "wrong\n")
    assert (await node.reload(), node.at_start()) == ("needs_restart", [2, 1])
    node.edit("blog", 2, NEEDS_RESTART + DAMAGE)
    assert (await node.reload(), node.at_start()) == ("refused", [1, 1])
    assert (await node.reload(confirm=True), node.at_start()) == ("needs_restart", [2, 1])


@pytest.mark.slow
async def test_no_hold_starts_a_node_without_its_main_file(node):
    (node.directory / "team-blog.conf").unlink()
    await node.try_files(FAILURE)
    node.main.unlink()
    assert (await node.reload(), node.holds()) == ("refused", [])
    assert load_at_start(node.runtime.options, read_only=True).config is None


@pytest.mark.slow
async def test_a_deleted_file_is_held_only_while_it_is_included(node):
    (node.directory / "team-blog.conf").unlink()
    await node.try_files(FAILURE)
    assert node.at_start() == [1, 1]
    node.main.write_text("\n")
    assert node.at_start() == []


@pytest.mark.slow
async def test_an_upgrade_asks_the_components_about_an_edit_that_no_reload_has_seen(node, monkeypatch):
    review = mock.AsyncMock(return_value=[Reason(ReasonKind.HOST_LOSS, "a check cannot run")])
    monkeypatch.setattr(node.runtime.basic.node, "review_reload", review)
    node.edit("blog", 2)
    assert "a check cannot run" in await node.runtime.upgrade_blocker()


@pytest.mark.slow
async def test_an_upgrade_does_not_apply_refused_files(node):
    node.edit("blog", 2, "wrong\n")
    assert "wrong" in await node.runtime.upgrade_blocker()
    assert (node.at_start(), node.at_start(is_upgrade=True)) == ([2, 1], [1, 1])


@pytest.mark.slow
async def test_a_hold_does_not_keep_an_upgrade_out(node, monkeypatch):
    monkeypatch.setattr(upgrade, "find_blocker", mock.AsyncMock(return_value=""))
    node.edit("blog", 2, DAMAGE)
    await node.reload()
    assert (await node.runtime.upgrade_blocker(), node.at_start(is_upgrade=True)) == ("", [1, 1])


async def test_without_saved_generations_a_failed_edit_keeps_an_upgrade_out(node):
    node.edit("blog", 2)
    await node.try_files(FAILURE)
    node.runtime.history.current = None
    assert "has failed its trial" in await node.runtime.upgrade_blocker()


@pytest.mark.slow
async def test_a_rollback_outlasts_signals_scripts_and_edits_of_other_files(rolled_back):
    node = rolled_back
    assert "an operator went back to generation 1" in await node.signal()
    assert (await node.requests.apply(confirm=False))["refused"]
    assert (await node.try_files(TrialResult()))["refused"]
    node.edit("shop", 3)
    assert "team-blog.conf is held by a rollback" in await node.signal()
    assert (await node.reload(), node.running(), node.at_start()) == ("rolled_back", [1, 1], [1, 1])
    assert node.holds() == [("rolled_back", ["team-blog.conf"])]
    assert (await node.confirm(), node.running(), node.at_start()) == ("accepted", [2, 3], [2, 3])


@pytest.mark.slow
@pytest.mark.parametrize("edit", ["", "# a comment\n", service("shop", 5).replace(" 82 ", " 83 ")])
async def test_no_other_edit_brings_back_what_was_undone(rolled_back, edit):
    node = rolled_back
    (node.directory / "team-blog.conf").write_text(
        edit + service("blog", "02").replace("lb_algo", "lvs_sched")
    )
    assert (await node.signal()).count("real_server 10.0.0.1 80: weight 1 -> 2") == 2
    assert (await node.requests.preview())["verdict"] == "held"
    assert (await node.try_files(TrialResult()))["refused"]
    assert (await node.reload(), node.running(), node.at_start()) == ("rolled_back", [1, 1], [1, 1])


async def test_a_rollback_ends_when_the_files_mean_what_runs(rolled_back):
    node = rolled_back
    node.edit("blog", 3)
    assert (node.at_start(), await node.reload()) == ([1, 1], "rolled_back")
    node.edit("blog", "01", "# restored\n")
    assert await node.signal() == ""
    node.edit("blog", 2)
    assert (node.at_start(), await node.signal()) == ([2, 1], "")


async def test_a_rollback_to_what_the_files_mean_holds_nothing(rolled_back):
    node = rolled_back
    await node.confirm()
    node.edit("blog", 1, "# restored\n")
    await node.requests.rollback(1)
    node.edit("shop", 2)
    assert (node.at_start(), await node.signal()) == ([1, 2], "")


async def test_a_rollback_to_the_running_generation_holds_the_files(node):
    node.edit("blog", 2)
    await node.requests.rollback(1)
    assert (node.at_start(), await node.reload()) == ([1, 1], "rolled_back")


async def test_a_refusal_shows_what_would_change_beside_what_was_taken_back(rolled_back):
    rolled_back.edit("blog", 3)
    lines = [line.strip() for line in refusal_lines(await rolled_back.requests.apply(confirm=False))]
    weight = "~ virtual_server 192.0.2.10 81 TCP: real_server 10.0.0.1 80: weight 1 ->"
    assert lines[2:6] == ["the files would change:", f"{weight} 3", "what was taken back:", f"{weight} 2"]


@pytest.mark.slow
async def test_a_failed_correction_does_not_end_a_rollback_and_one_new_word_ends_both(rolled_back):
    node, first_word = rolled_back, rolled_back.words()
    node.edit("blog", 3)
    await node.try_files(FAILURE, hold=first_word)
    assert (await node.try_files(TrialResult(), hold=first_word))["refused"]
    (word,) = set(node.words().split(","))
    assert not (await node.requests.apply(confirm=True, hold=word))["refused"]


async def test_a_hold_is_a_problem_with_the_command_that_ends_it_also_after_a_refusal(rolled_back):
    for _ in range(2):
        (problem,) = (each for each in rolled_back.runtime.components.problems() if "hold" in each.kind)
        assert f"`keepalive-ctl reload --confirm {rolled_back.words()}`" in problem.remedy
        await rolled_back.signal()


async def test_the_hold_of_a_refusal_by_the_kernel_covers_only_what_was_refused(node):
    reloader = node.runtime.reloader
    reloader.options, apply = replace(reloader.options, rollback=True), reloader.apply

    async def refuse(loaded):
        return await apply(loaded) or "add 10.0.0.1:80: EPERM"

    with mock.patch.object(reloader, "apply", refuse):
        for weight in (2, 3):
            node.edit("blog", weight)
            assert await node.reload() == "refused_by_host"
    for weight, runs in ((2, 1), (3, 1), (4, 4)):
        node.edit("blog", weight, "# a comment\n")
        assert node.at_start() == [runs, 1]


@pytest.mark.slow
async def test_a_rollout_of_another_file_does_not_end_a_rollback(rolled_back):
    rolled_back.edit("shop", 3)
    path = rolled_back.directory / "team-shop.conf"
    shared = SharedFile(
        SharedTexts({str(path): path.read_bytes()}), mock.AsyncMock(return_value=True), VersionOrigin.NEW
    )
    result = await rolled_back.requests.submit(ReloadRequest(shared=shared, trial_seconds=1)).result()
    assert "held by a rollback" in result.failure
    assert (await go_back(rolled_back.requests, path), rolled_back.at_start()) == ("", [1, 3])


@pytest.mark.parametrize("is_restored", [True, False])
async def test_a_version_does_not_bring_back_another_file_that_was_rolled_back_with_it(node, is_restored):
    node.runtime.history.generations.kept = 10
    node.edit("blog", 2)
    node.edit("shop", 2)
    await node.reload()
    await node.requests.rollback(1)
    node.edit("shop", 1 if is_restored else 2)
    path = node.directory / "team-blog.conf"
    texts, install = SharedTexts({str(path): path.read_bytes()}), mock.AsyncMock(return_value=True)
    node.verdicts.put_nowait(TrialResult())
    request = ReloadRequest(shared=SharedFile(texts, install, VersionOrigin.NEW), trial_seconds=1)
    await node.requests.submit(request).result()
    assert node.running() == ([2, 1] if is_restored else [1, 1])


@pytest.mark.slow
async def test_only_a_start_makes_a_hold_critical(rolled_back):
    def severities(runtime):
        return [each.severity for each in runtime.components.problems() if each.kind == "config_on_hold"]

    assert severities(rolled_back.runtime) == [Severity.WARNING]
    rolled_back.runtime.running.replace(load_at_start(rolled_back.runtime.options))
    await rolled_back.runtime.life_cycle.recall()
    await rolled_back.signal()
    assert severities(rolled_back.runtime) == [Severity.CRITICAL]
    await rolled_back.confirm()
    assert severities(rolled_back.runtime) == []


@pytest.mark.slow
async def test_a_hold_suggests_no_confirmation_that_would_be_refused(node):
    node.main.write_text("virtual_server 192.0.2.10 80 {\n real_server\n")
    await node.signal()
    node.runtime.running.replace(load_at_start(node.runtime.options))
    await node.runtime.life_cycle.recall()
    remedies = {problem.kind: problem.remedy for problem in node.runtime.components.problems()}
    assert "--confirm" not in remedies["config_on_hold"] + remedies["reload_refused"]
    assert (await node.reload(confirm=True), node.running()) == ("refused", [1, 1])


@pytest.mark.slow
async def test_the_effects_of_a_failed_edit_can_be_accepted_after_the_files_were_restored(node):
    node.edit("blog", 2)
    await node.try_files(FAILURE)
    node.edit("blog", 1)
    await node.reload()
    node.edit("blog", 2)
    await node.try_files(TrialResult(), accept=True)
    assert node.accepted == [(), FAILURE.effects]


@pytest.mark.slow
async def test_a_refused_reload_reopens_the_log(node):
    reloader = node.runtime.reloader
    reloader.options = replace(reloader.options, log_file="log")
    node.edit("blog", 2, "wrong\n")
    with mock.patch.object(type(log_setup.OUTPUTS), "reopen") as reopen:
        assert (await node.reload(), reopen.call_count) == ("refused", 1)


@pytest.mark.slow
async def test_a_failed_edit_waits_for_a_confirmation_whatever_other_teams_do(node):
    node.edit("blog", 2)
    await node.try_files(FAILURE)
    node.edit("shop", 3)
    assert (await node.reload(), node.running(), node.at_start()) == ("failed", [1, 1], [1, 1])
    assert "team-blog.conf has failed its trial" in (await node.requests.preview())["failed_trials"][0]
    assert (await node.confirm(), node.running(), node.at_start()) == ("accepted", [2, 3], [2, 3])


@pytest.mark.slow
async def test_only_the_effects_of_the_same_edit_are_accepted_and_only_on_request(node):
    node.edit("blog", 2)
    await node.try_files(FAILURE, accept=True)
    await node.try_files(FAILURE)
    await node.try_files(TrialResult(), accept=True)
    node.edit("blog", 3)
    await node.try_files(FAILURE, accept=True)
    assert (node.accepted, node.running()) == ([(), (), FAILURE.effects, ()], [2, 1])


@pytest.mark.slow
@pytest.mark.parametrize(("verdict", "end"), [(TrialResult(), [2, 3]), (FAILURE, [1, 1])])
async def test_a_reload_waits_for_a_trial_and_a_start_does_not_run_it(node, verdict, end):
    node.edit("blog", 2)
    trial = await node.begin_trial()
    node.edit("shop", 3)
    reload = node.requests.submit(ReloadRequest(is_confirmed=True))  # which has not seen the verdict
    assert (node.running(), node.at_start()) == ([2, 1], [1, 1])
    node.verdicts.put_nowait(verdict)
    assert (await trial)["trial"]["failure"] == verdict.failure
    assert bool((await reload.result()).failure) == bool(verdict.failure)
    assert (node.running(), node.at_start()) == (end, end)


async def queue_trial(node, seconds=1, **options):
    """Ask for a trial while another runs, and return once the daemon has seen the files."""
    queue = node.runtime.life_cycle._queue
    length = len(queue)
    task = asyncio.create_task(node.requests.try_files(seconds, confirm=False, **options))
    await until(lambda: len(queue) > length and queue[-1].digest)
    return task


@pytest.mark.slow
@pytest.mark.parametrize("first", [TrialResult(), FAILURE])
async def test_a_trial_shares_the_verdict_of_the_one_that_has_applied_its_change(node, first):
    node.edit("blog", 2)
    trials = [await node.begin_trial(), await queue_trial(node)]
    node.edit("blog", 3)  # by a third job, whose failure is not that of the second
    trials.append(await queue_trial(node))
    node.verdicts.put_nowait(first)
    node.verdicts.put_nowait(TrialResult("another failure"))
    results = [(await trial)["trial"] for trial in trials]
    assert [each["failure"] for each in results] == [first.failure, first.failure, "another failure"]
    assert (len(node.accepted), results[1]["unverified"]) == (2, [])
    assert [node.requests.status_of_trial(each["id"])["trial"] for each in results] == results
    assert node.running() == [1 if first.failure else 2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("second", [TrialResult(), FAILURE])
async def test_the_jobs_behind_a_trial_get_one_trial_together(node, second):
    node.edit("blog", 2)
    trials = [await node.begin_trial()]
    for weight in (3, 4, 5):
        node.edit("shop", weight)
        trials.append(await queue_trial(node, seconds=weight))
    node.verdicts.put_nowait(TrialResult())
    node.verdicts.put_nowait(second)
    assert [(await trial)["trial"]["failure"] for trial in trials] == ["", *[second.failure] * 3]
    assert (len(node.accepted), node.running()) == (2, [2, 1 if second.failure else 5])


@pytest.mark.slow
async def test_a_waiting_trial_accepts_no_effect_that_was_shown_after_it_asked(node):
    node.edit("blog", 2)
    first = await node.begin_trial()
    node.edit("shop", 3)
    second = await queue_trial(node, accept=True)
    for _ in range(2):
        node.verdicts.put_nowait(FAILURE)
    assert [(await trial)["trial"]["state"] for trial in (first, second)] == ["failed"] * 2
    assert (set(node.accepted), node.running()) == ({()}, [1, 1])


@pytest.mark.slow
async def test_trials_wait_for_a_limited_time_and_in_a_limited_number(node, monkeypatch):
    node.edit("blog", 2)
    first = await node.begin_trial()
    node.edit("shop", 3)
    monkeypatch.setattr("keepalive_py.daemon.reload.life_cycle.MAX_TRIAL_WAIT", 0.01)
    monkeypatch.setattr("keepalive_py.daemon.reload.config_requests.MAX_TRIALS", 2)
    for _ in range(2):  # the second takes the place of the first
        assert "has not begun" in (await node.requests.try_files(1, confirm=False))["trial"]["failure"]
    monkeypatch.setattr("keepalive_py.daemon.reload.life_cycle.MAX_TRIAL_WAIT", 600)
    waiting = await queue_trial(node)
    with pytest.raises(ApiError, match="too many"):
        await node.requests.try_files(1, confirm=False)
    node.requests.stop_trials("enough")
    assert [(await trial)["trial"]["failure"] for trial in (first, waiting)] == ["enough"] * 2
    assert node.requests.status_of_trial("unknown")["trial"] is None


@pytest.mark.slow
async def test_a_waiting_reload_does_not_apply_a_failed_edit_with_its_own(node):
    node.edit("blog", 2)
    trial = await node.begin_trial()
    node.edit("blog", 2, "# an edit by a program\n")
    reload = node.requests.submit(ReloadRequest())
    node.verdicts.put_nowait(FAILURE)
    await trial
    assert "has failed its trial" in (await reload.result()).failure
    node.edit("blog", 1)
    assert await node.reload() == "accepted"


@pytest.mark.slow
async def test_a_rollback_fails_the_trial(node):
    node.edit("blog", 2)
    trial = await node.begin_trial()
    assert (await node.requests.rollback(1))["refused"] is None
    assert (await trial)["trial"]["failure"] == "an operator went back to generation 1"
    assert (await node.reload(), node.running()) == ("failed", [1, 1])


@pytest.mark.slow
async def test_a_refused_reload_is_not_watched(node):
    node.edit("blog", 2, "wrong\n")
    assert (await node.try_files(TrialResult()))["trial"]["failure"].startswith("reload refused: ")
    assert node.accepted == []


@pytest.mark.slow
async def test_a_shared_file_that_cannot_be_written_fails_its_request(node):
    install = mock.AsyncMock(side_effect=OSError(30, "Read-only file system"))
    reload = node.requests.submit(
        ReloadRequest(shared=SharedFile(SharedTexts({"/shared.conf": b""}), install, VersionOrigin.NEW))
    )
    assert (await reload.result()).failure == "/shared.conf: Read-only file system"


@pytest.mark.slow
@pytest.mark.parametrize("mistake", ["", "wrong\n", "virtual_server {\n", "includer /nowhere\n"])
async def test_a_rollback_takes_only_the_shared_file(node, mistake):
    node.edit("blog", 2, mistake)
    node.edit("shop", 3)
    assert await go_back(node.requests, node.directory / "team-shop.conf") == ""
    state = "refused" if "{" in mistake else "edited"
    assert (node.requests.status()["state"], node.running()) == (state, [1, 3])


async def test_a_rollback_may_have_only_the_losses_that_it_had_here(node):
    node.runtime.history.generations.kept = 10
    node.edit("shop", 2, "wrong\n")
    await node.confirm()
    node.edit("shop", 3)
    await node.reload()
    node.edit("shop", 4, "wrong\n")
    assert "reload refused" in await go_back(node.requests, node.directory / "team-shop.conf")
    node.edit("shop", 2, "wrong\n")
    assert (await go_back(node.requests, node.directory / "team-shop.conf"), node.running()) == ("", [1, 2])


@pytest.mark.slow
async def test_a_rollback_takes_the_edit_of_another_file_that_it_needs(node):
    node.edit("shop", "$WEIGHT")
    assert "reload refused" in await go_back(node.requests, node.directory / "team-shop.conf")
    node.edit("blog", 1, "$WEIGHT=7\n")
    assert (await go_back(node.requests, node.directory / "team-shop.conf"), node.running()) == ("", [1, 7])


@pytest.mark.slow
@pytest.mark.parametrize("edit", [service("blog", 9), "{% broken"])
async def test_shared_values_go_back_with_the_template_that_runs(tmp_path, edit):
    template, values = tmp_path / "main.j2", tmp_path / "values.json"
    template.write_text(service("shop", "{{ weight }}"))
    values.write_text('{"weight": 1}')
    async with run_daemon(template=template, values=values, sockets=False) as daemon:
        template.write_text(edit)
        values.write_text('{"weight": 2}')
        assert await go_back(daemon.runtime.backend.config_state(), values) == ""
        assert weights(daemon.runtime.running.loaded) == [2]


@pytest.mark.slow
async def test_a_failed_edit_of_two_files_stays_held_if_one_is_only_reverted(node):
    node.edit("blog", 2)
    node.edit("shop", 2)
    await node.try_files(FAILURE)
    node.edit("shop", 1)
    assert (await node.reload(), node.at_start()) == ("failed", [1, 1])
    node.edit("shop", 3)
    assert await node.reload() == "failed"


async def test_a_corrected_edit_needs_a_trial(node):
    node.edit("blog", 2)
    await node.try_files(FAILURE)
    node.edit("blog", 3)
    assert (await node.reload(), node.at_start()) == ("failed", [1, 1])
    assert (await node.try_files(TrialResult()))["state"] == "accepted"
    assert (node.holds(), node.at_start()) == ([], [3, 1])


@pytest.mark.slow
async def test_the_reload_of_a_reverted_edit_ends_its_trial(node):
    node.edit("blog", 2)
    trial = await node.begin_trial()
    node.edit("blog", 1)
    assert (await node.reload(), node.running()) == ("accepted", [1, 1])
    assert (await trial)["trial"]["state"] == "failed"


@pytest.fixture
async def watched(node):
    """`--watch` has applied an edit of the blog's file. Its request is that of a signal."""
    reloader = node.runtime.reloader
    reloader.options = replace(reloader.options, watch=True)
    node.edit("blog", 2)
    await node.signal()
    return node


@pytest.mark.slow
async def test_a_trial_does_not_begin_for_files_that_the_watch_applies(watched):
    for _ in range(2):
        status = await watched.requests.try_files(1, confirm=False)
        assert (status["trial"]["state"], "--watch" in status["trial"]["failure"]) == ("failed", True)
        assert (status["holds"], watched.running(), watched.accepted) == ([], [2, 1], [])
        watched.edit("shop", 2)


async def test_a_trial_beside_the_watch_may_apply_what_the_watch_refuses(node):
    node.edit("blog", 2)
    await node.try_files(FAILURE)
    node.runtime.reloader.options = replace(node.runtime.reloader.options, watch=True)
    assert ((await node.try_files(TrialResult()))["state"], node.running()) == ("accepted", [2, 1])


async def test_a_trial_says_that_it_has_tried_no_change(node):
    trial = (await node.try_files(TrialResult()))["trial"]
    assert (trial["state"], trial["unverified"]) == ("passed", [NO_CHANGE])


@pytest.mark.slow
async def test_a_rollout_goes_on_to_a_node_that_can_try_what_the_watch_has_applied(watched):
    path = watched.directory / "team-blog.conf"
    shared = SharedFile(
        SharedTexts({str(path): path.read_bytes()}), mock.AsyncMock(return_value=True), VersionOrigin.NEW
    )
    watched.verdicts.put_nowait(TrialResult())
    result = await watched.requests.submit(ReloadRequest(shared=shared, trial_seconds=1)).result()
    assert result == TrialResult(unverified=(LOADED_BY_WATCH,))


async def test_another_teams_revert_frees_no_part_of_a_rollback(node):
    node.runtime.history.generations.kept = 10
    blog = node.directory / "team-blog.conf"
    blog.write_text(service("blog", 1).replace("wrr", "lc") + service("shop", 7).replace(" 82 ", " 83 "))
    await node.reload()
    await node.requests.rollback(1)
    blog.write_text(blog.read_text().replace("lb_algo lc", "lb_algo wrr"))
    await node.try_files(TrialResult())
    assert (await node.reload(), node.running(), node.at_start()) == ("rolled_back", [1, 1], [1, 1])


async def test_only_a_confirmation_that_names_a_hold_ends_it(rolled_back):
    node, word = rolled_back, rolled_back.words()
    for hold in ("", "", "hold-other"):
        refused = (await node.requests.apply(confirm=True, hold=hold))["refused"]
        assert f"`keepalive-ctl reload --confirm {word}`" in refused["remedy"]
    assert (await node.requests.preview(hold=word))["refused"] is None
    assert (await node.requests.review(SharedTexts({}), word)).refusal == ""
    await node.runtime.life_cycle.recall()  # as after a restart
    await node.requests.apply(confirm=True, hold=f"hold-other,{word}")
    assert node.running() == [2, 1]

    await node.requests.rollback(1)
    assert (await node.requests.apply(confirm=True, hold=word))["refused"]


async def test_the_word_of_a_hold_accepts_no_other_reason(rolled_back):
    rolled_back.edit("shop", 2, "wrong\n")
    request = ReloadRequest(hold_words=(rolled_back.words(),))
    assert "wrong" in (await rolled_back.requests.submit(request).result()).failure


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["accept", "word", "revert", "delete"])
async def test_a_trial_that_cannot_repeat_the_failed_test_applies_nothing(node, way_out):
    denied = (("clients_denied", "TCP 192.0.2.10:81"),)
    node.edit("blog", 2)
    node.edit("shop", 2)
    await node.try_files(TrialResult("clients are denied", effects=denied, tests=denied))
    node.edit("shop", 3)
    for _ in range(2):
        status = await node.requests.try_files(1, confirm=False)
        assert "TCP 192.0.2.10:81 has no clients" in status["trial"]["failure"]
        assert (status["state"], node.running(), node.at_start()) == ("failed", [1, 1], [1, 1])
    assert len(node.accepted) == 1

    node.edit("blog", 1 if way_out == "revert" else 2)
    if way_out == "delete":
        (node.directory / "team-blog.conf").unlink()
    await node.try_files(TrialResult(), accept=way_out == "accept", hold=node.words() * (way_out == "word"))
    assert node.running()[-1] == 3


@pytest.mark.slow
async def test_damage_that_runs_for_the_sake_of_other_nodes_is_critical_until_it_is_corrected(
    node, monkeypatch
):
    def critical():
        return [
            each.kind for each in node.runtime.components.problems() if each.severity is Severity.CRITICAL
        ]

    monkeypatch.setattr(sys, "argv", ["/usr/sbin/keepalived"])
    blog, shop = service("blog", 2), service("shop", 2)
    announcer = "bgp_announcer {\nprefix 192.0.2.11/32\n}\n"
    node.edit("blog", 1, before=announcer + blog.replace("192.0.2.10", "192.0.2.11"))
    assert not (await node.requests.submit(ReloadRequest()).result()).failure
    (node.directory / "team-blog.conf").write_text(blog)
    damaged = shop.replace("lb_algo", "lb_alg")
    for text, expected in ((damaged, ["config_damaged"]), (f"#\n{damaged}", ["config_damaged"]), (shop, [])):
        (node.directory / "team-shop.conf").write_text(text)
        assert bool(load_at_start(node.runtime.options, read_only=True).lesser_evil) == (text == damaged)
        assert not (await node.requests.submit(ReloadRequest(is_unattended=True)).result()).failure
        assert (node.running(), critical()) == ([2, 2], expected)


PAIR = """vrrp_instance a {;interface lo;virtual_router_id 1;version 2;advert_int 1
authentication {;auth_type PASS;auth_pass first;};virtual_ipaddress {;192.0.2.10;192.0.2.11;};}
"""
PASSWORD, ADDRESS = ("first", "second"), ("192.0.2.11;", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("undone", "later", "runs"),
    [
        ((), PASSWORD, True),
        ((), ADDRESS, True),
        ((), ("advert_int 1", "advert_int 2"), True),
        ((), ("router_id 1", "router_id 2"), True),
        ((), ("interface lo", "interface lo;mcast_dst_ip 224.0.0.81"), True),
        ((), ("vrrp_instance", "global_defs {;vrrp_mcast_group4 224.0.0.81;};vrrp_instance"), True),
        ((), ("vrrp_instance", "global_defs {;vrrp_mcast_group4 224.0.0.18;};vrrp_instance"), False),
        ((), ("interface lo", "interface lo;priority 7"), False),
        ((), ("192.0.2.11", "192.0.2.1l"), False),  # damage, and no removal
        (PASSWORD, ("instance a", "instance b"), False),
        (PASSWORD, ("version 2", "version 2;version 2"), False),
        (PASSWORD, ("second", "third"), True),
        (PASSWORD, ADDRESS, True),
        (ADDRESS, ("instance a", "instance b"), False),
        (ADDRESS, ("192.0.2.10", "192.0.2.12"), True),
    ],
)
async def test_a_hold_yields_to_a_fight_that_was_not_taken_back(node, monkeypatch, undone, later, runs):
    def write(text, weight):
        node.edit("blog", weight, before=text.replace(";", "\n"))

    def critical():
        problems = node.runtime.components.problems()
        return [each.kind for each in problems if each.severity is Severity.CRITICAL and "hold" in each.kind]

    monkeypatch.setattr(sys, "argv", ["/usr/sbin/keepalived"])
    node.runtime.history.generations.kept = 10
    write(PAIR, 1)
    await node.confirm()
    text = PAIR.replace(*undone) if undone else PAIR
    write(text, 2)
    await node.reload()
    await node.requests.rollback(2)
    write(text.replace(*later), 2)

    started = load_at_start(node.runtime.options, read_only=True)
    assert (weights(started), bool(started.overruled_hold)) == (([2, 1], True) if runs else ([1, 1], False))
    assert (node.at_start(is_upgrade=True), await node.reload()) == ([1, 1], "rolled_back")
    for _ in range(2):
        await node.requests.apply(confirm=False, unattended=True)
        assert (node.running(), critical()) == (([2, 1], ["hold_overruled"]) if runs else ([1, 1], []))
    await node.reload()
    assert critical() == []


async def test_a_fight_that_was_reverted_is_new_when_it_comes_again(node):
    node.runtime.history.generations.kept = 10
    first = PAIR.replace(";", "\n")
    for weight, text in enumerate((first, first.replace(*PASSWORD)), 1):
        node.edit("blog", weight, text)
        await node.confirm()
    await node.requests.rollback(2)
    node.edit("blog", 2, first)
    assert await node.reload() == "rolled_back"
    node.edit("blog", 2, first.replace(*PASSWORD))
    assert node.at_start() == [2, 1]


@pytest.mark.parametrize("is_taken_back", [True, False])
async def test_a_rollback_in_two_steps_holds_the_fights_of_both(node, is_taken_back):
    node.runtime.history.generations.kept = 10
    first = PAIR.replace(";", "\n")
    renamed = first.replace("instance a", "instance b")
    last = renamed.replace(*PASSWORD)
    for weight, text in enumerate((first, renamed, last if is_taken_back else renamed), 1):
        node.edit("blog", weight, text)
        await node.confirm()
    await node.requests.rollback(3)
    node.edit("blog", 3, f"# a comment\n{last}")
    await node.requests.rollback(2)
    assert node.at_start() == [1 if is_taken_back else 3, 1]


async def test_an_overruled_hold_is_reported_after_further_restarts_until_a_person_reloads(tmp_path):
    node, reported = Node(tmp_path), []
    options = Options(state_directory=str(tmp_path / "state"))
    for start in range(4):
        async with run_daemon(node.main, sockets=False, options=options, strict=False) as daemon:
            node.runtime, node.requests = daemon.runtime, daemon.runtime.backend.config_state()
            reported.append("hold_overruled" in {each.kind for each in node.runtime.components.problems()})
            if start == 0:
                node.edit("blog", 2)
                await node.requests.rollback(1)
                node.main.write_text("# retired\n")
            elif start == 2:
                await node.reload()
    assert reported == [False, True, True, False]


async def test_a_hold_of_an_earlier_release_names_what_runs(rolled_back):
    file = rolled_back.directory / "state/config/held.json"
    (hold,) = json.loads(file.read_text())["edits"]
    stored = {name: hold[name] for name in ("state", "edit", "before", "why", "effects")}
    file.write_text(json.dumps({"format_version": 1, "edits": [stored, {**stored, "state": "refused"}]}))
    rolled_back.edit("blog", 3)
    assert rolled_back.at_start() == [1, 1]
    await rolled_back.runtime.life_cycle.recall()
    assert (await rolled_back.signal()).endswith("real_server 10.0.0.1 80: weight 1 -> 2")
    rolled_back.edit("blog", 1, "# a comment\n")
    assert load_at_start(rolled_back.runtime.options, read_only=True).instead_of is None


async def test_a_hold_shows_no_password(node):
    instance = "vrrp_instance a {\ninterface lo\nvirtual_router_id 1\n"
    instance += "authentication {\nauth_type PASS\nauth_pass %s\n}\n}\n"
    node.edit("blog", 1, instance % "Xyzzy1")
    await node.confirm()
    node.edit("blog", 1, instance % "Xyzzy2")
    await node.try_files(FAILURE)
    refusal = await node.signal()
    assert ("authentication" in refusal, "Xyzzy" in refusal) == (True, False)


@pytest.mark.slow
async def test_a_reload_says_that_the_kernel_has_refused_a_step(node, monkeypatch):
    monkeypatch.setattr(node.runtime.reloader, "apply", mock.AsyncMock(return_value="add 10.0.0.1:80: EPERM"))
    status = await node.requests.apply(confirm=False)
    assert status["warnings"] == [f"{NOT_IN_EFFECT}: the kernel has refused a step: add 10.0.0.1:80: EPERM"]
    assert report_result(status, Namespace(trial=None, json=True)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("origin", VersionOrigin)
async def test_an_edit_that_overwrites_an_arriving_version_does_not_run_in_its_place(node, origin):
    node.edit("shop", 3)
    path, version = str(node.directory / "team-shop.conf"), service("shop", 2).encode()
    shared = SharedFile(SharedTexts({path: version}), mock.AsyncMock(return_value=True), origin)
    await node.requests.submit(ReloadRequest(shared=shared)).result()
    assert node.running() == [1, 2]
