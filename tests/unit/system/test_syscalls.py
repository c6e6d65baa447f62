"""The numbers of system calls are those of the program's processor."""

import errno
import os
import re
import sys
from pathlib import Path

import pytest

from keepalive_py.errors import FeatureMissing
from keepalive_py.kernel.bpf import programs
from keepalive_py.kernel.bpf import syscall as bpf
from keepalive_py.system import syscalls


class Library:
    def syscall(self, number, *_):
        return number


@pytest.mark.parametrize(
    ("target", "number"),
    [
        ("arm-linux-gnueabihf", 386),
        ("i386-linux-gnu", 357),
        ("aarch64-linux-musl", 280),
        ("x86_64-linux-gnu", 321),
    ],
)
def test_the_number_follows_the_program_and_not_the_kernel(monkeypatch, target, number):
    monkeypatch.setattr(sys.implementation, "_multiarch", target)
    monkeypatch.setattr(syscalls, "_libc", Library())
    assert bpf.bpf(bpf.Command.MAP_CREATE, b"") == number


@pytest.mark.parametrize(
    ("target", "name"), [("mips64el-linux-gnuabi64", "mips64el"), ("x86_64-linux-gnux32", "x32")]
)
def test_an_unknown_processor_is_named_and_the_kernel_is_not_blamed(monkeypatch, target, name):
    monkeypatch.setattr(sys.implementation, "_multiarch", target)
    with pytest.raises(syscalls.UnknownProcessor) as raised:
        bpf.bpf(bpf.Command.MAP_CREATE, b"")
    assert raised.value.errno != errno.ENOSYS
    missing = programs.explain("load", raised.value)
    assert isinstance(missing, FeatureMissing)
    assert name in str(missing)


def test_an_error_has_the_errno_of_the_kernel():
    with pytest.raises(OSError, match="Errno") as raised:
        syscalls.syscall("pidfd_getfd", -1, 0, 0)
    assert raised.value.errno in (errno.EBADF, errno.ENOSYS, errno.EPERM)
    assert raised.value.strerror == os.strerror(raised.value.errno)


@pytest.mark.slow
def test_no_other_module_uses_what_some_hosts_lack():
    optional = re.compile(
        r"os\.pidfd_open\(|os\.sched_[gs]et(scheduler|param)\(|platform\.machine\(|SIGRTMIN \+"
    )
    package = Path(syscalls.__file__).parents[1]
    assert {path.name for path in package.rglob("*.py") if optional.search(path.read_text())} == {
        "signals.py"
    }
