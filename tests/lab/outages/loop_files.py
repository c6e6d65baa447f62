"""python -m lab.outages.loop_files: print the files that the event loops of a node touch, as root.

strace(1) follows a daemon with all of everything.conf through events, reloads, drains, dumps and scrapes. An
event loop is a thread that waits on one epoll instance, from its first wait to its last. The instance
matters: pyroute2 runs a short loop of its own in a thread of the pool, and the jobs between two such loops
may use files.
"""

import compileall
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import keepalive_py
from keepalive_py.lab.waiting import eventually
from lab.outages.cases import flap_master, flap_server
from lab.outages.hangs import OWN_PATHS, SERVICE, BusySite
from lab.outages.site import PATIENCE
from lab.outages.things import HOME, THINGS

# Not in a directory that the daemon watches: each line would be an event, and reading that another line.
TRACE = "/var/lib/trace"
DATA_CALLS = ("read", "write", "writev", "pread64", "pwrite64")
OTHER_CALLS = ("%file", "getdents64", "fsync", "fdatasync", "ftruncate", "connect", "bind")
EPOLL_CALLS = ("epoll_create1", "/^epoll_p?wait")
CALLS = ",".join((*DATA_CALLS, *OTHER_CALLS, *EPOLL_CALLS))
CALL = re.compile(r"(\d+) +(\w+)\((.*)")
# Both give the thread and the descriptor. strace may print the result of a call on a later line.
NEW_EPOLL = re.compile(r"(\d+) +(?:<\.\.\. )?epoll_create1.* = (\d+)<")
EPOLL_WAIT = re.compile(r"(\d+) +epoll_p?wait\w*\((\d+)<")
BY_DESCRIPTOR = re.compile(r"\d+<(/[^>]*)>")
BY_NAME = re.compile(r'(?:(?:AT_FDCWD|\d+)<(/[^>]*)>, |.*sun_path=)?"([^"]*)"')
IN_MEMORY = re.compile(r"/(proc|sys|dev)(/|$)|/memfd:")
PROGRAM = "|".join(map(re.escape, {sys.prefix, sys.base_prefix, str(Path(keepalive_py.__file__).parents[1])}))
PYTHON_WORKER = re.compile(r"python_checks/(__pycache__/)?worker\.")
# Patterns for `PROCESS CALL PATH`, each with its reason.
EXCEPTIONS = {
    rf" (?!write|fsync)\w+ ({PROGRAM}|/usr/lib|/lib|/etc/ld\.so\.cache|/$)": (
        "The program's own code and libraries, and the root directory on the way to /proc."
        " No process runs without that disk, since its pages are there."
    ),
    r"^python ": (
        "A worker of Python checks imports and runs the operator's code, which may block anyway."
        " The daemon notices a worker that hangs, and keeps its servers as they are."
    ),
    r" write .*\.fifo$": "A FIFO is a buffer in memory, and is written without blocking.",
    rf" (bind|newfstatat|statx) {HOME}/socket| connect /var/run/dbus/": (
        "The control socket is bound, and a library connects to D-Bus."
        " Both happen only after the path has answered a job."
    ),
}


def path_in(call, arguments):
    """Return the path that a system call touches, or ""."""
    if call not in DATA_CALLS and (named := BY_NAME.match(arguments)):
        is_file = named[1] or named[2]  # otherwise it is the descriptor of a socket or pipe
        return os.path.normpath(os.path.join(named[1] or HOME, named[2])) if is_file else ""
    opened = BY_DESCRIPTOR.match(arguments)
    return opened[1] if opened else ""


