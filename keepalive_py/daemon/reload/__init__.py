"""Load a configuration, compare it with the running one, keep the older ones.

A *hold* keeps an edit of the files from being loaded, for example because that edit was rolled back.

The main modules and their helpers:

| module | purpose |
|---|---|
| `life_cycle` | serves the requests for reloads; `hold_rules` decides which holds count against a request |
| `loading` | reads a configuration; `host_lookups` looks for what it needs on this host |
| `reload_checks` | decides whether a reload accepts the new configuration; `lenience` has the exceptions |
| `reloader`, `history` | own the running configuration, and keep the older ones |
| `file_watch` | asks for a reload when files change; `watch_delays` says when it has to wait |
"""
