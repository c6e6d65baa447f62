"""Generated VRRP and LVS files, run by keepalived and keepalive-py side by side.

| module | job |
|---|---|
| `values` | values for the declared keywords, and why some are left out |
| `files` | a file for each seed, written as sloppily as real ones |
| `frames` | what a node sends, and what its neighbour sends to it |
| `node` | one daemon on its host: the steps, and the facts after each |
| `comparison` | leads both nodes through the steps |

This package writes seeded VRRP and LVS files from the declarations, with the sloppiness of real ones, and
runs each with both programs. Trackers fail in turn, links go down, and a rival advertises. After each step it
compares states, priorities, addresses, routes, rules, links, sysctls, the IPVS table with its sync daemon,
notify calls and frames, and who answers ARP and ping. KEEPALIVED names a keepalived 2.4.3 that was built with
`--enable-json`.

Addresses get prefix lengths, numbers get stray characters, and a quarter of the scripts are broken. Some
files end with an election, in which each program has a keepalived as its peer.

A VRRP file takes half a second of a processor. Every fifth file has three virtual servers, and runs in the
test kernel, which needs a processor of its own. `--seeds` runs single files. The manual (docs/differences.md)
lists the differences that the files avoid or the comparison accepts. `values.py` says why some keywords occur
in no file, and a unit test fails for a keyword of keepalived's manual that has neither a value nor a reason.
The release tier runs a few files against Debian's keepalived.
"""
