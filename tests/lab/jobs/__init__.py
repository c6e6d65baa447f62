"""Seeded histories in which two operators and a job drain, disable and weight. Real clients are the oracle.

    PYTHONPATH=tests python -m lab.jobs 200
    PYTHONPATH=tests python -m lab.jobs 12 --release 56a5c93

The histories take turns on one node, on a VRRP pair, on a pair with etcd, and on a new pair that has never
failed over. The job drains real servers or nodes one after the other, and stops at the first command that
fails. It is cancelled, also by SIGKILL, and repeated with an equal, a changing or no reason.
The operators act between its commands. Some histories of nodes begin with a peer that is stopped or cut off.

After each exit status 0, the clients must show what the command has named. A server that was taken out gets
no client until that override is ended on purpose, and each address of a pair has a master after every job.
There are no exemptions.
"""
