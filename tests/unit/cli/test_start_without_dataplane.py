"""The exit status of a start that cannot open its dataplane."""

import subprocess
import sys

import pytest

CONFIG = "virtual_server 192.0.2.1 80 {\n protocol TCP\n real_server 192.0.2.2 80 {\n }\n}\n"
START = """
import errno, sys
from keepalive_py.cli.daemon import main
from keepalive_py.daemon import host
from keepalive_py.errors import FeatureMissing, KernelError

async def choose(*arguments, **options):
    raise {error}

host.choose = choose
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "status"),
    [("FeatureMissing('IPVS', 'a kernel with IPVS')", 1), ("KernelError('read the table', errno.EPERM)", 4)],
)
def test_only_a_lack_of_permission_is_status_4(tmp_path, error, status):
    (tmp_path / "lb.conf").write_text(CONFIG)
    files = [f"-{option}{tmp_path / name}" for option, name in {"f": "lb.conf", "p": "p", "c": "c"}.items()]
    command = [sys.executable, "-c", START.format(error=error), "-n", "-l", "-G", "--control=none", *files]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert "Can't initialize ipvs" in done.stderr
    assert done.returncode == status
