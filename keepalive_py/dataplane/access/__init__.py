"""Access lists: a table of nf_tables that drops the packets of denied clients before either dataplane.

Names in the code call a service with an access list *guarded*.

| module | content |
|---|---|
| `policy` | which lists a service has, and whom they deny |
| `rules` | the table |
| `connections` | whether denied clients still have connections, so that every packet must be looked up |
| `table` | writes it, so that neither a firewall reload nor the end of the daemon removes it |
| `component` | follows the configuration, and keeps a service without its list from being served |
"""
