"""A cluster on one machine: network namespaces, routing daemons, keepalive-py, and failure scenarios.

| file | contents |
|---|---|
| `requirements` | what this machine lacks for a lab |
| `namespace` | a network namespace with a thread and an event loop of its own; links |
| `waiting` | wait for a condition, with a time limit |
| `live_time` | a clock that stops while the machine does |
| `web_server` | the real servers |
| `traffic` | a client that opens connections continuously and records the results |
| `daemons` | keepalive-py as a child process |
| `routing` | BIRD and FRR as child processes, and a monitor of the routes that they write |
| `network`, `cluster` | the client, two switches with ECMP, nodes and real servers |
| `scenarios` | failures of the cluster, and what the client loses |
| `long_connections`, `survival` | connections that last, and the failures that they have to survive |
| `acceptance`, `acceptance_node`, `acceptance_network` | the acceptance test of one node, for any dataplane |
| `command_server` | a lab that stays up, controlled over a socket |

`keepalive-ctl lab` is the command for it. The tests in tests/kernel run the same scenarios, and other
tests use the same parts.

A Namespace owns its thread, event loop and network namespace; all that is created through `call` or `run`
lives in that namespace. Unless it is published, it has no name outside the process, and the kernel removes it
when the process ends.
"""
