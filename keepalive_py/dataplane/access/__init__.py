"""Access lists: a table of nf_tables that drops the packets of barred clients before either dataplane.

| module | content |
|---|---|
| `policy` | which lists a service has, and whom they bar |
| `rules` | the table |
| `connections` | whether barred clients still have connections, so that every packet must be looked up |
| `table` | writes it, so that neither a firewall reload nor the end of the daemon removes it |
| `component` | follows the configuration, and keeps a service without its list from being served |
"""
