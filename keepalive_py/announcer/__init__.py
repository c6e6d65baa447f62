"""Announce virtual addresses by BGP while their services work, through a routing daemon such as BIRD.

The announcer does not speak BGP. It moves each virtual address between three interfaces, whose routes are
announced, announced with GRACEFUL_SHUTDOWN, or not announced. The routes for the local addresses of FULLNAT
lead to a fourth interface, and are announced while that is up. The routing daemon exports the connected
routes of these interfaces, as configured by the user's file or by ours (`render`). The announcer only reads
from that daemon. So addresses can move while the routing daemon restarts, and they stay where they are while
keepalive-py restarts.

A withdrawn address is on an interface that is down. The kernel keeps its local route there, so IPVS still
gets its packets. A bare local route would do that too, but only an address is seen by `ha_suspend` and can be
bound by an IPv6 socket.

Only addresses that keepalive-py added, or *adopted* from an interface of the host, are removed.

| module | purpose |
|---|---|
| `component`, `task` | the component of the daemon, and the task that runs one `bgp_announcer` block |
| `vip_states` | decides which addresses are announced, from `vips`, `service_status`, `policy` and `drains` |
| `new_services` | the services that do not count yet, because they have never worked |
| `vip_problems` | explains why an address is not announced normally |
| `announcement` | all that is announced: these addresses, and the routes for the local addresses |
| `routes_for_checks` | keeps those routes announced while only health checks need them |
| `vip_addresses` | puts the announcement on interfaces; `adoption` says which host addresses it may move |
| `left_addresses`, `grace` | lower the routes of a daemon that has ended, unless another comes in time |
| `former` | removes the addresses at a start whose files have lost the block |
| `drift_log` | reports changes that other programs make to these interfaces and addresses |
| `uplink_monitor` | reads links and neighbours (`neighbour_listener`); `uplink` derives the status |
| `routing_monitor` | reads sessions and exports of the routing daemon; `export_monitor` finds mismatches |
| `wrong_exports` | reports the routes that the routing daemon exports wrongly |
| `lowering` | checks that the route of a draining address has a lower preference |
| `routing/` | a client for each routing daemon, and a feed of routes for one that cannot read interfaces |
| `reporter` | events and problems |
| `render` | prints the configuration of a routing daemon from `templates/` |

Standards: RFC 4271, RFC 8326 (graceful shutdown), RFC 2439 (damping).
"""
