"""The exceptions of the project, by cause.

```
KeepaliveError
├── ConfigError      the configuration cannot be run
├── ConflictError    another program manages what this one would
├── KernelError      the kernel refused a request (with errno and hint)
├── FeatureMissing   this host lacks something (with what it needs)
└── WireError        a peer broke its protocol
```

A mistake in a configuration file is a `Diagnostic` value and not an exception; `ConfigError` means that
nothing can be run at all. Code either raises or logs. Only the probing engine and the daemon catch all
exceptions.
"""

from __future__ import annotations

import os


class KeepaliveError(Exception):
    """The base class of the exceptions of keepalive_py."""


class ConfigError(KeepaliveError):
    """The configuration cannot be run. `exit_code` is the status with which keepalived exits in this case."""

    def __init__(self, message: str, exit_code: int = 2) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class ConflictError(KeepaliveError):
    """Another program manages what this one would."""


class KernelError(KeepaliveError):
    """The kernel refused a request. `hint` says what the operator can do."""

    def __init__(self, action: str, errno: int, hint: str = "") -> None:
        text = f"{action}: {os.strerror(errno)} (errno {errno})"
        super().__init__(f"{text}; {hint}" if hint else text)
        self.action = action
        self.errno = errno
        self.hint = hint


class FeatureMissing(KeepaliveError):
    """This host does not support a feature. `needs` says what is missing."""

    def __init__(self, feature: str, needs: str) -> None:
        super().__init__(f"{feature} is not available here: needs {needs}")
        self.feature = feature
        self.needs = needs


class WireError(KeepaliveError):
    """A peer sent bytes that its protocol does not allow."""
