"""Notifications for the operator's tools: scripts, FIFOs and mails.

| module | content |
|---|---|
| `notifier` | the component: events become FIFO lines, scripts and mails |
| `scripts`, `launcher` | the queue of notify scripts, and how they are started |
| `boundary_scripts` | startup_script and shutdown_script |
| `script_failures` | failed scripts as problems in the status |
| `security`, `script_check` | which scripts may run, and as which user |
| `script_needs`, `script_text` | scripts that work under keepalived, but may not work here |
| `fifo`, `kept_fifo` | an open FIFO; keeping it open and its script running |
| `mail` | the SMTP dialogue and its queue |

The texts are those of `health.messages.event_messages`. Notifications are sent after the table has changed,
and never delay the daemon: a bounded number of scripts runs at a time, a FIFO without a reader loses lines,
and mails for an unreachable server wait in a bounded queue. Losses are counted and logged once.

Standards: keepalived.conf(5), SCRIPTS and notification; fifo(7); RFC 5321, RFC 5322.
"""
