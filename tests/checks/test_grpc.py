"""GRPC_CHECK against the health service of grpcio."""

import sys

import pytest
from lab.check_site import WRONG, check

PLAIN, SECURE, GUARDED, MUTUAL = 50051, 50052, 50053, 50054
TOKEN = "Xyzzy-token"
SERVER = f"""
import base64, grpc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

here = Path(__file__).parent
key, certificate, ca = ((here / f"{{name}}.pem").read_bytes() for name in ("key", "certificate", "ca"))
logins = ("Bearer {TOKEN}", "Basic " + base64.b64encode(b"lb:{TOKEN}").decode())

class Guarded(health.HealthServicer):
    def Check(self, request, context):
        if (login := dict(context.invocation_metadata()).get("authorization")) not in logins:
            context.abort(grpc.StatusCode.UNAUTHENTICATED, f"not {{login}}")
        return super().Check(request, context)

def create(servicer):
    server = grpc.server(ThreadPoolExecutor(2))
    servicer.set("shop", health_pb2.HealthCheckResponse.SERVING)
    servicer.set("starting", health_pb2.HealthCheckResponse.NOT_SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    return server

guarded, server = create(Guarded()), create(health.HealthServicer())
guarded.add_insecure_port("127.0.0.1:{GUARDED}")
guarded.start()
server.add_secure_port("127.0.0.1:{SECURE}", grpc.ssl_server_credentials([(key, certificate)]))
server.add_secure_port("127.0.0.1:{MUTUAL}", grpc.ssl_server_credentials([(key, certificate)], ca, True))
server.add_insecure_port("127.0.0.1:{PLAIN}")
server.start()
server.wait_for_termination()
"""


def grpc(*lines):
    return check("GRPC_CHECK", *lines)


@pytest.fixture(scope="module")
def server(site):
    site.create_certificate()
    return site.start(PLAIN, sys.executable, site.write("server.py", SERVER))


def test_status_login_and_tls(site, server):
    guarded, refused = f"connect_port {GUARDED}", "failed bad-answer: UNAUTHENTICATED: not "
    site.expect(PLAIN, [
        (grpc(), "passed"),
        (grpc("service shop"), "passed"),
        (grpc("service starting"), "failed bad-answer: the status is NOT_SERVING"),
        (grpc("service other"), "failed bad-answer: NOT_FOUND"),
        (grpc(guarded, f"password {TOKEN}"), "passed"),
        (grpc(guarded, "username lb", f"password {TOKEN}"), "passed"),
        (grpc(guarded, f"password {WRONG}"), f"{refused}Bearer ********"),
        (grpc(guarded, "username lb", f"password {WRONG}"), f"{refused}Basic ********"),
        (grpc(f"connect_port {SECURE}", "tls"), "passed"),
        (grpc(f"connect_port {SECURE}", site.tls), "passed"),
        (grpc(f"connect_port {SECURE}", site.tls, "sni_name other.test"), "failed tls"),
        (grpc(f"connect_port {SECURE}"), "failed"),
        (grpc(f"connect_port {MUTUAL}", "tls"), "failed"),
        (grpc("tls_verify", "tls_ca /missing.pem"), "unknown local-error: CA certificates /missing.pem"),
    ])  # fmt: skip


def test_the_client_certificate_has_a_key_that_only_root_can_read(site, server):
    key = site.write("client.key", site.key.read_text(), 0o600)
    top = f"SSL {{\ncertificate {site.certificate}\nkey {key}\n}}\n"
    site.expect(MUTUAL, [(grpc(site.tls, "user nobody"), "passed")], top=top)


def test_hung_and_dead(site, server):
    site.expect_hung_then_dead(server, grpc(), grpc("tls"))
