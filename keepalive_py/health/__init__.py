"""Turn the verdicts of checks into the state of servers, their pools, and events.

| file | content |
|---|---|
| `verdict` | the result of one run of a check (a *verdict*), and the reasons of changes |
| `checker_state` | the state machine of one check |
| `service_state` | one virtual server with its real servers |
| `decision` | who serves: the weight of each server, and the reason |
| `quorum` | gaining and losing the quorum, the events of a change of tier |
| `membership` | moves a server into or out of the pool, as its state and the guards decide |
| `guards.depool`, `guards.damping`, `guards.slow_start` | the guards, each off unless configured |
| `report` | applies one verdict |
| `lifecycle`, `reload` | start, stop, a new configuration |
| `saved_state` | the state as plain values, for the next process |
| `takeover` | the first state from the table that another program has written |
| `override`, `actors` | an operator's drain, disable or weight, and which of several applies |
| `ejection` | takes a server out because the connections of its clients fail |
| `suspension` | ha_suspend |
| `events` | the events |
| `messages.event_messages` | events as keepalived's log lines, FIFO lines and mails |

A module that says "Pure" does no input or output. `vs` is the configuration of a virtual server, and `rs`
that of a real server.

The daemon calls `start`, then `report` with every verdict, `addresses_changed` when addresses of this
host change, `reload`, `stop`. Each returns events in order. The pool of a virtual server is then
`decision.decide`, which `plan` turns into a table. The caller of `start`
owns the state objects; only these functions change them, in one thread.

The state does not depend on replies of the kernel: a step that failed is retried by the next
comparison of tables. (keepalived keeps the old state and repeats the transition and its log line at
each further check.)

Source: keepalived.conf(5); where it is silent, keepalived 2.2.7 and 2.4.3 as observed. Differences on
purpose: no empty pool while the sorry server is swapped, one quorum update per reload, no weight left
behind by a check that timed out.
"""
