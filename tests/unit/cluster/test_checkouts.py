"""`cluster config put DIRECTORY`, what no `put` may overwrite, and how what was taken back stays back."""

import asyncio
import json
import re
import shutil
from unittest import mock

import pytest
from lab.repositories import (
    ADDRESSES,
    BROKEN_PORT,
    SIDE,
    Repository,
    team_text,
    write_installation,
    write_teams,
)
from operating import ctl, membership, until, view

from keepalive_py.cli.commands.daemon import checkout as reading
from keepalive_py.cli.commands.daemon import cluster_config
from keepalive_py.cluster import publisher as publisher_module
from keepalive_py.control.http.caller import Caller, Role
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.http.resource import Call
from keepalive_py.control.reloads import ReloadRequest, TrialResult
from keepalive_py.control.resources import cluster as resources
from keepalive_py.daemon.reload.reload_checks import Validation
from keepalive_py.daemon.trial.trial import NodeTrial
from keepalive_py.errors import KeepaliveError

pytestmark = pytest.mark.slow

PATTERNS = ["keepalived.conf", "teams/*.conf"]
WRONG_SERVER = team_text("blog", servers=(1, 2, 3))
HARMFUL = team_text("blog", check_port=BROKEN_PORT)
OWN_TEXT = "lb2 runs a text of its own"
PAUSED = "the cluster is paused"


@pytest.fixture
def repository(tmp_path):
    return Repository.create(tmp_path / "repository")


@pytest.fixture
def form(mock_cluster, tmp_path):
    async def form(side=SIDE, names=("lb1", "lb2")):
        nodes = list(await mock_cluster(write_installation(tmp_path / "etc", side), *names))
        await until(nodes[0], lambda: all(len(view(node)["nodes"]) == len(names) for node in nodes))
        return nodes

    return form


@pytest.fixture
async def cluster(form, repository):
    """Two nodes whose version 1 is the first commit."""
    nodes = await form()
    await put(nodes[0], repository)
    return nodes


async def config(node, *words, status=0):
    result = await ctl(node, "cluster", "config", *map(str, words), status=status)
    return result.stdout + result.stderr


async def put(node, *words, status=0):
    return await config(node, "put", *words, status=status)


async def refused(node, *words):
    before = view(node)["newest_version"]["number"]
    output = await put(node, *words, status=1)
    assert view(node)["newest_version"]["number"] == before, output
    return output


def word_in(output):
    return re.search(r"--confirm (\S+)`", output)[1]


async def confirm(node, *words, status=0):
    """Publish files that need the word."""
    return await put(node, *words, "--confirm", word_in(await refused(node, *words)), status=status)


def edit(node, **texts):
    write_teams(node.config_file.parent, **texts)


async def run_edit(cluster, node, **texts):
    edit(node, **texts)
    await ctl(node, "reload", "--preview", status=1)
    await ctl(node, "reload", "--confirm")
    await node.advance(3)
    assert view(cluster[0])["nodes"][node.name]["version_differs"]


async def weights(nodes, team):
    """Return the weights of a team's servers, which must be the same on all nodes."""
    first, *others = [(await node.table()).get(f"TCP {ADDRESSES[team]}:80", {}) for node in nodes]
    assert others == [first] * len(others)
    return list(first.values())


def fail_checks_of_the_broken_port(nodes):
    """The kit's servers answer on any port, so the trial's verdict is given here."""

    async def watch(_trial, _seconds, accepted=()):
        await asyncio.sleep(1)
        texts = (text for node in nodes for text in node.runtime.running.loaded.capture.texts.values())
        effect = ("quorum_lost", "blog")
        if any(b"connect_port %d" % BROKEN_PORT in text for text in texts) and effect not in accepted:
            return TrialResult("the blog has no server", effects=(effect,), tests=(effect,))
        return TrialResult()

    return mock.patch.object(NodeTrial, "watch", watch)


# ---------------------------------------------------------------- publishing


