"""A subagent of the host's SNMP daemon, by AgentX. `daemon/mibs/` has the objects that it serves."""
