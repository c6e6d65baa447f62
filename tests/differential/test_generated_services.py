"""A generated file with virtual servers has the effect that it has in keepalived."""

import pytest
from lab.generated_files.command import require_equal_effects

pytestmark = pytest.mark.release  # a sample of a long run


def test_both_programs_do_the_same():
    require_equal_effects("10", "--only", "lvs")
