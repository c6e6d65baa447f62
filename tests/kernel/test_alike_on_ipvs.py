"""What both dataplanes have to do alike, with IPVS."""

import pytest
from lab.alike_cases import *  # noqa: F403
from lab.chain import Chain


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs")
    yield built
    built.close()
