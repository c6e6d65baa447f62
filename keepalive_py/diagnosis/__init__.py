"""Can this node serve, and if not, why not?

| module | content |
|---|---|
| `component` | in the daemon: reports what is cheap to see, and tells the node which addresses to give up |
| `doctor`, `real_server` | `keepalive-ctl doctor`, on a node and on a real server |
| `services`, `report` | what is examined, and the result |
| `blockers` | what certainly keeps a service from being forwarded |
| `config_checks`, `node_checks`, `half_open` | what the configuration, the kernel and the connections show |
| `path_checks`, `mtu` | what the answers of the real servers show |
| `host`, `ruleset`, `firewall` | reading routes and rules; what the rules do with a packet |
| `packets`, `prober` | probes along the path of a forwarding method |

Nothing here changes the host.
"""
