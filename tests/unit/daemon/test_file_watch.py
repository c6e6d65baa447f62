"""The watch tells of a change of the configuration, once, and of nothing else."""

# ruff: noqa: ASYNC240  # the files are small, and what the test is about
from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from until import until

from keepalive_py.daemon.reload import watch_delays
from keepalive_py.daemon.reload.file_signatures import TICK
from keepalive_py.daemon.reload.file_watch import FileWatch

QUIET = 0.05
LONG = 5.0  # a limit, not a wait


class Watched:
    def __init__(self) -> None:
        self.changes = 0
        self.troubles: list[str] = []
        self.heard = asyncio.Event()
        self.watch = FileWatch(self.changed, self.troubles.append, quiet=QUIET, poll=QUIET)

    def changed(self) -> None:
        self.changes += 1
        self.heard.set()

    async def change(self) -> None:
        await asyncio.wait_for(self.heard.wait(), LONG)
        self.heard.clear()

    async def nothing(self, marker: Path) -> None:
        """Nothing was told until now: a change that must be told comes after it, as the first."""
        before = self.changes
        marker.write_text(str(os.urandom(4)))
        await self.change()
        assert self.changes == before + 1


@pytest.fixture
async def watched() -> AsyncIterator[Watched]:
    made = Watched()
    yield made
    made.watch.close()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    made = tmp_path / "keepalived.conf"
    made.write_text("one\n")
    return made


@pytest.mark.slow
async def test_a_file_that_is_written_is_told(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])

    file.write_text("two\n\n")

    await watched.change()


@pytest.mark.slow
async def test_a_file_that_is_renamed_into_place_is_told(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])

    for text in ("two\n", "three\n"):
        fresh = file.with_suffix(".new")
        fresh.write_text(text)
        fresh.rename(file)
        await watched.change()


async def test_a_file_above_the_target_of_a_link_is_told(
    watched: Watched, file: Path, tmp_path: Path
) -> None:
    (tmp_path / "lb1").mkdir()
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/link").symlink_to("../lb1")
    watched.watch.configure([f"{tmp_path}/etc/link/../{file.name}"])

    file.write_text("two\n\n")

    await watched.change()


async def test_the_working_directory_is_no_pattern(watched: Watched, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "lb[1]").mkdir()
    monkeypatch.chdir(tmp_path / "lb[1]")
    watched.watch.configure(["*.conf"])

    Path("new.conf").write_text("one\n")

    await watched.change()


@pytest.mark.slow
async def test_a_file_that_goes_and_returns_is_told(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])

    file.unlink()
    await watched.change()
    file.write_text("again\n")
    await watched.change()


@pytest.mark.slow
async def test_many_writes_at_once_are_one_change(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])

    for number in range(20):
        file.write_text("x" * number)
    await watched.change()
    await watched.nothing(file)


@pytest.mark.slow
async def test_other_files_of_the_directory_are_not_told(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])

    (file.parent / "other").write_text("noise")
    file.read_text()

    await watched.nothing(file)


@pytest.mark.slow
async def test_a_file_that_appears_under_a_pattern_is_told(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file), str(file.parent / "conf.d" / "*.conf"), str(file.parent / "*.inc")])

    (file.parent / "new.inc").write_text("x")

    await watched.change()


@pytest.mark.slow
async def test_a_swapped_link_is_told(watched: Watched, tmp_path: Path) -> None:
    """As a mounted ConfigMap does it: file -> ..data/file, ..data -> a directory per version."""
    for version in ("v1", "v2"):
        (tmp_path / version).mkdir()
        (tmp_path / version / "keepalived.conf").write_text(version)
    (tmp_path / "..data").symlink_to("v1")
    (tmp_path / "keepalived.conf").symlink_to("..data/keepalived.conf")
    watched.watch.configure([str(tmp_path / "keepalived.conf")])

    (tmp_path / "..next").symlink_to("v2")
    (tmp_path / "..next").rename(tmp_path / "..data")

    await watched.change()
    assert (tmp_path / "keepalived.conf").read_text() == "v2"
    (tmp_path / "v2" / "keepalived.conf").write_text("v2 edited")
    await watched.change()


async def test_only_what_changes_after_follow_counts(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])
    file.write_text("read by a reload already\n")
    watched.watch.configure([str(file)])

    await watched.nothing(file)


@pytest.mark.slow
async def test_a_change_while_the_files_are_read_is_told(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])

    watched.watch.mark()
    file.write_text("written after it was read\n")
    watched.watch.configure([str(file)])

    await watched.change()


