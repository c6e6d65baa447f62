"""The public test kit: a daemon inside the test's process, and servers for its checks.

| file | contents |
|---|---|
| `daemon`, `expectations` | a running daemon, and assertions about it |
| `servers`, `dialogues` | real servers with switchable behaviour, and the protocols that they speak |
| `clock` | the virtual time of an event loop |
| `verdicts` | checks with results that the test sets |
| `network` | links and addresses in memory |
| `in_process` | the daemon's runtime without a process of its own |
| `events` | events as a test asks for them and a failure shows them |
| `former_names` | the names of earlier releases |

The fixtures are in `keepalive_py.pytest_plugin`. The handbook page is docs/testing.md.

    async def test_a_failed_server_is_removed(mock_daemon):
        lb = await mock_daemon(CONFIG)
        lb.fail("10.0.0.1:80", "timeout")
        await lb.advance(60)
        await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.2:80": 1})

Only the kernel is replaced: configuration, health, plan, table writer, announcer and reload are the
daemon's own. What is exported here is stable, the rest is not.
"""

from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.health.verdict import PASSED, Failed, Passed, Reason, Unknown
from keepalive_py.testing.clock import VirtualClock
from keepalive_py.testing.daemon import Daemon, run_daemon
from keepalive_py.testing.dialogues import Answer
from keepalive_py.testing.events import RecordedEvent
from keepalive_py.testing.former_names import add_former_names
from keepalive_py.testing.network import MemoryNetwork
from keepalive_py.testing.servers import DatagramServer, Server, self_signed

__all__ = [
    "PASSED",
    "Answer",
    "Daemon",
    "DatagramServer",
    "Failed",
    "MemoryDataplane",
    "MemoryNetwork",
    "Passed",
    "Reason",
    "RecordedEvent",
    "Server",
    "Unknown",
    "VirtualClock",
    "run_daemon",
    "self_signed",
]

add_former_names(globals())
