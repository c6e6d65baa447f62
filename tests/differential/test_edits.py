"""keepalived reads what the editor has written."""

import pytest
from lab import edits, needs


@pytest.mark.needs("keepalived")
def test_an_edit_changes_only_what_it_names():
    counts = edits.run(60, players=(edits.play,))
    assert counts["restored"] > 20
    assert counts["accepted by keepalived"] > 20
    assert counts["values written back"] > 500


@pytest.mark.needs("keepalived", "ip", "unshare", needs.NAMESPACES)
def test_keepalived_reads_an_edit_of_vrrp_as_it_was_meant():
    counts = edits.run(20, players=(edits.play_vrrp,))
    assert counts["compared with keepalived's dump"] >= 20
    assert counts["restored"] > 5
