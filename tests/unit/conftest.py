"""Our own fixtures, also where the package is not installed."""

pytest_plugins = ["keepalive_py.pytest_plugin"]
