"""Large files are split in chunks."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.config.preprocess import reading_stack


@pytest.mark.sampled
@given(st.text("ab\n\r"), st.integers(1, 5))
def test_chunks_do_not_change_the_lines(text: str, size: int) -> None:
    with patch.object(reading_stack, "CHUNK_SIZE", size):
        assert reading_stack.split_lines(text) == text.split("\n")