async def test_a_checkout_is_previewed_published_and_named_in_the_history(cluster, repository):
    first, second = cluster
    assert await config(second, "diff", repository) == ""
    commit = repository.commit(shop=team_text("shop", 5), wiki=team_text("wiki"))
    shown = await config(second, "diff", repository, status=1)
    assert "+        weight 5" in shown
    assert "wiki.conf is new" in shown

    with mock.patch.object(NodeTrial, "watch", side_effect=slow_trial) as watch:
        await put(second, repository, "--no-wait")
        await until(second, lambda: watch.called)
        assert not (first.config_file.parent / "teams/wiki.conf").exists()  # it is not its turn yet
        assert "version 2 has these files already" in await put(first, repository)
    assert (await weights(cluster, "shop"), await weights(cluster, "wiki")) == ([5, 5], [1, 1])
    assert f"commit {commit[:10]}" in (await config(first, "history")).splitlines()[0]
    assert json.loads(await put(first, repository, "--json"))["number"] == 2

    repository.commit(wiki=None)
    assert "would remove teams/wiki.conf" in await refused(first, repository)
    await put(first, repository, "--yes")
    assert await weights(cluster, "wiki") == []


async def slow_trial(*_):
    return await asyncio.sleep(5, TrialResult())


async def test_a_repetition_does_not_wait_for_a_first_node_that_is_away(cluster, repository):
    repository.commit(shop=team_text("shop", 5))
    with mock.patch.object(NodeTrial, "watch", side_effect=slow_trial):
        await put(cluster[0], repository, "--no-wait")
        await cluster[0].stop()
    await until(cluster[1], lambda: view(cluster[1])["missing_nodes"])
    assert "waits for its first node lb1" in await refused(cluster[1], repository)


async def test_an_invalid_checkout_leaves_no_trace_on_the_node(cluster, repository):
    repository.commit(shop=team_text("shop").replace("weight", "wieght"))
    assert "`wieght` is not a keyword" in await refused(cluster[0], repository)
    assert "would be refused" in await config(cluster[0], "diff", repository, status=1)
    assert cluster[0].runtime.life_cycle.state.value == "accepted"
    await config(cluster[0], "diff")


async def test_shared_files_elsewhere_stay_and_the_side_file_is_never_taken(form, repository, tmp_path):
    (other := tmp_path / "other.conf").write_text("# published\n")
    lines = f"config_file /etc/keepalived/*.conf\n    config_file {other}"
    first, second = await form(SIDE.replace("config_file /etc/keepalived/keepalived.conf", lines))
    await put(first)
    other.write_text("# an edit\n")
    (repository.path / "keepalive_py.conf").write_text("# for the tests\n")
    repository.commit(shop=team_text("shop", 5))
    await put(first, repository)
    assert await config(first, "get", "--file", other) == "# published\n"
    assert "cluster {" in second.config_file.with_name("keepalive_py.conf").read_text()


async def test_a_directory_without_git_can_be_published_again_and_again(form, repository):
    nodes = await form()
    shutil.rmtree(repository.path / ".git")
    for weight in (2, 3):
        write_teams(repository.path, shop=team_text("shop", weight))
        await put(nodes[0], repository)
    assert await weights(nodes, "shop") == [3, 3]


@pytest.mark.parametrize("handler", [resources.publish, resources.preview_checkout])
async def test_no_token_can_send_a_checkout(handler):
    host = mock.Mock()
    with pytest.raises(ApiError, match="a token cannot"):
        await handler(Call(host, Caller("root", Role.OPERATOR, is_token=True), body={"checkout": "0" * 32}))
    assert host.mock_calls == []


@pytest.mark.parametrize("name", ["../x.conf", "/etc/x.conf", "teams/../../x.conf", "other.txt"])
async def test_the_daemon_takes_only_the_files_that_it_shares(cluster, repository, name):
    read = reading.read_checkout(str(repository), PATTERNS)
    read.files[name] = b""
    with mock.patch.object(reading, "read_checkout", return_value=read):
        assert "no `config_file` of this node matches" in await refused(cluster[0], repository)


