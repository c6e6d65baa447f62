"""The daemon lets go of the configuration of its start when a reload replaces it."""

import signal
import subprocess
import sys

from keepalive_py.lab.waiting import eventually

# The daemon, with a thread that answers each byte with the real servers that are still in memory.
PROGRAM = """
import gc, os, sys, threading
from keepalive_py.__main__ import run

def answer():
    while os.read(0, 1):
        gc.unfreeze()
        gc.collect()
        servers = (each for each in gc.get_objects() if type(each).__name__ == "RealServer")
        print(*sorted({str(each.endpoint) for each in servers}), flush=True)

threading.Thread(target=answer, daemon=True).start()
sys.exit(run())
"""
SERVICE = "virtual_server 192.0.2.1 80 {{\nlb_kind NAT\nprotocol TCP\nreal_server {} 80 {{\n}}\n}}\n"


def test_a_reload_frees_the_servers_of_the_start(tmp_path):
    config = tmp_path / "keepalived.conf"
    log = tmp_path / "log"
    config.write_text(SERVICE.format("10.0.0.1"))
    options = (
        f"-n -l -G --dataplane memory -f {config} --control {tmp_path}/control -p {tmp_path}/pid"
        f" -c {tmp_path}/checks --state-directory {tmp_path}/state"
    )
    command = [sys.executable, "-c", PROGRAM, *options.split()]
    pipe = subprocess.PIPE
    with log.open("w") as file, subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=file) as daemon:

        def servers():
            daemon.stdin.write(b"\n")
            daemon.stdin.flush()
            return daemon.stdout.readline().decode().split()

        try:
            eventually(lambda: "Startup complete" in log.read_text(), within=60, what=log.read_text)
            assert servers() == ["10.0.0.1:80"]
            config.write_text(SERVICE.format("10.0.0.2"))
            daemon.send_signal(signal.SIGHUP)
            eventually(lambda: servers() == ["10.0.0.2:80"], within=30, every=0.5, what=servers)
        finally:
            daemon.terminate()
