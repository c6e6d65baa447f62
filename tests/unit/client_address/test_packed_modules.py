"""A damaged compressed module is an error that the loader reports."""

import gzip

import pytest

from keepalive_py.client_address.loading import _unpacked
from keepalive_py.errors import WireError


def test_damaged_content_behind_a_valid_header_of_gzip():
    packed = gzip.compress(b"module" * 100)
    with pytest.raises(WireError, match="decompressing"):
        _unpacked(packed[:10] + b"\xff" * 20 + packed[-8:], ".gz")
