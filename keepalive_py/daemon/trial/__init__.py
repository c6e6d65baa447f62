"""The trial of a new configuration: compare the node before and after it, and undo it if clients suffer.

| modules | job |
|---|---|
| `trial` | runs one trial |
| `traffic`, `connections`, `counts`, `pending_checks`, `elections`, `sources` | collect the evidence |
| `services`, `node_reader`, `views` | describe the node before and after the change |
| `evaluation`, `findings`, `*_rules` | compare the two descriptions |
"""