def touched_in_loops(lines, main_pid):
    """Return how often the loops made each `PROCESS CALL PATH`, and the threads that are loops."""
    touched = {}  # by the number of the line, since a thread may wait on several instances in turn
    since_last_wait = {}  # by thread, and then by the descriptor of the epoll instance
    process_of = {str(main_pid): "main"}
    for number, line in enumerate(lines):
        if match := NEW_EPOLL.match(line):
            thread, descriptor = match.groups()
            # The number is free again, so the loop that had it has ended.
            since_last_wait.get(thread, {}).pop(descriptor, None)
        elif match := EPOLL_WAIT.match(line):
            thread, descriptor = match.groups()
            loops = since_last_wait.setdefault(thread, {})
            touched.update(loops.get(descriptor, {}))
            loops[descriptor] = {}
        elif match := CALL.match(line):
            thread, call, arguments = match.groups()
            if thread in since_last_wait:
                path = path_in(call, arguments)
                if path and not IN_MEMORY.match(path):
                    for accesses in since_last_wait[thread].values():
                        accesses[number] = f"{process_of.get(thread, 'child')} {call} {path}"
            elif PYTHON_WORKER.search(arguments):
                process_of.setdefault(thread, "python")
    return Counter(touched.values()), set(since_last_wait)


def exercise(site):
    def wait(condition, what):
        eventually(condition, within=PATIENCE, every=0.2, what=lambda: f"{what}: {site.problems()}")

    site.start()
    wait(lambda: site.is_in_table() and site.is_announced(), "the service")
    site.wait_state("MASTER")
    with site.using_everything():
        flap_server(site)
    flap_master(site)
    with site.server_disabled():
        wait(lambda: not site.is_announced(), "the withdrawal")
    site.stop_server()
    wait(lambda: not site.is_in_table(), "the removal")
    Path(OWN_PATHS["include"]).write_text(SERVICE.replace("retry 0", "retry 1"))
    site.reload()
    site.reload(site.config + "nonsense\n")
    site.reload()
    with site.using_everything():
        site.api.get("/v1/config/history")
    site.signal(signal.SIGTERM)
    site.daemon.process.wait(PATIENCE)


def run_inside():
    assert os.getpid() == 1, "only in namespaces of its own"
    site = BusySite(
        [thing for thing in THINGS if thing.is_path and not thing.exception and thing.block != "SSL"]
    )
    site.daemon.command = f"strace -Dfy --seccomp-bpf -s0 -e trace='{CALLS}' -o {TRACE} {site.daemon.command}"
    exercise(site)
    end = re.compile(rf"(?m)^{site.daemon.process.pid} +\+\+\+ exited")
    eventually(lambda: end.search(Path(TRACE).read_text()), within=PATIENCE, what="the end of the trace")
    touched, loops = touched_in_loops(Path(TRACE).read_text().splitlines(), site.daemon.process.pid)
    assert str(site.daemon.process.pid) in loops, "the trace does not show the loop of the main process"
    excepted = Counter()
    wrong = 0
    for access, count in touched.items():
        reason = next((reason for pattern, reason in EXCEPTIONS.items() if re.search(pattern, access)), "")
        if reason:
            excepted[reason] += count
        else:
            wrong += count
            print(f"WRONG {count} times: {access}")
    for reason, count in excepted.items():
        print(f"excepted {count}: {reason}")
    print(f"{len(loops)} event loops, {wrong} wrong")
    return bool(wrong)


def run():
    """Return the exit status and the output."""
    # An installation compiles all modules. In a fresh checkout, the first import of each would write a file.
    compileall.compile_dir(Path(keepalive_py.__file__).parent, quiet=1)
    words = [
        "unshare",
        "-nmpf",
        "--mount-proc",
        "--kill-child",
        sys.executable,
        "-m",
        "lab.outages.loop_files",
    ]
    done = subprocess.run(
        [*words, "--inside"],
        env=os.environ | {"PYTHONPATH": os.path.abspath(f"{__file__}/../../..")},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900,
        # The scheduler may share the processors among sessions first, and a traced daemon needs many turns.
        start_new_session=True,
    )  # fmt: skip
    return done.returncode, done.stdout


if __name__ == "__main__":
    if "--inside" in sys.argv:
        sys.exit(run_inside())
    status, output = run()
    print(output, end="")
    sys.exit(status)