@pytest.mark.parametrize(
    ("link", "target"),
    [
        ("teams/x.conf", "../../secret"),
        ("teams/x.conf", "../.git/config"),
        ("teams", ".."),
        ("teams/x.conf", "/no"),
    ],
)
def test_a_link_must_not_leave_the_directory(repository, link, target):
    repository.path.with_name("secret").write_text("x")
    shutil.rmtree(repository.path / link, ignore_errors=True)
    (repository.path / link).symlink_to(target)
    with pytest.raises(KeepaliveError, match="leads out of the checkout"):
        reading.read_checkout(str(repository), PATTERNS)


def test_only_changes_that_reach_the_version_count_as_uncommitted(repository):
    def uncommitted(directory=repository.path, patterns=PATTERNS):
        return sorted(reading.read_checkout(str(directory), patterns).uncommitted)

    (repository.path / "wiki.txt").write_text("# one\n")
    (repository.path / "teams/wiki.conf").symlink_to("../wiki.txt")
    repository.commit()
    (repository.path / "README").write_text("x")
    assert uncommitted() == []
    (repository.path / "wiki.txt").write_text("# two\n")
    write_teams(repository.path, blog=None, new="#\n")
    assert uncommitted() == ["teams/blog.conf", "teams/new.conf", "wiki.txt"]
    (repository.path / "teams/wiki.conf").unlink()
    assert uncommitted(repository.path / "teams", ["*.conf"]) == ["blog.conf", "new.conf", "wiki.conf"]


def test_a_sparse_clone_is_not_its_commit(repository):
    repository.git("sparse-checkout", "set", "--no-cone", "/keepalived.conf", "/teams/shop.conf")
    with pytest.raises(KeepaliveError, match=r"lacks teams/blog\.conf.*git sparse-checkout disable"):
        reading.read_checkout(str(repository), PATTERNS)


def test_a_submodule_must_be_checked_out(repository, tmp_path):
    teams = Repository.create(tmp_path / "other")
    repository.git("-c", "protocol.file.allow=always", "submodule", "add", "-q", str(teams), "more")
    repository.commit()
    patterns = [*PATTERNS, "more/teams/*.conf"]
    assert "more/teams/shop.conf" in reading.read_checkout(str(repository), patterns).files
    clone = repository.clone("clone")
    with pytest.raises(KeepaliveError, match=r"lacks more.*git submodule update --init"):
        reading.read_checkout(str(clone), patterns)
    assert not reading.read_checkout(str(clone), PATTERNS).uncommitted


def test_the_refusal_of_a_clone_of_another_user_has_the_remedy_of_git(repository, monkeypatch):
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    with pytest.raises(KeepaliveError, match=r"cannot read the commit.*safe\.directory"):
        reading.read_checkout(str(repository), PATTERNS)


def test_a_wrong_directory_is_no_empty_version(tmp_path):
    for patterns, message in ((PATTERNS, "lacks keepalived.conf"), (PATTERNS[1:], "has no file")):
        with pytest.raises(KeepaliveError, match=message):
            reading.read_checkout(str(tmp_path), patterns)


# ---------------------------------------------------------------- commits


