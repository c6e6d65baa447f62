"""How full connection tracking and the ports of local addresses are, and how room is made.

| module | content |
|---|---|
| `usage` | the readings, and their trend; pure |
| `problems` | what they mean for clients; pure |
| `eviction` | the idle sessions that go first; pure |
| `kernel` | takes the readings, enlarges the table, and deletes sessions |
| `component` | does that once a second |
"""
