"""Protocol messages as values, one file per protocol. Pure.

`encode_*` functions return bytes, `decode_*` and `parse_*` functions return values. Received bytes are not
trusted: the result is a value, None for a message that is not for us, or `WireError`, never another
exception. Tests check this, and that encoded values are decoded unchanged.

| module | content | standard |
|---|---|---|
| `http` | requests, and responses in any pieces | RFC 9112 |
| `smtp` | replies of any number of lines | RFC 5321 |
| `dns` | one question, and the header of its answer | RFC 1035 |
| `icmp` | echo, over raw and unprivileged sockets | RFC 792, RFC 4443 |
| `bfd`, `bfd_authentication` | control packets | RFC 5880 |
| `vrrp`, `vrrp_hmac` | advertisements and their authentication | RFC 3768, RFC 9568 |
| `gratuitous` | gratuitous ARP and unsolicited neighbour advertisements | RFC 5227, RFC 4861 |
| `proxy` | the header of the PROXY protocol | |
| `tcp` | segments, and a client that sends its own options | RFC 9293 |
| `toa` | the address of a client in a TCP option | |
| `dpvs` | services and real servers for the agent of DPVS | |
| `agentx` | the messages of an SNMP subagent | RFC 2741 |
| `probes` | the doctor's probes in tunnels, ARP and neighbour discovery, and their answers | see there |
| `padding` | the payload of probes that have none of their own | |

The messages of the kernel are in `kernel.codecs`.
"""
