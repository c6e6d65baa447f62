"""The two programs: `keepalive-py` (the daemon) and `keepalive-ctl` (the operator's tool).

| file | what it holds |
|---|---|
| `daemon` | `keepalive-py`: from the command line to a running daemon or an exit status |
| `options` | its options, keepalived's and our own, as one table |
| `config_test`, `dry_run`, `genhash` | `-t`, `--dry-run`, `--genhash` |
| `ctl`, `commands/` | `keepalive-ctl`: one file for each subcommand |
| `control_options`, `proxy` | access to the control socket: for commands, for a browser |
| `output`, `terminal` | output with control characters escaped; tables and colours |
| `start`, `first_steps`, `start_check`, `checks_only` | the daemon's start, and its variants |
| `takeover/` | the code behind the command of that name |

Both programs turn every exception into a message and an exit status. KEEPALIVE_PY_DEBUG=1 shows the
traceback.

Standards: keepalived(8), genhash(1).
"""
