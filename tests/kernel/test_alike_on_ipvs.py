"""What both dataplanes have to do alike, with IPVS."""

import pytest
from lab.alike_cases import *  # noqa: F403
from lab.chain import Chain
from lab.daemons import QuickKeepalivePy

pytestmark = pytest.mark.release  # CI has this with nftables


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs", QuickKeepalivePy)
    yield built
    built.close()