async def test_a_checkout_must_descend_from_the_commit_of_the_cluster(cluster, repository):
    node = cluster[1]
    older = repository.clone("older")
    repository.commit(shop=team_text("shop", 5))
    await put(cluster[0], repository)
    repository.commit(blog=team_text("blog", 2))
    plain = repository.clone("plain")
    shutil.rmtree(plain.path / ".git")
    dirty = repository.clone("dirty")
    write_teams(dirty.path, blog=team_text("blog", 3))
    causes = {
        repository.clone("shallow", "--depth=1"): "shallow clone",
        plain: "in no git repository",
        dirty: "uncommitted changes in teams/blog.conf",
        older: "does not descend",
    }
    for directory, cause in causes.items():
        output = await refused(node, directory)
        assert cause in output
        assert "weight" in output  # the difference
    assert "neither --version nor --force" in await refused(node, older, "--force")

    # The word is good for these files against this version, and for nothing else.
    await refused(node, dirty, "--confirm", word_in(output))
    await put(node, older, "--confirm", word_in(output))
    await put(node, repository)
    await refused(node, older, "--confirm", word_in(output))


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_two_pipelines_at_once_end_with_the_newer_commit(cluster, repository, order):
    repository.commit(shop=team_text("shop", 5))
    clones = [repository.clone("older"), repository]
    repository.commit(shop=team_text("shop", 6), blog=team_text("blog", 6))
    jobs = {n: cluster[n].start_ctl("cluster", "config", "put", str(clones[n])) for n in order}
    await until(cluster[0], lambda: all(job.done() for job in jobs.values()))
    assert [jobs[n].result().status for n in (0, 1)] == [1, 0]
    assert await weights(cluster, "shop") == await weights(cluster, "blog") == [6, 6]


# ---------------------------------------------------------------- changes on nodes


@pytest.mark.parametrize("is_copied", [True, False], ids=["copied", "changed further"])
async def test_a_checkout_needs_each_file_that_a_node_has_published(cluster, repository, is_copied):
    first, second = cluster
    fix = team_text("blog", servers=(1,))
    edit(second, blog=fix)
    await put(second)
    repository.commit(shop=team_text("shop", 5))
    output = await refused(first, repository)
    assert "lacks teams/blog.conf as in version 2" in output
    assert "+ virtual_server 192.0.2.11 80 TCP: real_server 10.0.0.2" in output
    repository.commit(blog=fix)
    if is_copied:
        await put(first, repository)
    else:
        repository.commit(blog=team_text("blog"))
        await confirm(first, repository)
    assert await weights(cluster, "shop") == [5, 5]


@pytest.mark.parametrize("words", [("undo",), ("put", "--version", "1")], ids=" ".join)
async def test_going_back_spares_a_node_with_its_own_text_and_says_how_to_reach_it(cluster, words):
    first, second = cluster
    edit(first, blog=team_text("blog", 3))
    await put(first)
    await run_edit(cluster, second, shop=team_text("shop", 4))
    output = await config(first, *words, status=1)
    assert (await weights([first], "blog"), await weights([second], "shop")) == ([1, 1], [4, 4])
    assert "is based on version 2" in await refused(second)  # its files lack what it has left out

    await put(first, "--version", 3, "--confirm", word_in(output))
    assert await weights(cluster, "blog") == await weights(cluster, "shop") == [1, 1]


@pytest.mark.parametrize("publisher", [0, 1])
async def test_only_the_same_text_replaces_an_edit_that_runs_without_a_word(cluster, repository, publisher):
    first, second = cluster
    fix = team_text("blog", servers=(1,))
    await run_edit(cluster, second, blog=fix)
    assert OWN_TEXT in await refused(cluster[publisher], repository)  # also as a repetition
    edit(first, shop=team_text("shop", 5))
    assert OWN_TEXT in await refused(first, "--force")
    edit(first, shop=team_text("shop"))

    repository.commit(blog=fix)
    await put(cluster[publisher], repository)
    assert await weights(cluster, "blog") == [1]
    assert list(membership(second).problems()) == []


async def test_an_edit_that_runs_is_dropped_by_its_word(cluster, repository):
    first, second = cluster
    await run_edit(cluster, second, wiki=team_text("wiki"))
    word = word_in(await refused(first, repository))
    await run_edit(cluster, second, wiki=team_text("wiki"), blog=None)
    word = word_in(await refused(first, repository, "--confirm", word))
    assert "the edit that ran here is saved in" in await put(first, repository, "--confirm", word)
    assert (await weights(cluster, "wiki"), await weights(cluster, "blog")) == ([], [1, 1])


