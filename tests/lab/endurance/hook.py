"""Each Python process of a `Watched` installation imports this, and then reports its vitals at SIGWINCH."""

import gc
import json
import os
import signal
import sys
import time

longest_pause = began = 0.0


def time_collection(phase, _):
    """Count processor time, because a busy machine lengthens a pause without any fault of the process."""
    global longest_pause, began
    if phase == "start":
        began = time.thread_time()
    else:
        longest_pause = max(longest_pause, time.thread_time() - began)


def report(*_):
    """Count no garbage that the process would collect anyway, which in a quiet one can take minutes."""
    global longest_pause
    tasks = sys.modules.get("asyncio.tasks")
    vitals = {"has_collector": gc.isenabled(), "longest_pause": longest_pause}
    vitals["tasks"] = len(tasks.all_tasks()) if tasks and tasks.events._get_running_loop() else 0
    if gc.isenabled():
        gc.collect()
    sys._clear_type_cache()  # it keeps up to 4,096 names
    vitals["blocks"] = sys.getallocatedblocks()
    longest_pause = 0.0
    path = f"{sys.prefix}/vitals/{os.getpid()}"
    with open(f"{path}.new", "w") as file:
        json.dump(vitals, file)
    os.rename(f"{path}.new", path)


gc.callbacks.append(time_collection)
signal.signal(signal.SIGWINCH, report)
