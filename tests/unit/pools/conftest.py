import pytest
from lab.played_pool import (
    publish,
)

from keepalive_py.health.verdict import Failed, Reason
from keepalive_py.probing.subscriptions import Probes
from keepalive_py.testing import Options


@pytest.fixture
async def start(mock_daemon, tmp_path):
    async def start_with(text, *numbers, is_saved=True):
        state = str(tmp_path / "state") if is_saved else None
        lb = await mock_daemon(text, options=Options(state_directory=state, keep_table=not is_saved))
        if numbers:
            await publish(lb, *numbers)
        return lb

    return start_with


@pytest.fixture
def failing(monkeypatch):
    """The last numbers of the servers whose checks fail, also of those that have not joined yet."""
    numbers = set()
    create = Probes.__init__

    def create_with_failures(self, engine, registry, on_verdict):
        def report(checker, verdict, started, ended):
            if checker.config.target.address.packed[-1] in numbers:
                verdict = Failed(Reason.REFUSED, "by the test")
            return on_verdict(checker, verdict, started, ended)

        create(self, engine, registry, report)

    monkeypatch.setattr(Probes, "__init__", create_with_failures)
    return numbers
