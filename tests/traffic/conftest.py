"""Real packets in network namespaces of the machine's own kernel. No program is needed, and no root."""

import pytest
from lab.chain import Chain

from keepalive_py.kernel import namespaces


@pytest.fixture(autouse=True, scope="session")
def _namespaces():
    try:
        namespaces.run_in_new(namespaces.set_loopback_up)
    except OSError as error:
        pytest.skip(f"lacking: network namespaces, as root or in a user namespace ({error.strerror})")


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "nftables")
    yield built
    built.close()
