"""The daemon's state as SNMP objects, by the numbers of keepalived's MIB and of RFC 2787 and RFC 6527."""
