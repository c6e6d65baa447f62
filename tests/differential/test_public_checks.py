"""The commands of public guides as MISC_CHECK, which keepalived runs only with IPVS."""

import pytest
from lab.public_commands import USERS_AND_PROGRAMS, follow_application

pytestmark = pytest.mark.release


@pytest.mark.parametrize(("user", "program"), USERS_AND_PROGRAMS)
def test_each_address_and_server_follows_its_application(user, program):
    follow_application(user, program)
