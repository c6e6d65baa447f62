"""After what deployment tools do to a node, a start has the table and the addresses of keepalived."""

import pytest
from lab import deployments


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_a_start_runs_the_files_unless_they_are_on_hold(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("MAINPID", "1")  # as systemd runs ExecReload
    counts, violation = deployments.play(seed, tmp_path, None)
    assert violation == ""
    assert counts["starts that run the files"] + counts["starts under a hold"] > 0
