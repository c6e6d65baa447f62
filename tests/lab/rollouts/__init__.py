"""Roll generated changes through a cluster under traffic. Exactly the harmful ones must stop.

This package rolls seeded changes through three nodes with etcd and BIRD, under the traffic of real clients.
Every other change is harmful: a wrong method, port, health path, local address, prefix or access list, or a
service that is not ready. It must stop at the first node, which keeps the edit. The others must complete, a
third of them beside a server that fails meanwhile. After each change all clients must be served.

`--seed` chooses other changes, and `--keep DIRECTORY` saves the logs. CI runs a few changes. `--control` runs
without trials, where clients must fail exactly for the harmful changes.

With `--typos` the edits follow from the declarations of the keywords: a digit is lost, a line is deleted, or
a block is pasted. One node tries them, beside 60,000 connections and a restless neighbour. A typo is harmful
if, within 3 s of a plain reload, a real client gets no answer or that of another application, or loses its
connection. No harmless typo may fail its trial. A harmful one must fail, or the output must name each harmed
service.
"""
