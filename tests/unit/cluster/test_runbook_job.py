"""Which hosts the runbook's deployment job takes, and in which order, given a node's answers."""

import asyncio
import re
import subprocess
import textwrap
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

RUNBOOK = Path(__file__).parents[3] / "docs" / "runbook.md"
HOSTS = A, B, C = "10.0.0.1", "10.0.0.2", "10.0.0.3"
# It repeats the node's answers. An `undrain` changes none of them, so only the first turn of a host counts.
CTL = '#!/bin/sh\ncase $1 in overrides | servers) cat "$1$2" ;; esac\n'
SSH = '#!/bin/sh\necho "${1#root@}" >> restarted\n'


def service(name, port):
    pool = "".join(f"real_server {host} {port} {{\n}}\n" for host in HOSTS)
    return f"virtual_server 192.0.2.10 {port} {{\nname {name}\nprotocol TCP\nlb_kind DR\n{pool}}}\n"


@pytest.mark.parametrize(
    ("orders", "restarted"),
    [
        ([("disable", B, "", "broken by the last deployment")], [A, C]),
        ([("disable", B, "shop", "repair"), ("drain", f"{B}:25", "", "does not come up again")], [A, C]),
        ([("disable", B, "mail", "repair")], [A, B, C]),
        ([("drain", B, "shop", "deployment")], [B, A, C]),  # as the token of a team stores it
        ([("drain", B, "", "deployment"), ("disable", B, "mail", "repair")], [B, A, C]),
        ([("drain", B, "", "deployment"), ("disable", B, "", "repair")], [A, C]),
    ],
)
async def test_the_job_resumes_and_skips_only_hosts_in_repair(mock_cluster, tmp_path, orders, restarted):
    text = service("shop", 80) + service("mail", 25) + "cluster {\nendpoint http://127.0.0.1:1\n}\n"
    node = (await mock_cluster(text, "lb1", "lb2"))["lb1"]
    for action, server, name, reason in orders:
        result = await node.ctl(action, server, "--reason", reason, *(("--service", name) if name else ()))
        assert result.status == 0, result
    for words in (["overrides"], *(["servers", host] for host in HOSTS)):
        (tmp_path / "".join(words)).write_text((await node.ctl(*words)).stdout)
    for name, script in (("keepalive-ctl", CTL), ("ssh", SSH)):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    job = textwrap.dedent(re.search(r"(?m)^    #!/bin/sh\n(    .*\n)+", RUNBOOK.read_text())[0])

    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    command = ["sh", "-c", job, "deploy", *HOSTS]
    await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, env=environment, check=True, timeout=30)

    assert list(dict.fromkeys((tmp_path / "restarted").read_text().split())) == restarted
