"""Take away each thing that everything.conf names, and watch the status of a real daemon.

This package finds each file, directory, address, interface, program and peer in `tests/lab/everything.conf`.
It takes one away before the start of a real daemon, and again while that runs. A problem must name it within
10 s of the failed use. Within 30 s of its return the feature must work, and the status must be clean.

`things.py` lists what is not taken away, with the reasons, and the output counts those. The release tier runs
three cases, and one of the following.

The cases whose title begins with `hang` put one of these directories, or one of the daemon's own, on a file
system that stops answering (`tests/lab/stalling_disk.py`, which needs `/dev/fuse`). Then they ask for dumps,
a reload and a scrape, and let a server die. It must leave within its interval plus a second. Its address must
be withdrawn, a drain must work, and VRRP must keep its state. If the daemon has touched the directory,
`disk_stalled` must name it. Afterwards the status must be clean, and log and overrides must be on the disk.
"""