async def test_a_put_is_refused_once_after_a_rollout_between_two_edits(cluster, repository):
    first, second = cluster
    edit(second, blog=WRONG_SERVER)
    repository.commit(shop=team_text("shop", 5))
    await put(second, repository)
    edit(second, blog=team_text("blog", servers=(2,)))
    assert "has replaced an edit" in await refused(second)
    edit(second, blog=team_text("blog", servers=(2, 3)))
    await put(second)
    assert list((await first.table())["TCP 192.0.2.11:80"]) == ["10.0.0.2:80", "10.0.0.3:80"]


# ---------------------------------------------------------------- undo


@pytest.mark.parametrize("doubt", ["it is not yours", "the edit of"])
async def test_an_undo_asks_if_it_may_not_be_what_its_caller_means(cluster, repository, monkeypatch, doubt):
    first, second = cluster
    repository.commit(wiki=team_text("wiki"))
    monkeypatch.setenv("SUDO_USER", "bob")
    await put(second, repository)
    if doubt == "the edit of":
        edit(first, shop="virtual_server {\n")
    else:
        monkeypatch.setenv("SUDO_USER", "ann")
    output = await config(first, "undo", status=1)
    assert all(text in output for text in (doubt, "for bob", "- virtual_server 192.0.2.12", "--yes"))

    monkeypatch.setattr(cluster_config, "has_terminal", lambda: True)
    for is_agreed, left in ((False, [1, 1]), (True, [])):
        monkeypatch.setattr(cluster_config, "agrees", lambda _, answer=is_agreed: answer)
        assert "- virtual_server 192.0.2.12" in await config(first, "undo", status=int(not is_agreed))
        assert await weights(cluster, "wiki") == left


async def test_consent_to_an_undo_covers_only_the_version_that_was_shown(cluster, repository):
    for weight in (2, 3):
        repository.commit(shop=team_text("shop", weight))
        await put(cluster[0], repository)
    with pytest.raises(ApiError, match="version 3 was published meanwhile"):
        await cluster[0].clock.run(membership(cluster[0]).undo("", "ann", number=2))


async def test_anybody_stops_a_rollout_and_its_commit_stays_out(cluster, repository, monkeypatch):
    repository.commit(blog=WRONG_SERVER)
    with mock.patch.object(NodeTrial, "watch", side_effect=slow_trial):
        await put(cluster[0], repository, "--no-wait")
        await cluster[0].advance(1)
        monkeypatch.setenv("SUDO_USER", "ann")
        assert "- virtual_server 192.0.2.11 80 TCP: real_server 10.0.0.3" in await config(cluster[1], "undo")
    assert "for ann has taken back version 2" in await refused(cluster[0], repository)


@pytest.mark.parametrize("words", [("undo",), ("put", "--version", "1")], ids=" ".join)
async def test_going_back_pauses_the_cluster_until_a_plain_revert(cluster, repository, words):
    first, second = cluster
    repository.commit()
    older = repository.clone("older")
    harmful = repository.commit(blog=WRONG_SERVER)
    await put(first, repository)
    await config(second, *words)
    assert PAUSED in (await ctl(first, "cluster", "status", "--check")).stdout

    # These equal what runs, but do not show that git is corrected.
    await put(first, older)
    await put(first)
    dirty = repository.clone("dirty")
    write_teams(dirty.path, blog=team_text("blog"))
    await confirm(first, dirty)

    other = repository.commit(shop=team_text("shop", 5))
    output = await refused(second, repository)
    assert f"has taken back version 2 (commit {harmful[:10]})" in output
    changes, taken_back = output.split("which was taken back")
    assert ("weight 1 -> 5" in changes, "weight 1 -> 5" in taken_back) == (True, False)
    assert "+ virtual_server 192.0.2.11 80 TCP: real_server 10.0.0.3" in taken_back

    repository.git("revert", "--no-edit", other, harmful)
    await put(first, repository)
    assert PAUSED not in (await ctl(first, "cluster", "status")).stdout
    repository.commit(blog=WRONG_SERVER)  # after the revert, this is a new decision
    await put(first, repository)


