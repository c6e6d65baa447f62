"""Helpers of the tests on a real kernel, on top of `keepalive_py.lab`.

`topology`, `fullnat`: a client, a node and real servers. `servers`, `flows`: scripted servers, and long
connections. `daemons`, `preload`, `traced`: keepalived and keepalive-py as child processes. `table`: the
output of ipvsadm. `scenario`, `scenario_run`, `compare`: the differential tests. `needs`: what the machine
lacks.

tests/kernel and tests/differential use them as root, in the kernel that tests/kernel/boot starts. Most of
it works on any Linux with root.
"""

import os
import sys

# A lab starts hundreds of programs, and each start takes twice as long without cached bytecode.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
