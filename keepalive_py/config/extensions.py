"""Top-level blocks that keepalived does not have. Pure.

Add a block: declare a dataclass with `keyword()` fields (see `schema/declarations.py`) and register it here.
Its values are in `Config.extensions`, a tuple for each keyword.

```python
EXTRA_BLOCKS["bgp_announcer"] = Block(BgpAnnouncer)               # bgp_announcer { }
EXTRA_BLOCKS["uplink"] = Block(Uplink, head=Word())               # uplink NAME { }
```

The main file and the side file may have them. With a `head`, its value is in `draft.head` of `on_finish`.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.config.blocks.control import ControlApi, Webhook
from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.config.blocks.flowtable import Flowtable
from keepalive_py.config.blocks.reconcile import Reconcile
from keepalive_py.config.blocks.session_replication import SessionReplication
from keepalive_py.config.blocks.toa import Toa
from keepalive_py.config.schema.value_types import Block, Word

__all__ = ["EXTRA_BLOCKS"]

EXTRA_BLOCKS: Final[dict[str, Block]] = {
    "dpvs": Block(DpvsAgent),
    "flowtable": Block(Flowtable),
    "bgp_announcer": Block(BgpAnnouncer),
    "control": Block(ControlApi),
    "webhook": Block(Webhook, head=Word()),
    "toa": Block(Toa),
    "reconcile": Block(Reconcile),
    "session_replication": Block(SessionReplication),
    "cluster": Block(Cluster),
}
