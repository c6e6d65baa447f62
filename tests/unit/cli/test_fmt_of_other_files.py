"""The hook for formatting, and `config fmt --write`, leave the files of other programs alone."""

import re
from pathlib import Path

import pytest
import yaml

from keepalive_py.cli import ctl
from keepalive_py.cli.commands.config.fmt import is_configuration

ROOT = Path(__file__).parents[3]
OTHER_FILES = {
    "apache": "<VirtualHost *:80>\n    RewriteCond %{HTTPS} off\n</VirtualHost>\n",
    "yaml": "jobs:\n  - name: a\n    steps:\n      - run\n",
    "supervisord": "[program:keepalived]\ncommand=/usr/sbin/keepalived\n  -n\n",
    "rsyslog": "if $programname == 'Keepalived' then {\n\t/var/log/keepalived.log\n\tstop\n}\n",
    "nginx": "upstream shop {\n  server 10.0.0.1;\n  keepalive 16;\n}\n",
    "haproxy": "global\n  maxconn 9\ndefaults\n  mode tcp\n  timeout client 5s\nlisten a\n  bind :80\n",
    "old rsyslog": "  $ModLoad imfile\n  $InputFileName /var/log/keepalived.log\n",
    "nginx includes": "  include a.conf;\n  include b.conf;\n",
    "comments": "  # nothing yet\n\n\n",
    "sysctl": "net.ipv4.ip_nonlocal_bind = 1\n\n\nnet.ipv4.ip_forward = 1\n",
    "logrotate": "/var/log/keepalived.log {\n  weekly\n}\n",
}
OUR_PARTS = [
    "real_server 10.0.0.1 80 {\nweight 1\n}\n",
    " 10.0.0.1/24\n 2001:db8::1\n",
    "  $VIP dev eth0\n",
    " $A=1\n@lb1 priority 5\n",
]


@pytest.mark.parametrize("name", OTHER_FILES)
def test_the_file_of_another_program_is_left_alone(name, tmp_path, capsys):
    file = tmp_path / "keepalived.conf"
    file.write_text(OTHER_FILES[name])
    assert [ctl.main(["config", "fmt", mode, str(file)]) for mode in ("--check", "--write")] == [0, 0]
    assert (file.read_text(), "left alone" in capsys.readouterr().err) == (OTHER_FILES[name], True)


@pytest.mark.parametrize("text", OUR_PARTS)
def test_an_included_part_is_formatted(text, tmp_path):
    file = tmp_path / "part.conf"
    file.write_text(text)
    assert ctl.main(["config", "fmt", "--write", str(file)]) == 0
    assert file.read_text() != text


@pytest.mark.slow
def test_no_example_is_taken_for_a_foreign_file():
    files = [*ROOT.glob("examples/**/keepalive*.conf"), ROOT / "tests/lab/everything.conf"]
    assert [file for file in files if not is_configuration(file.read_text())] == []


def test_the_hook_selects_only_our_files_by_default():
    hooks = yaml.safe_load((ROOT / ".pre-commit-hooks.yaml").read_text())
    (pattern,) = (hook["files"] for hook in hooks if hook["id"] == "keepalive-fmt")
    paths = ["lb/keepalived.conf", "keepalive_py.conf", "etc/keepalived/conf.d/shop.conf", "web/shop.conf"]
    assert [bool(re.search(pattern, path)) for path in paths] == [True, True, True, False]
