"""What both dataplanes have to do alike, with the nftables dataplane."""

from lab.alike_cases import *  # noqa: F403
