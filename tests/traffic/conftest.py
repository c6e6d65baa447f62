"""Real packets in network namespaces of the machine's own kernel. No program is needed, and no root."""

import pytest
from lab.chain import Chain
from lab.needs import NAMESPACES, why_without


@pytest.fixture(autouse=True, scope="session")
def _namespaces():
    if reason := why_without(NAMESPACES):
        pytest.skip(reason)


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "nftables")
    yield built
    built.close()
