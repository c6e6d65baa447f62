"""The marks of a test decide its tier and its clock. tests/boot/test_suites.py shows that no test is lost."""

import re
from pathlib import Path
from types import SimpleNamespace

import affected
import pytest
import tiers

ROOT = Path(__file__).parents[2]
TEST_PATH = re.compile(r"tests/[\w/.]+")


def item(name, *marks, suite="unit"):
    return SimpleNamespace(
        name=name,
        nodeid=name,
        function=None,
        path=ROOT / "tests" / suite / "test_any.py",
        iter_markers=lambda wanted: [each.mark for each in marks if each.name == wanted],
    )


def names(items):
    return [each.name for each in items]


def test_the_two_tiers_together_run_each_unit_test_in_full():
    seeds = [item(f"property[{seed}]", pytest.mark.sampled) for seed in range(4)]
    items = [item("quick[1]"), item("moved", pytest.mark.slow), *seeds]
    assert names(tiers.of_tier(items, "quick")) == ["quick[1]", "property[0]", "property[1]"]
    assert tiers.of_tier(items, "slow") == items[1:]
    assert "step tox -e slow\n" in (ROOT / ".ci/run").read_text()


@pytest.mark.parametrize(
    ("arguments", "marked"),
    [
        ({}, ["a[T1]", "a[T11]", "a[frr-4]"]),
        ({"only": ["T1", "frr-*"]}, ["a[T1]", "a[frr-4]"]),
        ({"but": ["T1"]}, ["a[T11]", "a[frr-4]"]),
        ({"suite": "kernel", "only": ["T1"]}, ["a[T1]"]),
        ({"suite": "traffic"}, []),
    ],
)
def test_a_mark_can_name_cases_and_a_suite(arguments, marked):
    marks = pytest.mark.release(**arguments), pytest.mark.real_clock(**arguments)
    items = [item(name, *marks, suite="kernel") for name in ("a[T1]", "a[T11]", "a[frr-4]")]
    others = [name for name in names(items) if name not in marked]
    assert names(tiers.of_tier(items, "release")) == names(tiers.of_clock(items, "real")) == marked
    assert names(tiers.of_tier(items, "ci")) == names(tiers.of_clock(items, "virtual")) == others


def test_the_guide_for_contributors_names_tests_that_exist():
    paths = TEST_PATH.findall((ROOT / "CONTRIBUTING.md").read_text())
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_each_row_of_that_guide_names_files_that_exist_and_a_suite():
    table = affected.read_table()
    assert len(table) > 20
    assert [path for path, suites in table.items() if not suites or not (ROOT / path).exists()] == []


@pytest.mark.parametrize(
    ("files", "suites"),
    [
        (["docs/bgp.md", "tests/unit/test_tiers.py", "tests/lab/README.md"], []),
        (["keepalive_py/cluster/ends.py", "keepalive_py/pools/members.py"], [
            "tests/cluster", "tests/kernel/test_dns_pools_ipvs.py", "tests/namespaces/test_dns_pools.py",
        ]),
        (["tests/vrrp/test_snmp.py", "tests/vrrp/test_deleted.py"], ["tests/vrrp/test_snmp.py"]),
        (["keepalive_py/vrrp/process.py", "keepalive_py/system/disk.py"], ["all"]),
        (["tests/lab/chain.py"], ["all"]),
    ],
)  # fmt: skip
def test_a_change_selects_its_suites_or_else_all(files, suites):
    assert affected.affected(files) == suites
