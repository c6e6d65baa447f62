"""Load a configuration, compare it with the running one, keep the older ones.

A *hold* keeps a change that was undone from returning unasked.

The main modules and their helpers:

| module | purpose |
|---|---|
| `life_cycle` | serves the requests for reloads, with their trials and `holds` |
| `loading` | reads a configuration; `host_lookups` looks for what it needs on this host |
| `outlines` | reads what an edit has changed, for holds and damage |
| `reload_checks` | gives the verdict on a configuration, to reloads and starts alike |
| `reloader`, `history` | own the running configuration, keep the older ones, and choose one at the start |
| `file_watch` | asks for a reload when files change; `watch_delays` says when it has to wait |
"""