async def test_a_partial_revert_needs_the_word_which_ends_the_pause(cluster, repository):
    node = cluster[0]
    repository.commit(blog=WRONG_SERVER, shop=team_text("shop", 5))
    await put(node, repository)
    assert PAUSED in await config(node, "undo")
    repository.commit(shop=team_text("shop"))
    word = word_in(await refused(node, repository))
    repository.commit(blog=team_text("blog"), shop=team_text("shop", 5))
    await refused(node, repository, "--confirm", f"{word},resumes")
    await confirm(node, repository)
    repository.commit(shop=team_text("shop", 6))
    await put(node, repository)


async def test_after_an_undo_the_files_of_any_node_need_the_word(cluster):
    first, second = cluster
    edit(first, blog=WRONG_SERVER)
    await put(first)
    await config(second, "undo")
    await put(first)
    edit(second, shop=team_text("shop", 5))
    assert PAUSED in await refused(second, "--force")
    await confirm(second)
    edit(first, shop=team_text("shop", 6))
    await put(first)


async def test_a_restored_etcd_does_not_end_a_pause(cluster, repository):
    node = cluster[0]
    etcd = node.environment.etcd
    backup = etcd.backup()
    repository.commit(blog=WRONG_SERVER)
    await put(node, repository)
    await config(node, "undo")
    etcd.set_down(membership(node).block.endpoints)
    etcd.restore(backup)
    await node.advance(20)
    repository.commit(shop=team_text("shop", 5))
    assert "etcd has lost version 2" in await refused(node, repository)
    repository.commit(blog=team_text("blog"))
    await confirm(node, repository)
    repository.commit(shop=team_text("shop", 6))
    await put(node, repository)


# ---------------------------------------------------------------- failed trials


async def test_a_failed_commit_is_tried_again_but_not_for_the_commit_of_another_team(cluster, repository):
    first, second = cluster
    harmful = repository.commit(blog=HARMFUL)
    with fail_checks_of_the_broken_port(cluster), mock.patch.object(NodeTrial, "require", return_value=""):
        assert "the blog has no server" in await put(first, repository, status=1)
        await config(first, "diff")  # its files are restored
        assert "leave out --at-once" in await refused(second, repository, "--at-once")
        assert "the blog has no server" in await put(first, repository, status=1)

        innocent = repository.commit(shop=team_text("shop", 5))
        output = await refused(first, repository, "--accept")
        assert f"(commit {harmful[:10]}) has failed its trial" in output
        output += await confirm(first, repository, status=1)
        repository.commit(shop=team_text("shop", 6))
        output += await refused(first, repository)
        assert innocent[:10] not in re.sub(r"is published.*", "", output)

        repository.commit(shop=team_text("shop", 5))
        await put(first, repository, "--accept")
    assert await weights(cluster, "shop") == [5, 5]


async def test_a_further_attempt_cannot_be_overtaken_at_once(cluster, repository):
    first, second = cluster
    repository.commit(blog=HARMFUL)
    with fail_checks_of_the_broken_port(cluster):
        await put(first, repository, status=1)
    with mock.patch.object(NodeTrial, "watch", side_effect=slow_trial):
        with mock.patch.object(NodeTrial, "require", return_value=""):
            await put(first, repository, "--no-wait")
            await first.advance(1)
        repository.commit()
        assert "leave out --at-once" in await refused(second, repository, "--at-once")


async def test_a_version_that_all_nodes_have_passed_still_gets_its_trial(cluster, repository):
    first, _ = cluster
    repository.commit(blog=HARMFUL)
    with fail_checks_of_the_broken_port(cluster), mock.patch.object(NodeTrial, "require", return_value=""):
        await put(first, repository, status=1)
        for node in cluster:
            await run_edit(cluster, node, shop=team_text("shop", 4))
        word = word_in(await put(first, "--version", 2, status=1))
        await first.advance(3)
        assert "the blog has no server" in await put(first, "--version", 3, "--confirm", word, status=1)
        assert await weights(cluster, "shop") == [4, 4]

        await put(first, "--version", 1, "--confirm", word_in((await ctl(first, "cluster", "status")).stdout))
    assert await weights(cluster, "shop") == [1, 1]


