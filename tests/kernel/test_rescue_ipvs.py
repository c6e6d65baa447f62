"""How waiting clients are rescued, with IPVS."""

import pytest
from lab.rescue_cases import *  # noqa: F403


@pytest.fixture
def dataplane():
    return "ipvs"
