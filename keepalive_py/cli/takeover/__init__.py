"""`keepalive-ctl takeover`: replace keepalived by keepalive-py on a running node, and back.

| module | content |
|---|---|
| `replacement` | the steps, and how each is undone |
| `preparation` | how the new program will run, and what will differ |
| `config_check` | whether it can run the configuration |
| `baseline`, `vrrp_facts` | keepalived's state, to compare the new daemon with, and to restore |
| `unit_files`, `unit_switch` | what our unit takes from that of keepalived, and the change between them |
| `programs` | both programs: their processes, pid files, units, and how to start and check them |
| `vrrp_bridge` | keeps virtual addresses on the node meanwhile |

The old program is first paused by SIGSTOP. So it cannot remove services or addresses, and can continue at
once if the new program does not reach the same state. Only after a success is it killed. The kernel balances
all the time.
"""
