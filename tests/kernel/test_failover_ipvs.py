"""Backup servers and hashing, with IPVS."""

import pytest
from lab.chain import Chain
from lab.failover_cases import *  # noqa: F403


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs")
    yield built
    built.close()
