"""The manual's index, its examples of templates and git, and its table of promises."""

import asyncio
import math
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from releases import LAST_RELEASE
from releases.installation import source_of

from keepalive_py.cli.ctl import main
from keepalive_py.config.keywords.service_flags import SCHEDULERS
from keepalive_py.dataplane.table_sizes import Sizes, find_problems
from keepalive_py.sources.values_schema import TYPES
from keepalive_py.testing import Options

ROOT = Path(__file__).parents[3]
DEPLOY = ROOT / "examples/git/deploy"
SERVICE = (
    "virtual_server 192.0.2.10 80 {\nprotocol TCP\nlvs_sched wrr\nlvs_method NAT\n"
    "real_server 10.0.0.11 80 {\n%s\n}\n}\n"
)


def page(name):
    return (ROOT / "docs" / name).read_text()


def blocks(name, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", page(name))


def test_the_index_has_the_pages_of_the_navigation():
    _, *sections = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"]
    entries = [
        item for section in sections for pages in section.values() for each in pages for item in each.items()
    ]

    listed = " ".join(page("index.md").partition("## All pages")[2].split())
    assert re.findall(r"\[(.*?)\]\((?:\.\./)?(.*?)\)", listed) == entries


def test_the_tests_behind_the_promises_exist():
    section = (ROOT / "tests/README.md").read_text().partition("## What holds the promises")[2]
    paths = re.findall(r"`(\S+\.py)`", section)

    assert len(paths) > 10
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.parametrize(("name", "words"), [("services.md", SCHEDULERS), ("templates.md", TYPES)])
def test_each_scheduler_and_type_of_value_is_named(name, words):
    assert [word for word in words if f"`{word}`" not in page(name)] == []


@pytest.mark.slow
def test_the_sized_node_has_what_its_table_and_commands_say(tmp_path):
    text = page("sizing.md")
    (file := tmp_path / "keepalived.conf").write_text(text.split("```\n")[1])
    done = subprocess.run(
        [sys.executable, "-m", "keepalive_py", "-t", "--strict", "-f", file], capture_output=True, timeout=60
    )
    assert done.returncode == 0, done

    first, last = map(int, re.search(r"\.(\d+)-[\d.]+\.(\d+) eth0", text).groups())
    assert last - first + 1 == math.ceil(20_000 * 72 / (4 * 43_000))
    entries = int(re.search(r"expected_sessions (\d+)", text)[1])
    assert entries == 20_000 * 90
    (problem,) = find_problems(Sizes(limit=262_144, buckets=262_144), entries)
    assert problem.remedy == f"run `{re.search('sysctl -w .*', text)[0]}` on the host"
    buckets = 1 << int(re.search(r"conn_tab_bits=(\d+)", text)[1])
    assert list(find_problems(Sizes(20_000 * 130, buckets), entries)) == []


@pytest.fixture
def template(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "values.yaml").write_text(blocks("templates.md", "yaml")[0])
    (path := tmp_path / "lb.conf.j2").write_text(blocks("templates.md", "jinja")[0])
    return path


@pytest.mark.slow
async def test_the_template_makes_a_pair(mock_pair, template):
    pair = await mock_pair(template, "lb1", "lb2", values=template.with_name("values.yaml"))

    await pair.expect_holder("192.0.2.10", "lb1", within=4, lasting=10)
    await pair["lb2"].expect_service("TCP 192.0.2.10:80", {"10.0.0.11:80": 2, "10.0.0.12:80": 1})


@pytest.mark.slow
def test_the_schema_fits_the_template_and_names_a_misspelt_key(template, capsys):
    command = re.search(r"(?m)^    keepalive-ctl (config render -t lb.*)", page("templates.md"))[1].split()
    text, schema = blocks("templates.md", "jinja")
    template.write_text(schema + text)

    assert main(command) == 0
    printed = capsys.readouterr()
    assert ("priority 150" in printed.out, printed.err) == (True, "")

    values = template.with_name("values.yaml")
    values.write_text(values.read_text().replace("weight: 1", "wieght: 1"))
    assert main(command) != 0
    assert "wieght" in capsys.readouterr().err


@pytest.mark.slow
async def test_the_values_fit_the_bundled_template(mock_daemon):
    values = yaml.safe_load(blocks("templates.md", "yaml")[1])
    lb = await mock_daemon(template="cluster.conf.j2", values=values)

    await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.11:80": 1, "10.0.0.12:80": 2})


@pytest.fixture
def git(tmp_path):
    """A repository, the place for its clone, and the functions that commit files and run commands."""
    if not shutil.which("git"):
        pytest.skip("lacking: git")
    origin, clone, control = tmp_path / "origin", tmp_path / "clone", str(tmp_path / "control")
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "KEEPALIVE_CONTROL": control,
        "TRIAL_SECONDS": "0.2",
    }

    def run(*command):
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)

    def commit(files):
        for name, text in files.items():
            (origin / name).write_text(text)
        for words in (("add", "."), ("-c", "user.name=test", "-c", "user.email=", "commit", "-m", "edit")):
            run("git", "-C", origin, *words).check_returncode()

    run("git", "init", origin).check_returncode()
    return origin, clone, control, commit, run


