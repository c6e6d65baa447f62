"""A daemon that nobody touches stays level, however long its faults last.

A real daemon runs `tests/lab/everything.conf` with short intervals, so that minutes stand for weeks. It gets
no reload and no command, because a reload collects garbage. All faults of `faults.py` last for the whole run.
`keepalive-ctl sessions --follow`, `register` and `dashboard` run beside it.

After a warm-up, which fills the bounded queues, each process is asked for its `vitals.py` at intervals. The
lowest value of the last third must not exceed the highest of the first third by more than `NOISE`. Work in
progress and uncollected garbage come and go, so they cannot fail that test, but a leak does.
"""
