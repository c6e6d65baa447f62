"""Stored data has a version, and what cannot be read is kept and reported."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, parse_each, renamed, typed
from keepalive_py.system.stored_files import unreadable_files

FILE = Format("a.json", 4, {1: lambda saved: renamed(saved, a="b"), 3: lambda saved: renamed(saved, b="c")})


def parse(saved):
    return parse_each(saved["c"], lambda entry: typed(entry, int))


@pytest.mark.parametrize(
    "saved",
    [{"a": [7]}, {"b": [7]}, {"format_version": 3, "b": [7]}, {"format_version": 4, "c": [7], "x": 1}],
)
def test_each_version_is_migrated(saved):
    assert FILE.decode(json.dumps(saved), parse) == [7]


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize(
    ("content", "rest", "why"),
    [
        (b"", None, "damaged (not JSON"),
        (b"{}", None, "damaged ('c' is missing"),
        (b'{"format_version": true, "c": []}', None, "damaged (expected int"),
        (b'{"c": [1, "x", 3]}', [1, 3], "damaged (1 of 3 entries"),
        (b'{"format_version": 5, "c": [1]}', None, "newer version (format 5"),
    ],
)
def test_an_unreadable_file_is_kept_and_reported(content, rest, why, has_links, tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise PermissionError

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    lines = []
    state = StateDirectory(str(tmp_path), lines.append)
    (tmp_path / FILE.name).write_bytes(content)

    assert state.load(FILE, parse) == state.load(FILE, parse) == rest
    (line,), (file,) = lines, unreadable_files([state.path])
    assert why in line
    assert why in file.why

    assert state.save(FILE, {"c": [2]})
    assert state.load(FILE, parse) == [2]
    (file,) = unreadable_files([state.path])
    assert Path(file.kept).read_bytes() == content
    os.unlink(file.kept)
    assert unreadable_files([state.path]) == []


def test_a_reader_changes_nothing(tmp_path):
    lines = []
    (tmp_path / FILE.name).write_text("{")

    assert StateDirectory(str(tmp_path), lines.append, read_only=True).load(FILE, parse) is None
    assert (len(lines), os.listdir(tmp_path)) == (1, [FILE.name])
