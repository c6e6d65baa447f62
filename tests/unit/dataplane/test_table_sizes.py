"""How many buckets the table of IPVS can have, and whether IPVS updates its counters."""

import pytest

from keepalive_py.dataplane import table_sizes


@pytest.fixture
def sysctls(tmp_path, monkeypatch):
    """The settings of a kernel whose table has 256 buckets now, and can grow to 4,096."""
    values = {}
    (tmp_path / "ip_vs").write_text("IP Virtual Server version 1.2.1 (size=256)\n")
    (tmp_path / "ip_vs_stats").write_text("Total\nConns\n0 0 0 0 0\n")
    (tmp_path / "conn_tab_bits").write_text("12\n")
    monkeypatch.setattr(table_sizes, "thread_net", lambda: tmp_path)
    monkeypatch.setattr(table_sizes, "TABLE_BITS", tmp_path / "conn_tab_bits")
    monkeypatch.setattr(table_sizes, "read_sysctl", values.get)
    monkeypatch.setattr(table_sizes.sessions, "conntrack_entries", lambda: (0, 0))
    return values


def kinds_for(expected_sessions):
    sizes = table_sizes.read_sizes(in_ipvs=True)
    return [problem.kind for problem in table_sizes.find_problems(sizes, expected_sessions)]


def test_a_table_that_grows_is_too_small_if_its_greatest_size_is(sysctls):
    sysctls[table_sizes.GROWTH_FACTOR] = "-4"
    assert kinds_for(1_000_000) == ["ipvs_table_small"]
    assert kinds_for(4000) == []


def test_a_table_that_does_not_grow_has_its_present_size(sysctls):
    assert kinds_for(4000) == ["ipvs_table_small"]


def test_without_the_parameter_of_the_module_the_present_size_raises_no_alarm(sysctls, monkeypatch):
    monkeypatch.setattr(table_sizes.sessions, "services", table_sizes.sessions.Services)
    sysctls[table_sizes.GROWTH_FACTOR] = "-4"
    table_sizes.TABLE_BITS.unlink()
    assert kinds_for(1_000_000) == []


@pytest.mark.parametrize(("value", "kinds"), [("0", ["ipvs_counters_stopped"]), ("1", []), (None, [])])
def test_stopped_counters_are_a_problem(sysctls, value, kinds):
    sysctls[table_sizes.ESTIMATION] = value
    assert [problem.kind for problem in table_sizes.find_stopped_counters()] == kinds
