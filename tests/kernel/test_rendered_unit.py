"""systemd passes each value of the unit template to the daemon as it was written."""

from __future__ import annotations

import contextlib
import json
import random
import re

import pytest
from lab.systemd import UNITS, Systemd

from keepalive_py.cli.input_files import BUNDLED_TEMPLATES
from keepalive_py.lab.namespace import Namespace
from keepalive_py.sources.template import rendered

PIECES = [*"a #;\"'\\$%{}é", "%h", "$PATH", "${PATH}", "\\n"]

pytestmark = pytest.mark.real_clock  # systemd finds new unit files by the time of their directory


def test_text_stays_text(tmp_path):
    chooser = random.Random(1)
    texts = [*PIECES, *("".join(chooser.choices(PIECES, k=4)) for _ in range(200))]
    values = {"config": "/etc/my lb/100%.conf", "max_removals": 30, "options": [*texts, "--control none"]}
    (tmp_path / "v.json").write_text(json.dumps(values))
    unit = rendered(str(BUNDLED_TEMPLATES / "keepalive-py.service.j2"), str(tmp_path / "v.json"), "").text
    arguments = re.search(r"--max-removals 30( .*--use-file.*?\n)", unit, re.DOTALL)[1]
    with (
        contextlib.closing(Namespace("host")) as host,
        contextlib.closing(Systemd(host, tmp_path)) as systemd,
    ):
        systemd.write("/run/print", '#!/bin/sh\nprintf "%s\\n" "$@" >/run/words\n', 0o755)
        systemd.write(f"{UNITS}/print.service", f"[Service]\nType=oneshot\nExecStart=/run/print{arguments}")
        systemd.run("systemctl", "start", "print.service")
        words = systemd.path("/run/words").read_text().splitlines()
    assert words == [*texts, "--control", "none", "--use-file", values["config"]]
