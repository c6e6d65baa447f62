"""Limits behind the SYN proxy, with the nftables dataplane."""

import contextlib

import pytest
from lab.chain import Chain
from lab.proxied_limit_cases import *  # noqa: F403


@pytest.fixture
def chain(tmp_path):
    with contextlib.closing(Chain(tmp_path, "nftables")) as built:
        yield built
