"""The routing daemons that `routing_daemon` of `bgp_announcer` accepts. Pure.

Everything that depends on the list reads it here: the check of the configuration, the choices of
`keepalive-ctl render` and `announcer feed`, and the tests. docs/development.md says how to add one.
"""

from __future__ import annotations

from typing import Final

__all__ = ["ROUTING_DAEMONS"]

# For each daemon, the placeholder of the optional argument that says where to reach it. The key is also the
# name of its module in `announcer/routing/`.
ROUTING_DAEMONS: Final = {
    "bird": "SOCKET",
    "frr": "PATHSPACE",
    "gobgp": "HOST:PORT",
    "exabgp": "PIPE",
}
