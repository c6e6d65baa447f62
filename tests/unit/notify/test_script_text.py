"""What the text of a script shows of its needs."""

import io

import pytest

from keepalive_py.cli.config_test import report
from keepalive_py.config.schema.value_types import Script
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.notify import script_text
from keepalive_py.notify.script_text import (
    addresses_keepalived,
    find_locations,
    is_privileged,
    uses_its_program,
    writes_to_read_only,
)

BY_NAME = (
    "killall -9 keepalived",
    "pkill keepalive",
    "[ $n = 0 ] && /bin/systemctl stop keepalived.service # the last resort",
    'echo "it is dead" >>/tmp/log; service keepalived stop',
    "/etc/rc.d/init.d/keepalived stop",
    "kill `pidof keepalived`",
    'echo "$(pgrep keepalived)" | xargs kill',
    "ps aux | grep -v grep | grep '[k]eepalived'",
    "ps ax | awk '/keepalived/ { print $1 }'",
    'UNIT="keepalived"\nsystemctl stop "${UNIT}"',
    'CTL=/bin/systemctl\n$CTL stop "$1"',
    "for each in nginx keepalived; do\nsystemctl stop $each\ndone",
    "systemctl stop \\\n keepalived",
    'subprocess.run(["systemctl", "stop", "keepalived"])',
)
BY_PROGRAM = ("/usr/sbin/keepalived -D", "sleep 1; keepalived", "n=`ps -C keepalived | wc -l`")
HARMLESS = (
    "# killall keepalived",
    'logger -t keepalived "service keepalived is master; sudo is not needed"',
    "kill -HUP $(cat /run/keepalived.pid)",
    "grep -q MASTER /etc/keepalived/state /var/log/keepalived-state.log",
    "ps -ef | grep nginx | grep -v keepalived",
    "systemctl stop keepalive-py",
    "mountpoint /srv; mail=root",
    "cp /opt/source /run/target 2>/dev/null",
)
PRIVILEGED = (
    "x=$(sudo -u db true)",
    "if true; then /bin/mount /srv; fi",
    "date | mail root",
    "MASTER) mount /a ;;",
)
WRITING = (
    'LOG=/opt/log\necho "a > b" >>"$LOG"',
    "sed -i 's|(a)|b|' /opt/file",
    'ln -sf a "/opt/link" 2>/dev/null',
    "/opt/nginx/sbin/nginx",
)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (BY_NAME, {addresses_keepalived}),
        (BY_PROGRAM, {addresses_keepalived, uses_its_program}),
        (HARMLESS, set()),
        (PRIVILEGED, {is_privileged}),
        (WRITING, {writes_to_read_only}),
    ],
)
def test_lines_are_told_apart(lines, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(script_text, "is_read_only", lambda path: path.startswith("/opt/"))
    script = Script((f"{tmp_path}/run", "keepalived"), "")
    for text in lines:
        (tmp_path / "run").write_text(text)
        kinds = (addresses_keepalived, uses_its_program, is_privileged, writes_to_read_only)
        assert {each for each in kinds if find_locations([script], each)} == expected, text


def test_the_test_of_a_file_names_commands_and_nested_scripts_but_not_as_keepalived(tmp_path, monkeypatch):
    def output():
        options, out = Options(config_file=f"{tmp_path}/conf"), io.StringIO()
        return report(load(options), options, out), out.getvalue()

    (tmp_path / "outer").write_text('. "$(dirname "$0")/inner"\n')
    (tmp_path / "inner").write_text(f". {tmp_path}/outer\nmysql -psecret || pkill keepalived\n")
    (tmp_path / "conf").write_text(
        f'global_defs {{\nstartup_script "/bin/sh {tmp_path}/outer"\n'
        'shutdown_script "/usr/bin/env pidof keepalived"\n}\n'
    )
    status, text = output()
    assert f"({tmp_path}/inner:2)" in text
    assert f"({tmp_path}/conf:3)" in text
    assert "secret" not in text
    monkeypatch.setattr("sys.argv", ["keepalived"])
    assert output() == (status, text[: text.index("warning: /")])
