"""What other hosts lack, as code that each Python of a test runs first."""

import os

# macOS: the names that only Linux has, its files, and the functions of its C library.
MACOS = """
import _signal, _socket, ctypes, errno, fcntl, fnmatch, os, resource, select, selectors, signal, socket
import sys, time
selectors.DefaultSelector = selectors.PollSelector
for modules, patterns in {
    (selectors, select): "Epoll* epoll EPOLL* POLLRDHUP",
    (signal, _signal): "SIGRT* SIGPWR SIGPOLL SIGSTKFLT pidfd_* sigtimedwait sigwaitinfo",
    (socket, _socket): "?F_NETLINK ?F_PACKET NETLINK_* PACKET_* SOCK_NONBLOCK SOCK_CLOEXEC SO_MARK"
    " SO_PRIORITY SO_P*CRED SO_DOMAIN SO_PROTOCOL SCM_CREDENTIALS TCP_QUICKACK TCP_CORK TCP_KEEPIDLE"
    " TCP_USER_TIMEOUT TCP_INFO TCP_SYNCNT TCP_DEFER_ACCEPT MSG_ERRQUEUE MSG_MORE MSG_CMSG_CLOEXEC"
    " IP_TRANSPARENT IP_BIND_*",
    (os,): "pidfd_* memfd_* MFD_* eventfd* EFD_* pipe2 O_PATH O_TMPFILE O_NOATIME O_DIRECT sched_[gs]et[asp]*"
    " sched_param SCHED_RESET_ON_FORK getrandom GRND_* fdatasync [gs]etres?id *xattr P_PIDFD setns unshare",
    (errno,): "ENONET ENOKEY EKEY* ELIB* EREMOTEIO EBADFD ENOPKG EUCLEAN ERESTART",
    (fcntl,): "F_?ETPIPE_SZ F_?ETLEASE F_?ETSIG F_*SEAL*",
    (resource, time): "prlimit RLIMIT_RTTIME RUSAGE_THREAD CLOCK_BOOTTIME",
}.items():
    for module in modules:
        for pattern in patterns.split():
            for name in fnmatch.filter(list(vars(module)), pattern):
                delattr(module, name)
def hook(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])
    if event == "socket.__new__" and arguments[1] in (16, 17):
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported")
    if event == "ctypes.dlsym":
        raise AttributeError(arguments[1])
sys.addaudithook(hook)
"""

MUSL = """
import errno, os, signal
def refuse(*_):
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
os.sched_getscheduler = os.sched_setscheduler = os.sched_getparam = os.sched_setparam = refuse
signal.SIGRTMIN = 35
"""

# A Python that was compiled on CentOS 7, with only the libraries that pip needs.
OLD_BUILD = """
import os, sys
for name in ("pidfd_open", "memfd_create", "MFD_CLOEXEC", "getrandom", "GRND_NONBLOCK"):
    vars(os).pop(name, None)
sys.modules.update(dict.fromkeys(("_lzma", "_bz2", "_uuid", "_curses", "readline")))
"""


def environment(directory, code):
    """Return the variables with which each Python runs this code first."""
    (directory / "site").mkdir(exist_ok=True)
    (directory / "site/sitecustomize.py").write_text(code)
    return os.environ | {"PYTHONPATH": str(directory / "site")}
