"""When a `ManagedTable` is written again, and when the reconciler wakes."""

from unittest.mock import Mock

import pytest

from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.dataplane.table_reconciler import ManagedTable, TableReconciler
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects
from keepalive_py.kernel_resources import ACCESS_TABLE, LIMITS_TABLE

WANTED = Objects(chains={"input": Chain(())})


@pytest.mark.parametrize("error", [None, OSError("no memory"), KeepaliveError("refused")])
async def test_only_a_failed_repair_wakes_the_owner_and_lets_it_write_the_same_table_again(error):
    reconciler = Mock()
    owner = Mock()
    kind = Mock(repair=Mock(side_effect=error))
    kind.return_value.is_intact.return_value = False
    table = ManagedTable(reconciler, "ours", owner, kind=kind)
    await table.write(WANTED)
    _name, repair, *_ = reconciler.add.call_args.args
    for _ in range(2):
        await repair()
    await table.write(WANTED)
    calls = (kind.repair.call_count, owner.wake.call_count, table.kernel.keep.call_count)
    assert calls == ((1, 1, 2) if error else (2, 0, 1))


async def test_a_failed_write_is_tried_again():
    kind = Mock()
    kind.return_value.keep.side_effect = [OSError("no memory"), None]
    table = ManagedTable(Mock(), "ours", kind=kind)
    with pytest.raises(OSError, match="no memory"):
        await table.write(WANTED)
    await table.write(WANTED)
    assert table.kernel.keep.call_count == 2


class Table:
    def __init__(self, reconciler, name, is_watched):
        self.is_watched = is_watched
        self.looks = self.repairs = 0
        reconciler.add(name, self.repair, self.is_known_intact)

    def is_known_intact(self):
        self.looks += 1
        return self.is_watched

    async def repair(self):
        self.repairs += 1


async def test_only_a_table_without_a_monitor_keeps_the_timer(virtual_clock):
    reconciler = TableReconciler(MemoryDataplane())
    watched = Table(reconciler, ACCESS_TABLE, is_watched=True)
    await virtual_clock.advance(1)
    looks = watched.looks
    await virtual_clock.advance(60)
    assert (watched.looks, watched.repairs) == (looks, 0)

    other = Table(reconciler, LIMITS_TABLE, is_watched=False)
    await virtual_clock.advance(0.01)
    assert other.repairs == 1
    await virtual_clock.advance(10)
    assert other.repairs >= 20

    for name in (ACCESS_TABLE, LIMITS_TABLE):
        reconciler.drop(name)
