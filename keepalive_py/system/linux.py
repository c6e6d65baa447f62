"""Whether this is Linux. The tools for configuration files also run on other workstations."""

import select
from typing import Final

__all__ = ["IS_LINUX", "needs_linux"]

IS_LINUX: Final = hasattr(select, "epoll")  # of all that only Linux has, the daemon needs this first


def needs_linux(what: str) -> str:
    return f"{what} needs Linux; here you can check, format, compare and render configuration files"
