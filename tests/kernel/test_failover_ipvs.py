"""Backup servers and hashing, with IPVS."""

import pytest
from lab.chain import Chain
from lab.daemons import QuickKeepalivePy
from lab.failover_cases import *  # noqa: F403


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs", QuickKeepalivePy)
    yield built
    built.close()
