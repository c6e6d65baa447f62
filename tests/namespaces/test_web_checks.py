"""Headers, verification of certificates and the PROXY header, against nginx."""

import subprocess

import pytest
from lab.verdicts import first_verdict

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.health.verdict import Failed, Passed, Unknown
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually

NGINX = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    ssl_certificate_key key;
    server {
        listen 80; listen 81 proxy_protocol; listen [::1]:81 proxy_protocol;
        listen 443 ssl; listen 444 ssl proxy_protocol;
        ssl_certificate valid;
        return 200 "$http_authorization|$http_user_agent|$http_x_role|$proxy_protocol_addr|";
    }
    server { listen 445 ssl; ssl_certificate expired; return 200; }
}
"""
URL = "url {\npath /\n}"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory, host = tmp_path_factory.mktemp("nginx"), Namespace("web")
    new = "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    sign = "x509 -req -in request -CA ca -CAkey ca.key -copy_extensions copy"
    for command in (
        f"{new} -x509 -subj /CN=ca -keyout ca.key -out ca",
        f"{new} -x509 -subj /CN=other -keyout other.key -out other",
        f"{new} -subj /CN=web -addext subjectAltName=DNS:web.test,IP:127.0.0.1 -keyout key -out request",
        f"{sign} -days 2 -out valid",
        f"{sign} -days -1 -out expired",
    ):
        subprocess.run(["openssl", *command.split()], cwd=directory, check=True, capture_output=True)
    (directory / "nginx.conf").write_text(NGINX)
    nginx = host.call(subprocess.Popen, ["nginx", "-p", directory, "-e", "log", "-c", "nginx.conf"])

    def ask(kind, server, *lines, top=""):
        text = (
            f"{top}\nvirtual_server fwmark 1 {{\nlb_algo rr\nlb_kind NAT\nreal_server {server} {{\n"
            + "\n".join((f"{kind} {{", "connect_timeout 15", *lines, "}", "}", "}\n"))
        )
        loaded = load("/c", Documents({"/c": text.replace("DIR", str(directory))}), ReadOptions(), REGISTRY)
        assert loaded.exit_status == 0, loaded.diagnostics
        (check,) = loaded.config.virtual_servers[0].real_servers[0].checks
        return host.run(first_verdict(check, loaded.config.ssl))

    try:
        eventually((directory / "nginx.pid").exists, within=30, what="nginx")
        yield ask
    finally:
        nginx.terminate()
        nginx.wait()
        host.close()


def expecting(*fields, more=""):
    return f'url {{\npath /\nregex "^{"[|]".join(fields)}[|]$"\n{more}\n}}'


@pytest.mark.parametrize(("kind", "port"), [("HTTP_GET", 80), ("SSL_GET", 443)])
def test_headers_arrive_and_those_of_the_url_win(site, kind, port):
    lines = (
        'http_header Authorization "Bearer a#b"',
        'http_header "user-agent: probe 1"',
        "http_header X-Role: a",
    )
    url = expecting("Bearer a.b", "probe 1", "b", "", more="http_header x-role b")
    assert type(site(kind, f"127.0.0.1 {port}", *lines, url)) is Passed
    assert type(site(kind, f"127.0.0.1 {port}", url)) is Failed


@pytest.mark.parametrize(
    ("kind", "address", "port"),
    [("HTTP_GET", "127.0.0.1", 81), ("HTTP_GET", "::1", 81), ("SSL_GET", "127.0.0.1", 444)],
)
def test_a_port_with_the_proxy_protocol(site, kind, address, port):
    server = f"{address} {port}"
    assert type(site(kind, server, "proxy_protocol v1", expecting("", ".*", "", address))) is Passed
    assert type(site(kind, server, "proxy_protocol v2", expecting("", ".*", "", ""))) is Passed
    assert type(site(kind, server, URL)) is Failed


@pytest.mark.parametrize(
    ("server", "lines", "verdict", "detail"),
    [
        ("127.0.0.1 443", "tls_ca DIR/ca", Passed, ""),
        ("127.0.0.2 443", "tls_ca DIR/ca\nvirtualhost web.test:443", Passed, ""),
        ("127.0.0.2 443", "tls_ca DIR/ca\nvirtualhost other.test\nsni_name web.test", Passed, ""),
        ("127.0.0.1 443", "", Passed, ""),
        ("127.0.0.2 443", "tls_ca DIR/ca", Failed, "IP address mismatch"),
        ("127.0.0.1 443", "tls_ca DIR/ca\nvirtualhost other.test", Failed, "Hostname mismatch"),
        ("127.0.0.1 443", "tls_ca DIR/other", Failed, "issuer"),
        ("127.0.0.1 445", "tls_ca DIR/ca", Failed, "expired"),
        ("127.0.0.1 443", "tls_ca DIR/missing", Unknown, "missing"),
    ],
)
def test_verification(site, server, lines, verdict, detail):
    result = site("SSL_GET", server, "tls_verify", lines, URL, top="SSL {\nca DIR/ca\n}")
    assert (type(result), detail in result.detail) == (verdict, True), result


def test_the_system_s_certificates_are_the_default_and_verification_is_not(site):
    assert type(site("SSL_GET", "127.0.0.1 445", URL)) is Passed
    assert type(site("SSL_GET", "127.0.0.1 443", "tls_verify", URL)) is not Passed
