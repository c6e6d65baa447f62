"""Everyday operations in a seeded order, on the system of docs/first-cluster.md with traffic.

| module | purpose |
|---|---|
| `guide` | builds the system with the guide's commands, and compares their output |
| `site` | adds services and shortens timers; reads the machines |
| `traffic` | the clients, whose ports recur |
| `operations` | what an operator or a failure does, and what it may cost |
| `laws` | what must hold after each operation, seen from outside |
| `run` | the loop and the verdict |
"""
