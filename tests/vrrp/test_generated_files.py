"""Generated files have the effect that they have in keepalived. tests/lab/README.md has the long run."""

import pytest
from lab.generated_files.command import require_equal_effects

pytestmark = pytest.mark.release  # a sample of a long run


def test_both_programs_do_the_same():
    require_equal_effects("15", "--only", "vrrp")
