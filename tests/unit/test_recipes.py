"""Each test names a step of a recipe in docs/development.md that is missing."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

from keepalive_py import checkers, shapes
from keepalive_py.checkers import MODULES, REGISTRY
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.control.metrics import FAMILIES, Exposition, process_metrics

ROOT = Path(__file__).resolve().parents[2]


def test_each_checker_is_registered():
    package = Path(checkers.__file__).parent
    for path in package.rglob("*.py"):
        if re.search(r"^CHECKER\b", path.read_text(), re.MULTILINE):
            module = ".".join(path.relative_to(package).with_suffix("").parts)
            assert module in MODULES.values(), f"add {module} to MODULES in checkers/__init__.py"


@pytest.mark.parametrize("kind", REGISTRY)
def test_the_other_tests_and_the_manual_know_each_kind_of_check(kind):
    files = ["tests/lab/feature_pairs/rows.py", "docs/checks.md"]
    if not REGISTRY[kind].config.IN_WORKER:
        files.append("tests/lab/reloads/cases.py")
    if issubclass(REGISTRY[kind].config, NetworkCheckConfig):
        files += ["tests/lab/everything.conf", "tests/lab/check_refusals.py"]
    missing = [file for file in files if kind not in (ROOT / file).read_text()]
    assert not missing, f"add {kind} to {', '.join(missing)}"


def exported(values):
    out = Exposition()
    try:
        process_metrics(out, values)
    except KeyError as error:
        pytest.fail(f"describe {error} in FAMILIES of control/metrics.py")
    return out.rows


def test_each_number_of_the_process_has_a_metric():
    types = get_type_hints(shapes.ProcessFields)
    values = {name: "text" if kind is str else 1 for name, kind in types.items()}
    numbers = {name for name, kind in types.items() if {int, float} & {kind, *get_args(kind)}}
    for name in numbers - {"pid"}:
        assert exported({**values, name: 2}) != exported(values), f"add {name} to process_metrics"


def test_each_metric_of_the_process_is_described():
    values = dict.fromkeys(get_type_hints(shapes.ProcessFields), 1)
    assert exported(values).keys() <= FAMILIES.keys(), "describe the metric in FAMILIES"
