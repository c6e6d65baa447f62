"""Ansible edits and retires a keepalived.conf under systemd. keepalived itself is the control."""

import pytest
from lab.ansible import STEPS, ManagedNode
from lab.migrations.site import Site

pytestmark = [
    pytest.mark.release,  # takes minutes; the property test of starts plays what such tools do
    pytest.mark.real_clock,  # systemd finds new unit files by the time of their directory
]


@pytest.mark.parametrize("is_ours", [True, False], ids=["ours", "keepalived"])
def test_each_restart_runs_the_file_that_ansible_has_written(is_ours, tmp_path):
    with Site(tmp_path) as site:
        managed = ManagedNode(site, is_ours=is_ours)
        for step in STEPS:
            status, output = managed.play(step)
            print(step.name, output, sep="\n")
            if step.services:  # we refuse the reload of a blank file
                assert status == 0
                managed.wait_for(step)
            managed.node.call("systemctl restart keepalived")  # keepalived fails if it has nothing to run
            managed.wait_for(step)
