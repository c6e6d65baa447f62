"""Whoever copies the files of a guide gets no warning about them, from `lint` or in the log of a reload."""

import re
import textwrap
from pathlib import Path

import pytest

from keepalive_py.library import lint, load

DOCS = Path(__file__).parents[3] / "docs"
WRITTEN = re.compile(r"(?ms)^    cat >(?:/etc/keepalived/|(?=teams/))(\S+) <<END\n(.*?)^    END$")
WHOLE_FILES = ("discovery", "first-service", "forwarding", "reliable-pool", "services", "sizing", "vrrp")


def codes(main):
    return [finding.code for finding in lint(load(main))]


@pytest.mark.parametrize("page", ["first-cluster", "teams"])
def test_lint_is_silent_about_the_files_of_a_cluster(page, tmp_path):
    (tmp_path / "teams").mkdir()
    (tmp_path / "keepalived.conf").write_text("include teams/*.conf\n")
    for name, text in WRITTEN.findall((DOCS / f"{page}.md").read_text()):
        (tmp_path / name).write_text(
            re.sub(r"(?ms)^control {.*?^}", "", textwrap.dedent(text)).replace("$N", "1")
        )
    assert load(tmp_path / "keepalived.conf").virtual_servers
    assert codes(tmp_path / "keepalived.conf") == []


@pytest.mark.parametrize("page", WHOLE_FILES)
def test_lint_is_silent_about_the_first_file_of_a_guide(page, tmp_path):
    blocks = re.findall(r"(?ms)^```\n(.*?)^```", (DOCS / f"{page}.md").read_text())
    text = next(block for block in blocks if re.search("(?m)^(virtual_server|vrrp_instance)", block))
    (tmp_path / "keepalived.conf").write_text(text)
    assert codes(tmp_path / "keepalived.conf") == []


async def test_a_reload_does_not_repeat_which_keywords_keepalived_lacks(mock_daemon, capsys):
    text = "virtual_server 192.0.2.10 80 {\nname shop\nprotocol TCP\nlb_algo rr\nlb_kind DR\n"
    lb = await mock_daemon(text + "real_server 10.0.0.1 80 {\n}\n}\n")
    capsys.readouterr()
    assert await lb.reload()
    lines = "".join(capsys.readouterr())
    assert "Reload complete" in lines
    assert "keepalived does not know" not in lines