async def test_a_failed_test_must_be_repeated_on_the_node_that_has_shown_the_harm(cluster, repository):
    first, second = cluster
    repository.commit(blog=HARMFUL)
    with fail_checks_of_the_broken_port([second]):
        await put(second, repository, status=1)
    repository.commit(blog=team_text("blog", 2))
    with mock.patch.object(NodeTrial, "require", return_value="it has no clients now") as require:
        output = await put(first, repository, status=1)
        assert "lb1 runs it" in output
        assert "it has no clients now" in " ".join(output.split())
        assert [call.args[0] for call in require.call_args_list] == [[("quorum_lost", "blog")]]
        await put(first, repository, "--accept")
        repository.commit(shop=team_text("shop", 5))
        await put(first, repository)


async def test_accept_waives_the_test_of_the_nodes_own_hold_after_another_edit(cluster):
    first, _ = cluster
    edit(first, blog=HARMFUL)
    with fail_checks_of_the_broken_port([first]):
        await put(first, status=1)
    with mock.patch.object(NodeTrial, "require", return_value="it has no clients now"):
        edit(first, blog=team_text("blog", 4))
        await put(first, status=1)
        edit(first, blog=team_text("blog", 5))
        await put(first, "--accept")
    assert await weights(cluster, "blog") == [5, 5]


# ---------------------------------------------------------------- rollbacks of single nodes


@pytest.fixture
async def rolled_back(cluster, repository):
    """Version 2 has added the wiki, and lb2 has gone back to the text of version 1."""
    repository.commit(wiki=team_text("wiki"))
    await put(cluster[0], repository)
    await ctl(cluster[1], "config", "rollback", "1")
    await cluster[1].advance(3)
    return cluster


async def test_a_rolled_back_node_needs_the_word_for_any_other_text(rolled_back, repository):
    first, second = rolled_back
    repository.commit(shop=team_text("shop", 5))
    output = await refused(first, repository)
    assert f"{OWN_TEXT}, that of version 1" in output
    assert "+ virtual_server 192.0.2.12" in output.split("which was taken back")[1]
    await put(second, repository, "--confirm", word_in(output))
    assert await weights(rolled_back, "wiki") == [1, 1]
    assert second.runtime.life_cycle.holds == []


async def test_a_revert_reaches_a_rolled_back_node_without_a_word(rolled_back, repository):
    repository.commit(wiki=None)
    await put(rolled_back[0], repository, "--yes")
    await rolled_back[0].advance(3)
    await ctl(rolled_back[0], "cluster", "status", "--check")


async def test_a_rolled_back_node_that_was_away_stays_behind_until_its_hold_ends(rolled_back, repository):
    first, second = rolled_back
    await second.stop()
    await first.advance(3)
    repository.commit(shop=team_text("shop", 5))
    await put(first, repository)
    await second.start()
    await first.advance(5)
    assert (await weights([second], "wiki"), await weights([second], "shop")) == ([], [1, 1])
    assert OWN_TEXT in (await ctl(first, "cluster", "status", "--check", status=1)).stdout

    await ctl(second, "reload", "--confirm", view(first)["nodes"]["lb2"]["hold"])
    await first.advance(5)
    assert await weights(rolled_back, "shop") == [5, 5]  # it was merely behind then


async def test_a_word_of_0_12_does_not_name_a_node_that_was_away(rolled_back, repository):
    """That release stores whatever word its caller has passed, and has shown only the present nodes."""
    first, second = rolled_back
    await second.stop()
    await first.advance(3)
    repository.commit(shop=team_text("shop", 5))
    with mock.patch.object(publisher_module, "HOLD_WORD", ""):
        await put(first, repository, "--confirm", "put-123456")
    await second.start()
    await first.advance(5)
    assert await weights([second], "wiki") == []

    await put(first, "--version", 3, "--confirm", word_in((await ctl(first, "cluster", "status")).stdout))
    assert await weights(rolled_back, "wiki") == [1, 1]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=["there", "on a later node"])
