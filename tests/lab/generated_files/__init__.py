"""Generated VRRP and LVS files, run by keepalived and keepalive-py side by side.

| module | job |
|---|---|
| `values` | values for the declared keywords, and why some are left out |
| `files` | a file for each seed, written as sloppily as real ones |
| `frames` | what a node sends, and what its neighbour sends to it |
| `node` | one daemon on its host: the steps, and the facts after each |
| `comparison` | leads both nodes through the steps |
"""
