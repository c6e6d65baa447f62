"""Checks that differ in anything that their probe may read do not share it. A forgotten field would give a
server the verdict of another check."""

import enum
from dataclasses import fields, is_dataclass, replace
from functools import cache

import pytest
from lab import everything

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.blocks.check import CheckConfig, ServicePath
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.net import Endpoint, parse_address

# These belong to the subscription, or the engine compares them itself.
COMMON = {*(each.name for each in fields(CheckConfig)), "is_bindto_optional"}
# What the probe of a kind does not read.
NOT_READ = {
    # The first sets the pace of a subscription, and the second has no effect.
    **{kind: {"fast_recovery", "urls.regex_stack"} for kind in ("HTTP_GET", "SSL_GET")},
    "MISC_CHECK": {"script.command", "script.then"},  # `argv` is what runs
    "SMTP_CHECK": {"hosts"},  # each becomes a check
    "PING_CHECK": {"bind_port", "fwmark", "service_path", "target.port"},
    "EXPECT_CHECK": {"tls"},  # `tls_verify` in the example implies it
    # The key has the contents of the files, and the block has no keywords for TLS.
    "PYTHON_CHECK": {"files.name", "files.value", "sni_name", "tls", "tls_ca", "tls_verify"},
    **{f"{name}_CHECK": {"password_file"} for name in ("MYSQL", "PGSQL", "LDAP", "GRPC")},
}


@cache
def checks():
    config = load(
        "/lb.conf", Documents({"/lb.conf": everything.TEXT.replace("OWN", "/own")}), ReadOptions(), REGISTRY
    ).config
    return [each for vs in config.virtual_servers for rs in vs.real_servers for each in rs.checks]


def variants(value, path=""):
    """Yield the value with each part changed in turn, and the path of that part."""
    if isinstance(value, Endpoint):
        yield f"{path}.address", Endpoint(value.address + 1, value.port)
        yield f"{path}.port", Endpoint(value.address, value.port + 1)
    elif is_dataclass(value):
        for name in (each.name for each in fields(value) if each.name != "where"):
            for part, other in variants(getattr(value, name), f"{path}.{name}".lstrip(".")):
                yield part, replace(value, **{name: other})
    elif type(value) is tuple and value:
        yield from ((part, (other, *value[1:])) for part, other in variants(value[0], path))
    elif path == "service_path":
        yield path, ServicePath(parse_address("192.0.2.10"), None)
    elif isinstance(value, enum.Enum):
        yield path, next(each for each in type(value) if each is not value)
    elif isinstance(value, bool):
        yield path, not value
    elif isinstance(value, int | float):
        yield path, value + 1000
    elif isinstance(value, str | bytes):
        yield path, value + (b"x" if isinstance(value, bytes) else "x")
    else:
        yield path, ("other",) if isinstance(value, tuple) else "other"


@pytest.mark.parametrize("kind", [kind for kind in REGISTRY if REGISTRY[kind].sharing_key])
def test_each_field_is_in_the_key(kind):
    key = REGISTRY[kind].sharing_key
    own = [each for each in checks() if kind == each.KIND]
    assert own, f"add a {kind} to tests/lab/everything.conf"
    read = {path for each in own for path, other in variants(each) if key(other) != key(each)}
    missing = {path for each in own for path, _ in variants(each)} - read - COMMON
    assert missing == NOT_READ.get(kind, set()), "add them to the sharing_key, or to NOT_READ with a reason"
