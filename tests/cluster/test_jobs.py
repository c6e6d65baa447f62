"""A few histories of `lab.jobs`, and everyday scripts in a cluster of two releases."""

import contextlib
import subprocess
from pathlib import Path

import pytest
from lab.jobs.history import play
from lab.jobs.site import KINDS, SERVERS, VIPS, Site
from releases import LAST_RELEASE
from releases.installation import Installation

from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import equal, eventually

A = SERVERS[0]
# Each command of a script, and whether the server gets clients after it.
SCRIPTS = [
    [("drain {} --wait 30s", False), ("undrain {}", True)],
    [("drain {} --reason job", False), ("drain {} --reason job --for 1h", False),
     ("undrain {} --reason job", True)],
    [("drain {}", False), ("disable {}", False), ("enable {}", True)],
    [("drain {} --reason job", False), ("weight {} 1 --for 10m --reason job", True),
     ("enable {} --reason job", True)],
]  # fmt: skip


@pytest.mark.release(only=["pair"])  # CI has other cases
@pytest.mark.parametrize("kind", KINDS)
def test_each_success_has_its_effect(kind, tmp_path):
    with contextlib.closing(Site(tmp_path, kind)) as site:
        for seed in range(KINDS.index(kind), 7, len(KINDS)):
            assert play(site, seed)[1] == ""


def test_released_scripts_work_on_each_node_of_a_mixed_cluster(tmp_path):
    programs = Installation(tmp_path / "venv", LAST_RELEASE).bin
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
            assert site.command(node, "undrain --node --reason patch").returncode == 0
            site.wait_served({"shop": 0, "blog": 1})

        # The older node, which serves `blog`, must keep a server out that the newer one keeps disabled.
        for line in (f"disable {A} --reason disk", f"drain {A}", f"undrain {A}", f"disable {SERVERS[1]}"):
            assert site.command(0, line).returncode == 0
        equal(lambda: site.observe("blog"), (1, {SERVERS[2]}), within=30, what="the older node")
        # It must not take a narrower weight for an exception. The last command shows that it has followed.
        assert site.command(0, f"weight {A} 5 --service blog --reason disk").returncode == 5
        assert site.command(0, f"enable {SERVERS[1]}").returncode == 0
        equal(lambda: site.observe("blog"), (1, set(SERVERS[1:])), within=30, what="no exception")


def our_command(daemon, line, program=KeepalivePy.program):
    """Run the keepalive-ctl that lies beside `program` under sudo, and return its exit status."""
    ctl = [Path(program).with_name("keepalive-ctl"), "--control", daemon.control]
    return subprocess.run(
        [*ctl, *line.split()], env={"SUDO_USER": "anna"}, check=False, timeout=90
    ).returncode


def test_the_commands_and_daemons_of_this_and_the_last_release_work_together(tmp_path):
    programs = Installation(tmp_path / "venv", LAST_RELEASE).bin
    with contextlib.closing(Site(tmp_path, "pair", (programs, None))) as site:
        for daemon, ctl in zip(site.daemons, (KeepalivePy.program, programs / "keepalive-py"), strict=True):
            for target in (f"{A} --local", "--node"):
                lines = (f"drain {target} --wait 30s", f"undrain {target} --reason x", f"undrain {target}")
                assert [our_command(daemon, line, ctl) for line in lines] == [0, 5, 0], (ctl, target)
            site.wait_served(site.masters)


@pytest.mark.release  # too long for CI
def test_the_known_peers_and_a_kept_list_of_0_9_survive_an_upgrade_and_the_way_back(tmp_path):
    released = Installation(tmp_path / "venv", "22a717c").bin
    with contextlib.closing(Site(tmp_path, "pair", (released, None))) as site:
        daemon, services = site.daemons[0], site.services_file(0)
        peers = daemon.directory / "state/vrrp-peers.json"
        eventually(peers.exists, within=30, what="the file of known peers")
        site.daemons[1].stop()
        text = services.read_text().replace("name shop\n", "name shop\nwaddr_group_name office\n")
        services.write_text("allow_address_group office {\n10.9.0.0/24\n}\n" + text)
        assert site.command(0, "reload").returncode == 0
        services.write_text("allow_address_group office {\n}\n" + text)
        known_peers = peers.read_text()

        for program in (daemon.program, KeepalivePy.program, daemon.program):
            assert daemon.stop() == 0
            daemon.program = program
            daemon.start_and_wait()
            site.wait_served({"blog": 0})
            kinds = {problem["kind"] for problem in daemon.status()["problems"]}
            kind = "config_on_hold" if program == KeepalivePy.program else "access_list_kept"
            assert (kind in kinds, "stored_data_unreadable" in kinds) == (True, False), program
            assert (site.request("shop"), peers.read_text()) == (None, known_peers), program
            # The next release has to read the kept list, and judge other files.
            services.write_text(services.read_text() + "# edited\n")
        assert site.command(0, "drain --node --wait 1s").returncode == 1
