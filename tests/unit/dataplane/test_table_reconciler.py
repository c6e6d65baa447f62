"""When a `ManagedTable` is written again."""

from unittest.mock import Mock

import pytest

from keepalive_py.dataplane.table_reconciler import ManagedTable
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects

WANTED = Objects(chains={"input": Chain(())})


@pytest.mark.parametrize("error", [None, OSError("no memory"), KeepaliveError("refused")])
async def test_only_a_failed_repair_wakes_the_owner_and_lets_it_write_the_same_table_again(error):
    reconciler = Mock()
    owner = Mock()
    kind = Mock(repair=Mock(side_effect=error))
    kind.return_value.is_intact.return_value = False
    table = ManagedTable(reconciler, "ours", owner, kind=kind)
    await table.write(WANTED)
    _name, repair, _every = reconciler.add.call_args.args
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
