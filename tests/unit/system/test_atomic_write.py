"""Files are replaced as a whole, and never written where another user redirects them."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from keepalive_py.system import atomic_write
from keepalive_py.system.atomic_write import (
    ForeignFile,
    append_text,
    make_fifo,
    open_fifo,
    open_for_writing,
    others_can_write,
    write_atomic,
)


def test_a_symbolic_link_is_replaced_and_not_followed(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("precious")
    trap = tmp_path / "dump"
    trap.symlink_to(victim)
    write_atomic(str(trap), b"text")
    assert victim.read_text() == "precious"
    assert trap.read_text() == "text"
    assert not trap.is_symlink()
    assert len(list(tmp_path.iterdir())) == 2  # and no draft is left


@pytest.mark.parametrize("durable", [False, True])
def test_the_mode_is_as_asked_whatever_the_umask(tmp_path: Path, durable: bool) -> None:
    path = tmp_path / "file"
    path.write_text("old")
    before = os.umask(0o077)
    try:
        write_atomic(str(path), b"new", mode=0o644, owner=(os.geteuid(), os.getegid()), durable=durable)
    finally:
        os.umask(before)
    assert path.read_bytes() == b"new"
    assert path.stat().st_mode & 0o7777 == 0o644


def test_the_draft_of_a_killed_writer_is_replaced(tmp_path: Path) -> None:
    (tmp_path / f".file.{threading.get_native_id()}").write_text("half of")
    write_atomic(str(tmp_path / "file"), b"whole")
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {"file": b"whole"}


def test_a_failed_replacement_keeps_the_file_and_leaves_no_draft(tmp_path: Path) -> None:
    place = tmp_path / "name"
    (place / "inside").mkdir(parents=True)  # rename(2) puts no file over it
    with pytest.raises(OSError, match="name"):
        write_atomic(str(place), b"text")
    assert [each.name for each in tmp_path.iterdir()] == ["name"]


@pytest.mark.slow
def test_readers_see_one_content_or_the_other_while_threads_replace_it(tmp_path: Path) -> None:
    path = tmp_path / "file"
    contents = [character * 100_000 for character in (b"a", b"b")]
    write_atomic(str(path), contents[0])
    writers = [
        threading.Thread(target=lambda text=text: [write_atomic(str(path), text) for _ in range(50)])
        for text in contents
    ]
    for writer in writers:
        writer.start()
    while any(writer.is_alive() for writer in writers):
        assert path.read_bytes() in contents
    assert [each.name for each in tmp_path.iterdir()] == ["file"]


# A directory that others can write to, and what another user can put there. The other user is played by
# us: only root and `OTHER`, a user of these tests, are trusted then.


OTHER = 12345


@pytest.fixture
def shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where nothing that exists is ours."""
    monkeypatch.setattr(atomic_write, "_trusted_users", lambda: (OTHER,))
    (tmp_path / "precious").write_text("precious")
    directory = tmp_path / "shared"
    directory.mkdir()
    directory.chmod(0o1777)
    return directory


def plant_link(place: Path) -> None:
    place.symlink_to(place.parent.parent / "precious")


def plant_hard_link(place: Path) -> None:
    os.link(place.parent.parent / "precious", place)


def plant_file(place: Path) -> None:
    place.write_text("")


def plant_fifo(place: Path) -> None:
    os.mkfifo(place)


def plant_directory(place: Path) -> None:
    place.mkdir()


@pytest.mark.parametrize("plant", [plant_link, plant_hard_link, plant_file, plant_fifo, plant_directory])
@pytest.mark.parametrize("flags", [os.O_APPEND | os.O_CREAT, os.O_TRUNC | os.O_CREAT, 0])
def test_files_of_another_user_are_not_written_to(
    shared: Path, plant: Callable[[Path], None], flags: int
) -> None:
    place = shared / "log"
    plant(place)
    with pytest.raises(ForeignFile, match="log"):
        os.close(open_for_writing(str(place), flags))
    assert (shared.parent / "precious").read_text() == "precious"


@pytest.mark.parametrize("plant", [plant_hard_link, plant_fifo])
def test_a_file_of_ours_must_be_regular_and_have_one_name(
    shared: Path, monkeypatch: pytest.MonkeyPatch, plant: Callable[[Path], None]
) -> None:
    monkeypatch.setattr(atomic_write, "_trusted_users", lambda: (os.geteuid(),))
    plant(shared / "log")
    with pytest.raises(ForeignFile):
        os.close(open_for_writing(str(shared / "log"), os.O_RDWR))


@pytest.mark.parametrize(
    "write",
    [
        lambda path: write_atomic(path, b"text"),
        lambda path: append_text(path).close(),
        lambda path: make_fifo(path, 0o600),
        lambda path: os.close(open_fifo(path, os.O_RDWR)),
    ],
)
def test_a_directory_behind_a_link_of_another_user_is_not_written_to(
    shared: Path, write: Callable[[str], None]
) -> None:
    target = shared.parent / "target"
    target.mkdir()
    (shared / "way").symlink_to(target)
    with pytest.raises(ForeignFile, match="way"):
        write(str(shared / "way" / "file"))
    assert list(target.iterdir()) == []


def test_links_of_our_own_are_followed(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "way").symlink_to("real")
    (tmp_path / "log").symlink_to(tmp_path / "way" / "today")
    tmp_path.chmod(0o1777)
    for text in ("a", "b"):
        with append_text(str(tmp_path / "log")) as stream:
            stream.write(text)
    assert (tmp_path / "real" / "today").read_text() == "ab"
    (tmp_path / "round").symlink_to("round")
    with pytest.raises(OSError, match="symbolic"):
        open_for_writing(str(tmp_path / "round"), os.O_CREAT)


def test_the_descriptors_of_a_process_can_be_named(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    with append_text(f"/dev/fd/{writing}") as stream:
        stream.write("x")
        assert os.get_blocking(stream.fileno())
    assert os.read(reading, 9) == b"x"
    os.close(reading)
    os.close(writing)


def test_a_fifo_must_be_one_and_belong_to_the_right_user(tmp_path: Path) -> None:
    make_fifo(str(tmp_path / "fifo"), 0o600)
    os.close(open_fifo(str(tmp_path / "fifo"), os.O_RDWR, {os.geteuid()}))
    with pytest.raises(ForeignFile, match="another user"):
        open_fifo(str(tmp_path / "fifo"), os.O_RDWR, {OTHER})
    (tmp_path / "file").write_text("")
    with pytest.raises(ForeignFile, match="not a FIFO"):
        open_fifo(str(tmp_path / "file"), os.O_RDWR)


@pytest.mark.parametrize(("mode", "shared"), [(0o755, False), (0o1777, True), (0o702, True)])
def test_which_directories_others_can_write_to(tmp_path: Path, mode: int, shared: bool) -> None:
    tmp_path.chmod(mode)
    assert others_can_write(tmp_path.stat()) is shared


def test_no_descriptor_is_left_open(tmp_path: Path) -> None:
    before = os.listdir("/proc/self/fd")
    (tmp_path / "way").symlink_to(tmp_path)
    write_atomic(str(tmp_path / "way" / "file"), b"text")
    os.close(open_for_writing(str(tmp_path / "way" / "file")))
    with pytest.raises(FileNotFoundError):
        open_for_writing(str(tmp_path / "way" / "none" / "file"))
    assert os.listdir("/proc/self/fd") == before
