"""A path leads to the file that the kernel opens, also with `..` after a link."""

import os
from pathlib import Path

import pytest

from keepalive_py.cli.start import with_absolute_paths
from keepalive_py.daemon.control_backend import config_source
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.sources.path_entries import path_entries
from keepalive_py.sources.paths import absolute_path, tidy_path

BEHIND_LINK = "etc/../lb.conf"


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    """The directory `etc` is a link into a checkout, and both have an `lb.conf` above them."""
    (tmp_path / "checkout/lb1").mkdir(parents=True)
    (tmp_path / "etc").symlink_to("checkout/lb1")
    (tmp_path / "checkout/lb.conf").write_text("global_defs {\nrouter_id meant\n}\n")
    (tmp_path / "lb.conf").write_text("global_defs {\nrouter_id other\n}\n")
    monkeypatch.chdir(tmp_path)
    return tmp_path / "checkout"


@pytest.mark.parametrize("path", ["", ".", "a", "./a//b/", "../a", "../../a/./b", "/", "/../a", "/a/b"])
def test_a_path_that_no_link_can_bend_is_spelt_as_usual(path):
    assert absolute_path(path) == os.path.abspath(path)


@pytest.mark.parametrize(("path", "tidy"), [("", "."), ("./a//b", "a/b"), ("/", "/"), ("/a/../b", "/a/../b")])
def test_a_tidy_path_keeps_its_parents(path, tidy):
    assert tidy_path(path) == tidy


def test_a_daemon_in_the_background_reads_the_same_file():
    options = with_absolute_paths(Options(config_file=BEHIND_LINK, foreground=False))

    assert load(options).config.global_defs.router_id == "meant"


def test_commands_are_told_the_file_that_the_daemon_reads():
    assert "meant" in Path(config_source(Options(config_file=BEHIND_LINK))["config_file"]).read_text()


def test_a_template_includes_from_its_own_directory(checkout):
    (checkout / "main.j2").write_text('{% include "lb.conf" %}')

    assert load(Options(template="etc/../main.j2")).config.global_defs.router_id == "meant"


def test_a_tracked_path_depends_on_the_link_and_on_the_file_above_its_target(checkout):
    assert path_entries(BEHIND_LINK) == {(str(checkout.parent), "etc"), (str(checkout), "lb.conf")}
