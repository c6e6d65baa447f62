"""Access lists with the nftables dataplane."""

from lab.access_cases import *  # noqa: F403
