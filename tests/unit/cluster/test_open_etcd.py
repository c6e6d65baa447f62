"""Which endpoints of etcd every host could use."""

import pytest

from keepalive_py.config.blocks.cluster import Cluster


@pytest.mark.parametrize(
    ("url", "login", "is_open"),
    [
        ("http://10.3.0.1:2379", {}, True),
        ("http://10.3.0.1:2379", {"certificate": "etcd.pem"}, True),
        ("https://10.3.0.1:2379", {}, True),
        ("https://10.3.0.1:2379", {"certificate": "etcd.pem"}, False),
        ("https://10.3.0.1:2379", {"user": "node"}, False),
        ("http://127.0.0.1:2379", {}, False),
    ],
)
def test_an_endpoint_needs_tls_and_a_login_except_on_loopback(url, login, is_open):
    assert Cluster(endpoints=(url,), **login).open_endpoints == [url] * is_open