@pytest.mark.parametrize("has_others", [False, True])
async def test_a_file_that_joins_a_pattern_while_the_files_are_read_is_told(watched, file, has_others):
    pattern = str(file.with_name("*.part"))
    if has_others:
        file.with_name("old.part").write_text("read\n")
    watched.watch.configure([pattern])

    watched.watch.mark()
    file.with_name("new.part").write_text("came after the pattern was expanded\n")
    watched.watch.configure([pattern])

    await watched.change()


@pytest.mark.slow
async def test_a_new_file_that_changes_while_it_is_read_is_told(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file)])
    old, half = file.with_name("old"), file.with_name("half")
    old.write_text("whole since long\n")
    await asyncio.sleep(3 * TICK / 1e9)

    watched.watch.mark()
    read = time.time_ns()
    watched.watch.configure([str(file), str(old)], read)
    await asyncio.sleep(3 * QUIET)
    assert watched.changes == 0

    watched.watch.mark()
    half.write_text("the rest came after it was read\n")
    watched.watch.configure([str(file), str(old), str(half)], read)
    await watched.change()
    await watched.nothing(file)


@pytest.mark.slow
async def test_a_change_between_reading_and_the_first_look_is_told(watched: Watched, file: Path) -> None:
    await asyncio.sleep(3 * TICK / 1e9)
    read = time.time_ns()
    file.write_text("written while the daemon started\n")
    watched.watch.configure([str(file)], read)

    await watched.change()
    await watched.nothing(file)


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["pool.inc", "*.inc"])
async def test_a_file_that_was_read_and_is_gone_at_the_first_look_is_told(watched, file, pattern):
    gone = file.with_name("pool.inc")
    await asyncio.sleep(3 * TICK / 1e9)
    watched.watch.configure([str(file), str(file.with_name(pattern))], time.time_ns(), [str(file), str(gone)])

    await watched.change()
    await watched.nothing(file)


@pytest.mark.slow
async def test_a_file_that_is_named_no_more_is_no_change(watched: Watched, file: Path) -> None:
    other = file.with_name("other")
    other.write_text("included until now\n")
    watched.watch.configure([str(file), str(other)])

    watched.watch.mark()
    watched.watch.configure([str(file)])
    await asyncio.sleep(3 * QUIET)

    await watched.nothing(file)


async def test_a_file_in_a_directory_that_does_not_exist_is_no_trouble(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file), str(file.parent / "nowhere" / "x.conf")])

    assert watched.troubles == []
    await watched.nothing(file)


@pytest.mark.slow
async def test_a_directory_that_comes_later_is_watched(watched: Watched, file: Path) -> None:
    later = file.parent / "later" / "on"
    watched.watch.configure([str(file), str(later / "*.conf")])
    later.mkdir(parents=True)
    await asyncio.sleep(4 * QUIET)
    assert watched.changes == 0

    (later / "a.conf").write_text("one\n")
    await watched.change()


@pytest.mark.slow
async def test_a_directory_that_a_pattern_leaves_open_is_watched(watched: Watched, file: Path) -> None:
    watched.watch.configure([str(file), str(file.parent / "*" / "on" / "lb.conf")])
    (file.parent / "web").mkdir()
    await asyncio.sleep(4 * QUIET)
    (file.parent / "web" / "on").mkdir()
    await asyncio.sleep(4 * QUIET)
    assert watched.changes == 0

    (file.parent / "web" / "on" / "lb.conf").write_text("one\n")
    await watched.change()


@pytest.mark.slow
async def test_a_directory_that_is_replaced_is_watched(watched: Watched, tmp_path: Path) -> None:
    directory = tmp_path / "etc"
    directory.mkdir()
    file = directory / "lb.conf"
    file.write_text("one\n")
    watched.watch.configure([str(file)])

    directory.rename(tmp_path / "old")
    await watched.change()
    directory.mkdir()
    await asyncio.sleep(4 * QUIET)
    file.write_text("two\n\n")
    await watched.change()
    await watched.nothing(file)


