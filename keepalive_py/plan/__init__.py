"""Compute the desired IPVS table, and the steps from the present table to it.

| file | content |
|---|---|
| `table` | the IPVS table as values: service key → service, destinations, local addresses |
| `steps` | one value per command to the dataplane |
| `desired` | configuration, pools → desired table |
| `fwmarks` | firewall marks for the addresses of groups |
| `diff` | desired table, present table → steps in a safe order |
| `apply` | steps, table → the table after them |
| `order` | the order of servers, for the hashing schedulers |
| `schedule` | schedulers as lookup tables |
| `names` | the `name` of a virtual server by its address |
| `selection` | the virtual and real servers that an operator's text names |

The daemon calls `desired` with the configuration and the pool of every virtual server (see `health`). It
passes the result to `diff`, together with the present table. That table is either read from the dataplane, or
is a copy that `apply` keeps up to date. Nothing here has state or changes its arguments.

Several virtual servers can share an IPVS service. So when one virtual server changes, `sharing` names those
that have a service in common with it, and `desired(..., only=...)` computes just their services.

Property tests check that `apply(diff(want, have), have) == want`, that `diff(x, x) == []`, and that a pool
with a usable server (weight > 0) before and after the steps has one after every step.

Source: linux/ip_vs.h, ipvsadm(8); keepalived.conf(5) for groups.
"""
