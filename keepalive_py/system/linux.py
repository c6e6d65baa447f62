"""Whether this is Linux. The tools for configuration files also run on other workstations."""

import select
from typing import Final

__all__ = ["IS_LINUX", "needs_linux"]

IS_LINUX: Final = hasattr(select, "epoll")  # epoll is the first feature of Linux that the daemon needs


def needs_linux(what: str) -> str:
    return f"{what} needs Linux; here you can check, format, compare and render configuration files"
