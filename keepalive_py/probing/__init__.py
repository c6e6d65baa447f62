"""The probing engine: runs the generators of the checkers, thousands a second, on one epoll set.

`engine` and `jobs` decide when a probe runs and who gets its verdict, `probe` performs the operations of one
probe, `long_runs` limits its reading, `reactor` has events and deadlines, `ring` opens connections with
io_uring. `connection`, `tls`, `pings`, `half_open`, `raw_tcp_probe`, `children` and `calculator` do one kind
of operation each. `subscriptions` connects the engine with the configuration.

The daemon calls the engine from its event loop. `Engine.attach` adds one reader and one timer to that loop; a
probe needs no task, future, timer or log line.

    engine = Engine(registry=REGISTRY, on_error=log_error, resolve=credentials)
    engine.attach(asyncio.get_running_loop())
    subscription = engine.add(check, report, first_in=1.0 + phase(identity, check.warmup))

- `report(verdict, started, ended)` gets each verdict and returns the seconds until the next run, counted from
  the end of this one (MISC_CHECK: from its start). Runs of a check never overlap.
- Checks with the same `Checker.sharing_key` share a probe, which runs at the earliest due time. Subscriptions
  that are due within a tenth of their interval get the verdict as well, a success within half of it.
  `share=False` disables this.
- Jobs beyond the limits wait in the order of their due times. `statistics.late` shows how long.
- A round of the engine ends after 5 ms, whatever its checks cost, and the event loop does its other work.
  Too many checks start late; retries and `repeat` go first.
- `on_error(reason, text)` gets errors of this host, each at most once a minute; the verdict is then Unknown.
  For a bug in a checker the text is its traceback.
- `resolve(script)` returns the user of a script. Whether a script may run is decided by the caller.

The engine is single-threaded. Times are monotonic seconds. Deadlines have a resolution of 10 ms, intervals of
a second or more one of 50 ms, and from two seconds on one of 100 ms.
Standards: epoll(7), io_uring(7), pidfd_open(2), waitid(2), icmp(7), RFC 792, RFC 4443, RFC 8446.
"""

from keepalive_py.probing.children import Credentials, Resolver
from keepalive_py.probing.engine import Engine, OnError
from keepalive_py.probing.jobs import Limits, Report, Subscription
from keepalive_py.probing.statistics import Histogram, Statistics

__all__ = [
    "Credentials",
    "Engine",
    "Histogram",
    "Limits",
    "OnError",
    "Report",
    "Resolver",
    "Statistics",
    "Subscription",
]
