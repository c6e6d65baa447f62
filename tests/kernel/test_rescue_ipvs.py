"""How waiting clients are rescued, with IPVS."""

import pytest
from lab.rescue_cases import *  # noqa: F403

pytestmark = pytest.mark.real_clock  # measures how soon a client is rescued


@pytest.fixture
def dataplane():
    return "ipvs"