async def test_a_node_returns_to_its_own_text_if_the_version_that_names_it_fails(
    rolled_back, repository, order
):
    publisher, last = (rolled_back[index] for index in order)
    verdicts = [TrialResult(), TrialResult("harmful")]
    repository.commit(shop=team_text("shop", 5))
    with mock.patch.object(NodeTrial, "watch", side_effect=verdicts):
        assert f"{last.name}: harmful" in await confirm(publisher, repository, status=1)
    first, second = rolled_back
    await second.stop()
    await second.start()
    await first.advance(5)
    assert view(first)["newest_version"]["is_complete"]
    assert (await weights([first], "wiki"), await weights([second], "wiki")) == ([1, 1], [])
    assert await weights(rolled_back, "shop") == [1, 1]
    assert OWN_TEXT in await refused(first, repository)


async def test_a_node_returns_to_its_own_text_if_that_version_has_failed_in_its_absence(
    rolled_back, repository
):
    first, second = rolled_back
    repository.commit(shop=team_text("shop", 5))
    with mock.patch.object(NodeTrial, "watch", side_effect=slow_trial):
        await confirm(second, repository, "--no-wait")
        await until(first, lambda: view(first)["nodes"]["lb1"]["version_on_trial"])
        await second.stop()
        await config(first, "undo")
    repository.commit(shop=team_text("shop", 6))
    await confirm(first, repository)
    await second.start()
    await first.advance(5)
    assert (await weights([second], "wiki"), await weights([second], "shop")) == ([], [1, 1])


async def test_an_undo_fails_while_a_node_cannot_write_its_own_text_back(rolled_back, repository):
    first, second = rolled_back
    repository.commit(shop=team_text("shop", 5))
    with mock.patch.object(NodeTrial, "watch", side_effect=slow_trial):
        await confirm(second, repository, "--no-wait")
        await until(first, lambda: view(first)["nodes"]["lb1"]["version_on_trial"])
        second.fill_disk()
        await config(first, "undo", status=1)
    second.recover_disk()
    await first.advance(20)
    assert (await weights([second], "wiki"), await weights([second], "shop")) == ([], [1, 1])


async def test_a_node_guards_an_edit_on_trial_that_the_publisher_has_not_seen(cluster, repository):
    first, second = cluster
    repository.commit(shop=team_text("shop", 5))
    with mock.patch.object(NodeTrial, "watch", side_effect=slow_trial):
        publishing = first.start_ctl("cluster", "config", "put", str(repository))
        await first.advance(3)
        edit(second, wiki=team_text("wiki"))
        second.runtime.life_cycle.submit(ReloadRequest(trial_seconds=5))
        result = await first.clock.run(publishing)
        await first.advance(10)
    assert (result.status, "put --version 2 --confirm put-" in result.stderr) == (1, True)
    assert (await weights([first], "shop"), await weights([second], "wiki")) == ([5, 5], [1, 1])


async def test_a_node_keeps_its_edit_if_the_version_that_it_has_made_of_it_fails(cluster):
    first, second = cluster
    await run_edit(cluster, first, wiki=team_text("wiki"))
    with mock.patch.object(second.runtime.life_cycle, "judge", return_value=Validation("not here")):
        await put(first, "--at-once", "--no-wait")
        await until(first, lambda: view(first)["newest_version"]["number"] == 3)
    await first.advance(10)
    assert await weights([first], "wiki") == [1, 1]
    assert view(second)["own_texts"]["nodes"] == ["lb1"]


async def test_a_full_disk_records_nothing(cluster, repository):
    first, second = cluster
    repository.commit(shop=team_text("shop", 5))
    second.fill_disk()
    await put(first, repository, status=1)
    second.recover_disk()
    assert "warning" not in await put(first, repository, "--at-once")
    assert await weights(cluster, "shop") == [5, 5]
