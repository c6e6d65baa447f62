"""Backup servers and hashing, with nftables."""

from lab.failover_cases import *  # noqa: F403
