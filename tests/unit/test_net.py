"""Addresses compute their text and hash once, and are otherwise those of `ipaddress`."""

from __future__ import annotations

import copy
import pickle
import subprocess
import sys
from ipaddress import ip_address, ip_network

import pytest

from keepalive_py.net import Endpoint, Family, Protocol, parse_address
from keepalive_py.plan.table import ServiceKey


@pytest.mark.parametrize("text", ["192.0.2.1", "2001:db8::1", "fe80::1%eth0", "0:0::0"])
def test_a_parsed_address_is_like_that_of_the_standard_library(text: str) -> None:
    ours, standard = parse_address(text), ip_address(text)
    assert ours == standard
    assert {ours: 1}[standard] == 1
    assert (str(ours), repr(ours), hash(ours)) == (str(standard), repr(standard), hash(standard))
    assert pickle.loads(pickle.dumps(ours)) == copy.copy(ours) == standard
    assert (ours.packed, f"{ours}", ours + 1) == (standard.packed, f"{standard}", standard + 1)
    assert sorted([ours, standard]) == [standard, ours]


def test_operations_of_the_standard_library() -> None:
    assert parse_address("192.0.2.1") in ip_network("192.0.2.0/24")
    assert str(parse_address("192.0.2.1") + 1) == "192.0.2.2"


@pytest.mark.parametrize("text", ["", "192.0.2", "192.0.2.256", "::g", "1:2"])
def test_an_invalid_address_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="does not appear to be"):
        parse_address(text)


@pytest.mark.slow
def test_known_hashes_are_computed_again_in_another_process() -> None:
    key = ServiceKey(Family.INET, Protocol.TCP, Endpoint(parse_address("192.0.2.1"), 80))
    program = """
import pickle, sys
from keepalive_py.plan.table import Endpoint, ServiceKey
key = pickle.load(sys.stdin.buffer)
endpoint = Endpoint(key.endpoint.address, key.endpoint.port)
print(hash(key) == hash(ServiceKey(key.family, key.protocol, endpoint)))
"""
    run = subprocess.run([sys.executable, "-c", program], input=pickle.dumps(key), stdout=-1, check=True)
    assert run.stdout == b"True\n"
