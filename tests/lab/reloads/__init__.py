"""Tests that a reload ends where a fresh start would, and interrupts nothing that both configurations have.

| module | job |
|---|---|
| `configurations`, `cases`, `families` | generate configurations: for each keyword, and at random |
| `host`, `network`, `servers` | run a daemon on a host of its own, and lead it through configurations |
| `host_state`, `wire`, `drills` | read the host as facts: at rest, and while something fails |
| `watcher` | note what changes during a reload |
| `laws` | compare with fresh starts |

`python -m lab.reloads --help` has the commands.
"""
