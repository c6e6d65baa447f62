"""The library's example replaces a real server, while clients keep coming."""

import subprocess
from pathlib import Path

from keepalive_py.lab.waiting import eventually
from lab.chain import CHECK, SERVERS, VIP, Chain, ask, service
from lab.visitors import visiting

EXAMPLE = Path(__file__).parents[2] / "examples/library/replace_server.py"
OLD, NEW = SERVERS["a"][4], SERVERS["c"][4]
WITHIN = 60.0  # s


def start(chain: Chain, python: str, *options: str) -> subprocess.Popen[str]:
    command = [python, EXAMPLE, chain.daemon.config, OLD, NEW, *options]
    environment = {"KEEPALIVE_CONTROL": str(chain.daemon.control)}
    return subprocess.Popen(
        command, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


def check_no_request_is_lost(chain: Chain, python: str) -> None:
    """The new server starts late, and the old one has a long connection."""
    answers = []

    def request() -> bool:
        with chain.connect(VIP[4]) as connection:
            answers.append(ask(connection)[0])
        return True

    def wait_for_requests(what: str) -> None:
        count = len(answers) + 6
        eventually(lambda: len(answers) >= count, within=WITHIN, what=f"requests {what}")

    chain.stop_server("c")
    chain.run(service(weights={"a": 1, "b": 1}, each=CHECK))
    connections = {ask(each)[0]: each for each in (chain.connect(), chain.connect())}
    with visiting(request) as results, start(chain, python) as example:
        try:
            eventually(lambda: NEW in chain.ctl("servers"), within=WITHIN, what="the new server")
            wait_for_requests("while the new server is down")
            assert "drain" not in chain.ctl("overrides")
            chain.start_server("c")
            eventually(lambda: "drain" in chain.ctl("overrides"), within=WITHIN, what="the drain")
            wait_for_requests("during the drain")
            assert ask(connections["a"])[0] == "a"
            assert example.poll() is None
            # Somebody else edits the file during the drain.
            chain.daemon.config.write_text(chain.daemon.config.read_text() + "# another edit\n")
            connections["a"].close()
            assert example.communicate(timeout=WITHIN)[0] == f"{NEW} has replaced {OLD}\n"
        finally:
            example.kill()
        with start(chain, python) as repeated:
            assert repeated.communicate(timeout=WITHIN)[0] == f"{NEW} has replaced {OLD}\n"
        assert "# another edit" in chain.daemon.config.read_text()
        chain.stop_server("a")
        wait_for_requests("after the deployment")
    assert all(results)
    assert set(answers) == {"a", "b", "c"}
    assert OLD not in chain.daemon.config.read_text() + chain.ctl("servers") + chain.ctl("overrides")
