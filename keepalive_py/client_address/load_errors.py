"""Explains why a module could not be loaded, and what to do. No I/O.

finit_module(2) returns an errno, and the kernel logs the reason. The errno alone is ambiguous: the init
function of a module may return any, among them EPERM and ENOENT.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keepalive_py.client_address.modinfo import ModInfo
from keepalive_py.config.blocks.toa import Parameter
from keepalive_py.config.language.spelling import nearest
from keepalive_py.errors import KeepaliveError
from keepalive_py.system.syscalls import NUMBERS, processor

__all__ = ["HostFacts", "ModuleRefused", "explain", "other_parameters", "unknown_parameter", "wrong_kernel"]

TRUST_REMEDY = "add `trust NETWORK` with the local addresses of the balancers"


class ModuleRefused(KeepaliveError):
    """A module was not loaded or unloaded. `what_to_do` is advice for the operator."""

    def __init__(self, module: str, why: str, what_to_do: str = "") -> None:
        super().__init__(f"module {module}: {why}" + (f"; {what_to_do}" if what_to_do else ""))
        self.module = module
        self.why = why
        self.what_to_do = what_to_do


@dataclass(frozen=True, slots=True)
class HostFacts:
    """The settings of this host for loading modules.

    `privileged` means that this process has CAP_SYS_MODULE. `lockdown` is "", "integrity" or
    "confidentiality". `disabled` is the sysctl kernel.modules_disabled.
    """

    release: str
    privileged: bool = True
    lockdown: str = ""
    disabled: bool = False
    signatures_enforced: bool = False


_UNKNOWN_SYMBOL = re.compile(r"Unknown symbol (\S+) \(err (-?\d+)\)")
_OTHER_VERSION = re.compile(r"disagrees about version of symbol (\S+)")
_OTHER_MAGIC = re.compile(r"version magic '([^']*)' should be '([^']*)'")
_BAD_VALUE = re.compile(r"[`'](.*)' invalid for parameter [`'](.*)'")


def explain(
    module: str, number: int, host: HostFacts, log: Sequence[str] = (), info: ModInfo | None = None
) -> ModuleRefused:
    """Explain an errno of loading a module. `log`: what the kernel logged about it."""
    # The log comes first because it is more specific than the errno.
    reason = _explain_log(module, host, log, info) or _explain_errno(module, number, host, log, info)
    if reason is not None:
        return ModuleRefused(module, *reason)
    details = f"; the kernel says: {' / '.join(log)}" if log else "; the kernel's log (dmesg) may say more"
    return ModuleRefused(module, f"{os.strerror(number)} (errno {number}){details}")


Reason = tuple[str, str] | None  # why, what to do


def _explain_log(module: str, host: HostFacts, log: Sequence[str], info: ModInfo | None) -> Reason:
    text = "\n".join(log)
    symbols = sorted({symbol for symbol, _ in _UNKNOWN_SYMBOL.findall(text)})
    others = sorted(set(_OTHER_VERSION.findall(text)))
    magic = _OTHER_MAGIC.search(text)
    if magic:
        return f"it is for kernel `{magic[1].strip()}`, this one is `{magic[2].strip()}`", _rebuild(host)
    if others:
        return (
            f"it was made for another build of kernel {host.release}: {_list(others)} is not the same there",
            _rebuild(host),
        )
    if symbols:
        needs = f" (it depends on {', '.join(info.depends)})" if info is not None and info.depends else ""
        return (
            f"the kernel has no {_list(symbols)}{needs}",
            f"load what brings it, or take a version of the module for kernel {host.release}",
        )
    value = _BAD_VALUE.search(text)
    if value:
        return f"the kernel refuses {value[2]}={value[1]}", f"see `modinfo {module}` for what it takes"
    if "Lockdown" in text or "lockdown" in text:
        return _lockdown(host)
    return None


def _explain_errno(
    module: str, number: int, host: HostFacts, log: Sequence[str], info: ModInfo | None
) -> Reason:
    if number == errno.EPERM:
        return _explain_eperm(host, log)
    if number in (errno.EKEYREJECTED, errno.ENOKEY, errno.EBADMSG):
        return "its signature is not one that this kernel trusts", _sign()
    if number == errno.ENOEXEC:
        return wrong_kernel(info, host) or ("it is no module that this kernel understands", _rebuild(host))
    if number == errno.EEXIST:
        return "it is loaded already", f"unload it first (keepalive-ctl toa unload {module})"
    if number == errno.ENOTSUP and processor() not in NUMBERS:  # its system call numbers are unknown
        return f"keepalive-py cannot load a file on {processor()} processors", "use `source modprobe`"
    if number == errno.ENOSYS:
        return "this kernel takes no modules (CONFIG_MODULES)", "run one that does"
    if number == errno.ENOENT and not log:
        return (
            "the kernel lacks something that it needs (a symbol, or a file of its own)",
            "see dmesg; load the modules that it depends on",
        )
    return None


def _explain_eperm(host: HostFacts, log: Sequence[str]) -> Reason:
    if not host.privileged:
        return "not permitted: CAP_SYS_MODULE is lacking", "run as root, or give the service that capability"
    if host.disabled:
        return (
            "not permitted: kernel.modules_disabled is 1, until the next boot nothing can be loaded",
            "load it at boot (keepalive-ctl toa persist -f FILE, with the file of the `toa` block)",
        )
    if host.lockdown:
        return _lockdown(host)
    if host.signatures_enforced:
        return "it has no signature, and this kernel wants one", _sign()
    # None of the host's settings explains it. If the kernel has logged something, `explain` quotes that.
    if log:
        return None
    return "its own start failed with EPERM", "see dmesg; most often a kernel that the module is not for"


def _lockdown(host: HostFacts) -> Reason:
    mode = host.lockdown or "on"
    return f"refused: kernel lockdown ({mode}) wants a signed module", _sign()


def _sign() -> str:
    return (
        "sign it with a key that the kernel trusts (mokutil --import; DKMS does it by itself), "
        "or switch Secure Boot off"
    )


def _rebuild(host: HostFacts) -> str:
    return f"build it again against the headers of {host.release} (linux-headers, kernel-devel), or use DKMS"


def wrong_kernel(info: ModInfo | None, host: HostFacts) -> tuple[str, str] | None:
    """Return the reason if a module was built for another kernel."""
    if info is None or info.release == host.release:
        return None
    return f"it is for kernel {info.release}, this one is {host.release}", _rebuild(host)


def unknown_parameter(module: str, info: ModInfo, parameters: Iterable[Parameter]) -> ModuleRefused | None:
    """Return an error for a parameter that the module does not have. The kernel would ignore it."""
    for parameter in parameters:
        if parameter.name not in info.parameters:
            near = nearest(parameter.name, info.parameters)
            known = ", ".join(info.parameters) or "none"
            hint = f"did you mean {near}?" if near else f"it has {known}"
            return ModuleRefused(module, f"it has no parameter {parameter.name}", hint)
    return None


def other_parameters(
    module: str, configured: Iterable[Parameter], current: dict[str, str | None]
) -> ModuleRefused | None:
    """Return an error if a loaded module has other values. A value that cannot be read (None) is ignored."""
    differing = []
    for parameter in configured:
        value = current.get(parameter.name)
        if value is not None and not same_value(parameter.value, value):
            differing.append(f"{parameter.name} is {value}, not {parameter.value}")
    if not differing:
        return None
    return ModuleRefused(
        module,
        f"it is loaded already with other parameters: {', '.join(differing)}",
        f"`keepalive-ctl toa load --reload {module}` loads it again",
    )


def same_value(configured: str, current: str) -> bool:
    """Compare a value with the form in which the kernel shows it: decimal numbers, Y or N."""
    if current in ("Y", "N"):
        return (configured.lower() in ("y", "1", "on", "yes", "true")) == (current == "Y")
    try:
        return int(configured, 0) == int(current, 0)
    except ValueError:
        return configured == current


def _list(names: Sequence[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