@pytest.mark.slow
@pytest.mark.parametrize("release", [None, LAST_RELEASE])
async def test_git_deploys_the_correction_of_a_rollback_only_with_its_word(live_daemon, git, release):
    origin, clone, control, commit, run = git
    deploy = source_of(release) / DEPLOY.relative_to(ROOT) if release else DEPLOY

    def shop(line):
        return {"shop.conf": SERVICE % line}

    def blog(line):
        return {"blog.conf": SERVICE.replace("192.0.2.10", "192.0.2.11") % line}

    async def status_of(*command):
        return (await asyncio.to_thread(run, *command)).returncode

    async def expect(shop_weight, blog_weight):
        await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.11:80": shop_weight})
        await lb.expect_service("TCP 192.0.2.11:80", {"10.0.0.11:80": blog_weight})

    commit(
        {"keepalived.conf": "include shop.conf\ninclude blog.conf\n", **shop("weight 1"), **blog("weight 1")}
    )
    run("git", "clone", origin, clone).check_returncode()
    options = Options(control=control, state_directory=str(clone.with_name("state")))
    lb = await live_daemon(clone / "keepalived.conf", options=options)
    commit(shop("weight 9") | blog("weight 2"))
    assert await status_of(deploy, clone) == 0
    assert await status_of("keepalive-ctl", "config", "rollback", "1") == 0

    commit(blog("weight 3"))  # leaves the shop as it was rolled back
    done = await asyncio.to_thread(run, deploy, clone)
    assert (done.returncode, "weight 1 -> 9" in done.stderr) == (1, True), done
    await expect(1, 1)

    commit(shop("wieght 1"))
    assert await status_of(deploy, clone) == 1
    await expect(1, 1)

    commit(shop("weight 1") | blog("weight 2"))
    done = await asyncio.to_thread(run, deploy, clone)
    assert done.returncode == 1, done
    await expect(1, 1)
    word = re.search(r"--confirm (hold-\w+)", done.stderr)[1]
    assert await status_of("env", f"HOLD={word}", deploy, clone) == 0
    await expect(1, 2)


@pytest.mark.slow
async def test_git_deploys_a_good_commit_and_takes_back_a_bad_one(live_daemon, git):
    origin, clone, control, commit, run = git
    commit({"keepalived.conf": SERVICE % "weight 1"})
    run("git", "clone", origin, clone).check_returncode()
    lb = await live_daemon(clone / "keepalived.conf", options=Options(control=control))

    for line, status in (("weight 2", 0), ("wieght 3", 1)):
        commit({"keepalived.conf": SERVICE % line})
        done = await asyncio.to_thread(run, DEPLOY, clone)

        assert done.returncode == status, done
        assert (clone / "keepalived.conf").read_text() == SERVICE % "weight 2"
        await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.11:80": 2})
    assert "did you mean `weight`" in done.stdout + done.stderr
    assert "refused" not in (await asyncio.to_thread(run, "keepalive-ctl", "status")).stdout
    assert blocks("deployment.md", "sh") == [DEPLOY.read_text()]
