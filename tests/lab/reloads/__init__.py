"""Tests that a reload ends where a fresh start would, and interrupts nothing that both configurations have.

| module | job |
|---|---|
| `configurations`, `cases`, `families` | generate configurations: for each keyword, and at random |
| `host`, `network`, `servers` | run a daemon on a host of its own, and lead it through configurations |
| `host_state`, `wire`, `stimuli` | read the host as facts: at rest, and while something fails |
| `watcher` | note what changes during a reload |
| `properties` | compare with fresh starts |

`python -m lab.reloads --help` has the commands.

This package checks what a reload does (docs/config.md). It starts real daemons, each on a host of its own
namespaces with clients, servers and BIRD, leads them through generated configurations, and compares each host
with a fresh start. It reads the kernel, the processes and the packets, never the daemon's status. Meanwhile a
watcher notes each change of addresses, routes and the table, and clients hold connections.

CI runs `restarts`, and the release tier also a part of the keywords and a few pairs by each way. A unit test
fails for a keyword that has neither a case nor a reason. A violation names the keyword, the step and the
fact. `--keep DIRECTORY` saves the files, logs and facts of its trial.

A case fails too if fresh starts with and without its keyword look the same, unless `cases.py` says why.
"""
