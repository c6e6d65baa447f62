"""The options of the command line, under their public name."""

from keepalive_py.system.options import DEFAULT_CONFIG, Options

__all__ = ["DEFAULT_CONFIG", "Options"]
