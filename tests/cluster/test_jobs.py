"""A few histories of `lab.jobs`, and everyday scripts in a cluster of two releases."""

import contextlib

import pytest
from lab.jobs.history import play
from lab.jobs.site import KINDS, SERVERS, VIPS, Site
from releases.installation import Installation

from keepalive_py.lab.waiting import equal

A = SERVERS[0]
# Each command of a script, and whether the server gets clients after it.
SCRIPTS = [
    [("drain {} --wait 30s", False), ("undrain {}", True)],
    [("drain {} --reason job", False), ("drain {} --reason job --for 1h", False), ("undrain {}", True)],
    [("drain {} --reason job", False), ("disable {}", False), ("enable {}", True)],
    [("drain {} --reason job", False), ("weight {} 1 --for 10m", True), ("enable {}", True)],
    [("disable {}", False), ("weight {} 5 --service shop", True),
     ("undrain {} --service shop", False), ("undrain {}", True)],
]  # fmt: skip


@pytest.mark.parametrize("kind", KINDS)
def test_each_success_has_its_effect(kind, tmp_path):
    with contextlib.closing(Site(tmp_path, kind)) as site:
        for seed in range(KINDS.index(kind), 7, len(KINDS)):
            assert play(site, seed)[1] == ""


@pytest.mark.release(only=["7f074a8"])
@pytest.mark.parametrize("release", ["7f074a8", "56a5c93", "22a717c"])
def test_released_scripts_work_on_each_node_of_a_mixed_cluster(release, tmp_path):
    programs = Installation(tmp_path / "venv", release).bin
    with contextlib.closing(Site(tmp_path, "cluster", (None, programs))) as site:

        def gets_clients():
            return A in site.observe("shop")[1]

        for node in site.nodes:
            for script in SCRIPTS:
                for line, expected in script:
                    assert site.command(node, line.format(A)).returncode == 0, line
                    equal(gets_clients, expected, within=30, what=line)
            assert site.command(node, "drain --node --wait 30s --reason patch").returncode == 0
            site.wait_served(dict.fromkeys(VIPS, 1 - node))
            assert site.command(node, "undrain --node").returncode == 0
            site.wait_served({"shop": 0, "blog": 1})

        # The older node, which serves `blog`, must keep a server out that the newer one keeps disabled.
        for line in (f"disable {A} --reason disk", f"drain {A}", f"undrain {A}", f"disable {SERVERS[1]}"):
            assert site.command(0, line).returncode == 0
        equal(lambda: site.observe("blog"), (1, {SERVERS[2]}), within=30, what="the older node")
