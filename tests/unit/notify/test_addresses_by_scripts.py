"""The usual set-up of LVS, in which quorum_up adds the address and quorum_down removes it."""

from __future__ import annotations

import io

import pytest

from keepalive_py.cli.config_test import report
from keepalive_py.cli.options import parse
from keepalive_py.editing.reading import load_with_tokens
from keepalive_py.health.messages import event_messages

SERVICE = """virtual_server 10.0.0.1 80 {
    lb_algo rr
    lb_kind NAT
    protocol TCP
    omega
    real_server 10.1.0.1 80 {
    }
}
"""


@pytest.mark.parametrize(
    ("words", "text", "is_warned"),
    [
        ("-I", SERVICE, True),
        ("", SERVICE, False),
        ("-I --release-ipvs", SERVICE, False),
        ("-I", SERVICE.replace("omega", ""), False),
    ],
)
def test_the_config_test_warns_that_omega_has_no_effect(tmp_path, words, text, is_warned):
    file, out = tmp_path / "keepalived.conf", io.StringIO()
    file.write_text(text)
    options = parse(["-t", "-f", str(file), *words.split()]).options
    assert report(load_with_tokens(options), options, out) == 0
    assert (f"{file}:1: `omega` has no effect" in out.getvalue()) is is_warned


def test_each_script_that_is_no_servers_has_the_queue_of_the_services():
    for kind in event_messages.SCRIPTS:
        event = object.__new__(kind)
        assert event_messages.is_about_service(event) is not kind.__name__.startswith("Server")
