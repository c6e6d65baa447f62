"""asyncio that was imported without OpenSSL."""

import hashlib
import subprocess
import sys

PROGRAM = """
import pathlib, sys
from keepalive_py.sources import digests
from keepalive_py.system import late_tls

late_tls.import_asyncio()
import asyncio

print(digests.sha256_hex([b"a", b"bc"]))
print("libcrypto" in pathlib.Path("/proc/self/maps").read_text(), "ssl" in sys.modules)

async def talk():
    ssl = await asyncio.to_thread(__import__, "ssl")
    from keepalive_py.testing.servers import self_signed

    directory = pathlib.Path(sys.argv[1])
    server = await asyncio.start_server(
        lambda _, writer: writer.write(b"hello"), "127.0.0.1", ssl=self_signed(directory)
    )
    address = server.sockets[0].getsockname()
    trust = ssl.create_default_context(cafile=directory / "certificate.pem")
    reader, _ = await asyncio.open_connection(*address, ssl=trust, server_hostname="localhost")
    print((await reader.read(5)).decode())
    try:
        await asyncio.open_connection(*address, ssl=True, server_hostname="localhost")
    except ssl.SSLCertVerificationError:
        print("refused")

asyncio.run(talk())
"""


def test_tls_works_once_something_imports_it(tmp_path):
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM, tmp_path], text=True, timeout=60)

    assert printed.split() == [hashlib.sha256(b"abc").hexdigest(), "False", "False", "hello", "refused"]
