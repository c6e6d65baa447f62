"""The names of earlier releases, which keep working. Pure.

Only the edges of the program use these tables: command line, parser, API, metrics, log and test kit. All
other code knows the present names alone. docs/reference-api.md lists them for users.

| file | contents |
|---|---|
| `names` | options, commands, keywords, kinds of events, Python names |
| `fields` | fields of JSON documents |
| `metrics` | metrics and their labels |
| `python` | adds former names to classes and functions |
"""
