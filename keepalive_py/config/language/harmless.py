"""The codes of the diagnostics that are not losses, each with the reason as documentation. Pure.

A *loss* is a setting that is written but ignored. A reload that adds a loss is refused. Every warning or
error is a loss unless its code is listed here; the field `Diagnostic.loses` can override that either way.

The program uses only the keys of `HARMLESS`. Each value tells the maintainer why that code is harmless.
"""

from typing import Final

__all__ = ["HARMLESS"]

_REMOVED: Final = "the operator has removed the content on purpose"
_DORMANT: Final = "the setting takes effect together with another setting, which may come and go"
_ADVICE: Final = "the text runs as it is written"
_IMPLIED: Final = "the rest of the block allows only the value that is used"

HARMLESS: Final = {
    "agent-without-port": _ADVICE,
    "default-used": "nothing is written; a reload compares the default with what runs",
    "deprecated": _ADVICE,
    "duplicate-address": "the first line has the address",
    "empty-block": _REMOVED,
    "empty-group": _REMOVED,
    "fwmark-port": _IMPLIED,
    "fwmark-protocol": _IMPLIED,
    "granularity-of-group": _ADVICE,
    "group-family": "the last server of a family may go, and the status names its addresses",
    "hysteresis": "it follows the weights, which operators lower to drain servers",
    "local-addresses-unused": _DORMANT,
    "max-hops": _IMPLIED,
    "no-backup": _DORMANT,
    "no-expect": _ADVICE,
    "no-module": _REMOVED,
    "no-vip": _REMOVED,
    "nothing-announced": _REMOVED,
    "ops": _IMPLIED,
    "own-interface": "the interface is tracked anyway",
    "port-zero": _IMPLIED,
    "python-security": _ADVICE,
    "quorum": "it follows the weights, which operators lower to drain servers",
    "script-security": _ADVICE,
    "secret-blank": _ADVICE,
    "several-files": _ADVICE,
    "sorry-inhibit": _IMPLIED,
    "state-with-ah": "the election decides the state",
    "strict-hmac": _IMPLIED,
    "too-long": "each node, and keepalived, uses the same beginning",
    "two-authentications": "the stronger one counts",
    "unattached-list": _DORMANT,
    "visible-secret": _ADVICE,
}
