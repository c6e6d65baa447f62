"""The daemon recognizes its markers, both as it writes them and as releases have stored them."""

import pytest

from keepalive_py.cli.input_files import BUNDLED_TEMPLATES
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load, read_recorded
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.template import rendered

VALUES = """\
method: NAT
services:
- name: web
  vip: 192.0.2.10
  port: 80
  {line}
  servers:
  - address: 10.0.0.1
"""


def render(directory, line):
    values = directory / "values.yaml"
    values.write_text(VALUES.format(line=line))
    return rendered(str(BUNDLED_TEMPLATES / "cluster.conf.j2"), str(values), "lb1")


def load_text(directory, text):
    path = directory / "lb.conf"
    path.write_text(text)
    return load(Options(config_file=str(path)))


@pytest.mark.slow
@pytest.mark.parametrize(("line", "is_default"), [("", True), ("protocol: TCP", False)])
def test_a_reload_tells_the_default_protocol_of_the_template_from_a_chosen_one(tmp_path, line, is_default):
    text = render(tmp_path, line).text
    assert ("    protocol TCP  # by default\n" in text) == is_default
    running = load_text(tmp_path, render(tmp_path, "protocol: UDP").text)

    refusal = validate_reload(Options(), running, load_text(tmp_path, text)).refusal

    assert ("the running UDP service would be lost" in refusal) == is_default


@pytest.mark.slow
@pytest.mark.parametrize(("line", "may_recur"), [("owner: shop", True), ("qourum: 2", False)])
def test_only_a_key_that_resembles_no_known_one_may_recur(tmp_path, line, may_recur):
    (warning,) = render(tmp_path, line).warnings

    assert warning.may_recur == may_recur


@pytest.mark.parametrize(
    ("hint", "may_recur"), [("the keys are name, vip", True), ("did you mean `name`?", False)]
)
def test_a_saved_warning_of_a_release_keeps_its_meaning(hint, may_recur):
    summary = f"`services[0].x` is not known, and has no effect: {hint}"
    saved = {
        "main": "lb.conf",
        "extra": None,
        "texts": {"lb.conf": ""},
        "problems": {},
        "matches": {},
        "warnings": [[summary, "values.yaml", 6, 3]],
    }

    loaded, _ = read_recorded(Options(), ConfigSnapshot.from_json(saved), None)

    assert (loaded.diagnostics[0].summary, loaded.diagnostics[0].may_recur) == (summary, may_recur)
