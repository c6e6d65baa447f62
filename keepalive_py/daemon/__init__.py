"""The main process of the daemon, with one event loop. VRRP and session replication have their own.

| module | contents |
|---|---|
| `runtime` | start, signals, stop |
| `assembly` | all parts of the daemon, in the order of their start |
| `balancer/` | check results become health, events and changes of the IPVS table |
| `overrides/` | drains, weights and other changes by operators |
| `reload/` | the running configuration: load, check, apply and save |
| `status/` | the state as plain values, for the API, metrics and dumps |
| `control_backend` | requests of the control API |
| `options`, `paths` | the command line, and the names of the daemon's files |

keepalived's parent and checker processes are one here: both pid files name it, and it writes the log lines of
both.

Standards: keepalived(8), keepalived.conf(5), sd_notify(3).
"""
