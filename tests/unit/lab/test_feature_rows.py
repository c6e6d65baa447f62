"""The array has every pair of features, and `-t` refuses those that it leaves out."""

import io
from itertools import combinations, product

import pytest
from lab.feature_pairs import rows, trial

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.config_test import report
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load


def run_test(row, home):
    """Return the exit status and the output of `-t --strict`."""
    (home / "keepalived.conf").write_text(rows.configuration(row, home))
    options = Options(config_file=str(home / "keepalived.conf"), dataplane=row["dataplane"], strict=True)
    out = io.StringIO()
    return report(load(options), options, out), out.getvalue()


def test_each_kind_of_check_is_a_value():
    assert {name.split()[0] for name in rows.CHECKS} == set(REGISTRY), "add it to lab/feature_pairs/rows.py"


@pytest.mark.slow
def test_each_pair_is_in_a_row_or_refused():
    values = ([(name, value) for value in each] for name, each in rows.FEATURES.items())
    pairs = {frozenset(pair) for two in combinations(values, 2) for pair in product(*two)}
    covered = {frozenset(pair) for row in rows.array() for pair in combinations(row.items(), 2)}
    # A flowtable needs the nftables dataplane, which has neither method.
    follow = [{"flowtable": "on", "method": name} for name in ("DR", "TUN")]
    assert pairs - covered == {frozenset(each.items()) for each in (*follow, *(p for p, _ in rows.REFUSED))}


@pytest.mark.parametrize(("pair", "words"), [*rows.REFUSED, *rows.NAMED], ids=str)
def test_a_pair_without_a_row_is_refused_by_name(pair, words, tmp_path):
    trial.write_files(tmp_path)
    status, output = run_test(rows.PLAIN | pair, tmp_path)
    assert status == 6
    assert any(words in line for line in output.splitlines() if line.startswith(("error", "warning")))


def test_the_same_features_pass_apart(tmp_path):
    for own in (
        {"method": "FNAT", "syn_proxy": "on", "flowtable": "on"},
        {"dataplane": "ipvs", "method": "DR"},
    ):
        status, output = run_test(rows.PLAIN | own, tmp_path)
        assert status == 0, output
