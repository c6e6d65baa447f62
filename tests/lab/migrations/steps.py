"""The life of a pair: migration, failover, restart, reboot and return. The control stays with keepalived."""

import json
from concurrent.futures import ThreadPoolExecutor, wait

from keepalive_py.lab.waiting import equal
from lab.migrations.site import SOURCES, Site, readme_commands


def run_unnoticed(setup, node, command, statuses=(0,)):
    """Run a command while a client must get each of its answers. Return the output."""
    right = setup.expected(setup.wait_served())
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(node.call, command)
        while wait([result], timeout=0.3).not_done:
            assert setup.ask(SOURCES[0]) in right
    status, output = result.result()
    print(f"{node.name}# {command}\n{output}")
    assert status in statuses
    assert setup.ask(SOURCES[0]) in right
    return output


def backup_first(setup):
    return sorted(setup.site.nodes, key=lambda node: node.has_address())


def migrate(setup):
    """Run the README's commands on both nodes. `-t` has keepalived's exit status."""
    for node in backup_first(setup):
        for command in readme_commands()[0]:
            status = node.call("keepalived -t")[0] if command.endswith(" -t") else 0
            run_unnoticed(setup, node, command, [status])
        assert node.runs_ours()


def expect_no_warning(setup):
    """A pair that works has at most notes."""

    def warnings():
        statuses = (json.loads(node.shell("keepalive-ctl status --json")) for node in setup.site.nodes)
        return [each for status in statuses for each in status["problems"] if each["severity"] != "note"]

    setup.wait_served()
    equal(warnings, [], within=60, what="no warning")


def fail_over(setup):
    master = setup.wait_served()
    setup.fail(master)
    setup.wait_served(3 - master.number)
    setup.repair(master)
    setup.wait_served(setup.preferred)


def live(kind, directory, *, migrates):
    with Site(directory) as site:
        setup = kind(site).start()
        if migrates:
            migrate(setup)
            expect_no_warning(setup)
        fail_over(setup)

        site.nodes[1].shell("systemctl restart keepalived")
        setup.wait_served(setup.preferred)
        site.reboot(site.nodes[0], setup.install).wait("systemctl is-active keepalived")
        setup.wait_served(setup.preferred)
        assert [node.runs_ours() for node in site.nodes] == [migrates] * 2

        for node in backup_first(setup) if migrates else ():
            run_unnoticed(setup, node, readme_commands()[1])
            assert not node.runs_ours()
            assert node.call("systemctl is-enabled keepalived keepalive-py")[1] == "enabled\ndisabled"
        fail_over(setup)