@pytest.mark.slow
@pytest.mark.parametrize("which", ["Observer", "BaseObserver.schedule"])
async def test_without_inotify_the_files_are_looked_at(
    which: str, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel has 128 instances for each user, and a daemon must not end for want of one."""

    def exhausted(*_: object, **__: object) -> None:
        raise OSError(errno.EMFILE, "inotify instance limit reached")

    monkeypatch.setattr(f"keepalive_py.daemon.reload.file_watch.{which}", exhausted)
    watched = Watched()
    try:
        watched.watch.configure([str(file)])
        assert "inotify instance limit reached; the configuration is looked at" in watched.troubles[0]
        file.write_text("another\n")
        await watched.change()
        await watched.nothing(file)
    finally:
        watched.watch.close()


@pytest.mark.slow
@pytest.mark.parametrize("has_leases", [True, False])
@pytest.mark.parametrize("name", ["keepalived.conf", "new.conf"])
async def test_a_change_waits_for_its_writer(watched, file, monkeypatch, has_leases, name):
    monkeypatch.setattr(watch_delays, "WRITER_WARNING", 2 * QUIET)
    if not has_leases:
        monkeypatch.setattr(watch_delays, "has_writer", lambda _: None)
    watched.watch.configure([f"{file.parent}/*.conf"])
    with file.with_name(name).open("w") as writer:
        print("# generated", file=writer, flush=True)
        await until(lambda: watched.troubles)
        assert (watched.changes, "still open for writing" in watched.troubles[0]) == (0, True)
    await watched.change()
    file.chmod(0o700)
    await watched.change()


@pytest.mark.slow
async def test_a_write_without_an_event_in_the_directory_is_told(watched: Watched, file: Path) -> None:
    """A hard link stands for a bind mount. Size and time stay, as with `cp -p` from a store of images."""
    outside = file.parent / "far/away/name"
    outside.parent.mkdir(parents=True)
    outside.hardlink_to(file)
    watched.watch.configure([str(file)])
    await watched.nothing(file)

    before = file.stat()
    outside.write_text("x" * before.st_size)
    os.utime(outside, ns=(before.st_atime_ns, before.st_mtime_ns))
    await watched.change()


@pytest.mark.slow
async def test_a_link_behind_a_link_needs_no_poll(tmp_path: Path, file: Path) -> None:
    first, middle, heard = tmp_path / "a/b/conf", tmp_path / "c/d/conf", asyncio.Event()
    for link, target in ((first, middle), (middle, file)):
        link.parent.mkdir(parents=True)
        link.symlink_to(target)
    watch = FileWatch(heard.set, pytest.fail, quiet=QUIET, poll=3600)
    try:
        watch.configure([str(first)])
        for change in (lambda: file.write_text("other"), middle.unlink):
            heard.clear()
            change()
            await asyncio.wait_for(heard.wait(), LONG)
    finally:
        watch.close()


@pytest.fixture
async def deployed(watched, tmp_path, monkeypatch):
    """Three files in conf.d, a link to a directory, are in use."""
    monkeypatch.setattr(watch_delays, "REMOVAL_TIME", 3600)
    (tmp_path / "v1").mkdir()
    (tmp_path / "conf.d").symlink_to("v1")
    files = [tmp_path / f"conf.d/{name}.conf" for name in "abc"]
    for each in files:
        each.write_text("old")
    watched.watch.configure([f"{tmp_path}/conf.d/*.conf"])
    watched.watch.on_applied(map(str, files))
    return files


async def held_back(watched, present):
    """Wait until the watch has seen just these files, and has decided to wait."""

    def has_seen():
        absence = watched.watch._missing._wait
        return absence and {Path(path) for path, each in absence.signature.items() if each} == set(present)

    await until(has_seen)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["files", "directory", "link"])
async def test_files_that_return_one_by_one_are_one_change(watched, deployed, tmp_path, how):
    if how == "files":
        for each in deployed:
            each.unlink()
    elif how == "directory":
        (tmp_path / "v1").rename(tmp_path / "old")
        (tmp_path / "v1").mkdir()
    else:
        (tmp_path / "v2").mkdir()
        (tmp_path / "conf.d").unlink()
        (tmp_path / "conf.d").symlink_to("v2")
    for count, each in enumerate(deployed):
        await held_back(watched, deployed[:count])
        assert watched.changes == 0
        each.write_text("new")
    await watched.change()
    assert sum("is gone: the reload waits" in each for each in watched.troubles) == 1


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["REMOVAL_TIME", "MAX_REMOVAL_TIME"])
async def test_a_rename_in_two_steps_arrives_as_one(watched, deployed, monkeypatch, limit):
    deployed.pop().unlink()
    await held_back(watched, deployed)
    deployed.append(deployed[0].with_name("renamed.conf"))
    deployed[-1].write_text("old")
    await held_back(watched, deployed)
    assert watched.changes == 0
    with monkeypatch.context() as patch:
        patch.setattr(watch_delays, limit, QUIET)
        await watched.change()

    watched.watch.on_applied(map(str, deployed))
    deployed[0].write_text("the old name is not waited for again")
    await watched.change()


@pytest.mark.slow
async def test_a_refused_reload_does_not_end_the_wait(watched, deployed, tmp_path):
    for each in deployed:
        each.unlink()
    await held_back(watched, [])
    watched.watch.configure([f"{tmp_path}/conf.d/*.conf"])
    deployed[0].write_text("new")
    await held_back(watched, deployed[:1])
    assert watched.changes == 0
