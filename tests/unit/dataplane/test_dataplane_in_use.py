"""Which dataplane a command reads when it has no daemon to ask."""

import errno
from unittest.mock import Mock

import pytest

from keepalive_py.dataplane import in_use
from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel import nft_table


@pytest.mark.parametrize(
    ("error", "expected"),
    [(KernelError("read", errno.EPERM), "nftables"), (FeatureMissing("nftables", "a module"), "ipvs")],
)
def test_a_forbidden_table_is_not_taken_for_an_absent_one(error, expected, monkeypatch):
    monkeypatch.setattr(nft_table, "NamedTable", Mock(side_effect=error))
    assert in_use() == expected
