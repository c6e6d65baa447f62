"""The intervals of BFD are written in milliseconds, and kept in seconds."""

import pytest
from strategies import loaded


@pytest.mark.parametrize("keyword", ["min_rx", "min_tx"])
def test_an_interval_with_too_many_decimals_keeps_its_unit(keyword):
    result = loaded(f"bfd_instance a {{\nneighbor_ip 10.0.0.1\n{keyword} 33.3333333\n}}\n")

    instance = result.config.bfd_instances["a"]
    assert getattr(instance, keyword) == 0.033333
    notes = [note for diagnostic in result.diagnostics for note in diagnostic.notes]
    assert "33.333333 milliseconds are used" in notes
