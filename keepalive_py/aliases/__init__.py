"""Names from earlier releases, which keep working as aliases of the present names. Pure.

Only the interfaces of the program use these tables: the command line, the parser, the API, the metrics, the
log and the test kit. All other code uses only the present names. docs/reference-api.md lists the aliases for
users.

| file | contents |
|---|---|
| `names` | options, commands, keywords, kinds of events, Python names |
| `fields` | fields of JSON documents |
| `metrics` | metrics and their labels |
| `python` | adds former names to classes and functions |
"""
