"""Check and test the alert rules with promtool."""

from __future__ import annotations

import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parents[2] / "examples" / "monitoring"


def promtool(*words: str) -> str:
    done = subprocess.run(
        ["promtool", *words], cwd=HERE, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_rules_are_well_formed() -> None:
    assert "52 rules found" in promtool("check", "rules", "alerts.yml")


def test_they_fire_when_they_should() -> None:
    promtool("test", "rules", "alerts_test.yml")


def test_the_files_of_alertmanager_and_the_exporter_are_well_formed() -> None:
    for command in (
        "amtool check-config alertmanager.yml",
        "prometheus-blackbox-exporter --config.check --config.file=blackbox.yml",
    ):
        subprocess.run(command.split(), cwd=HERE, capture_output=True, timeout=60, check=True)
