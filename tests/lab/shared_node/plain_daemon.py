"""The daemon without its protections against overload: the control of the property test.

It writes the same forwarding rules and runs the same health checks. But closed connections keep the host's
timeout, nothing watches or relieves the conntrack table, and no timeout of a health check is exempt.
"""

from keepalive_py.__main__ import run
from keepalive_py.component import Component
from keepalive_py.dataplane.capacity.component import Capacity
from keepalive_py.dataplane.session_rules import timeouts
from keepalive_py.probing.own_drops import OwnDrops


def replace(owner, name, value):
    assert hasattr(owner, name), f"{owner} no longer has {name}"
    setattr(owner, name, value)


if __name__ == "__main__":
    replace(Capacity, "configure", Component.configure)
    replace(timeouts, "closed_time", lambda seconds_of_host: seconds_of_host)
    replace(OwnDrops, "may_explain_timeout", lambda *_: False)
    raise SystemExit(run())
