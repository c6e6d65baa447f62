"""Redispatch by the kernel alone, for the nftables dataplane. Pure.

The dataplane chooses a server when conntrack creates an entry, and a repeated SYN follows that entry. If the
entry of an unanswered SYN expires before the client repeats it, the scheduler chooses again. So the client of
a silent server gets another one, even while the daemon is busy or stopped.

An answer that comes after its entry has expired is lost. Two rules keep that from harming a slow pool:

- Only the first two entries of a connection expire early, when TCP repeats a SYN: after one second, and after
  two more. The third entry has the usual timeout, so every client is served in the end.
- A late answer shows that its server is slow and not silent. The entries for that server then have the usual
  timeout, so its further clients are not delayed. A fast server also answers late when it repeats a SYN-ACK
  that was lost. So its next prompt answer ends the exemption, and so does SLOW_MEMORY without an answer.

The kernel keeps this state in sets:

| set | key | meaning |
|---|---|---|
| tried_once | client's port, sequence number | the connection has had its first entry |
| tried_twice | the same | it has had its second entry |
| slow4, slow6 | server's address and port | the server has answered late |
| just_sent4, just_sent6 | client's address and port | its first SYN has just gone to a slow server |

All SYNs of a connection have the same port and sequence number. If two connections have the same key, or a
set is full, the only effect is that an entry lasts longer.

The module `timeouts` puts the rules into its table. A rule is a byte string of encoded expressions, which `+`
joins. The kernel runs them from left to right, and stops at the first test that fails. `load` fetches the key
for the next operation on a set, and `keep_in` adds that key for so many seconds.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.config.model import VirtualServer
from keepalive_py.dataplane.nftables.support import HASHING
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import SET_DYNAMIC, SET_TIMEOUT, Chain, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT
from keepalive_py.kernel_resources import Hooks
from keepalive_py.net import Family, Protocol

# Seconds for which the entry of an unanswered SYN lasts.
FIRST_TIMEOUT: Final = 1
SECOND_TIMEOUT: Final = 2

TRIED_ONCE: Final = "tried_once"
TRIED_TWICE: Final = "tried_twice"
# Seconds for which these sets remember a connection. Every connection is in the first, so its time is short.
ONCE_MEMORY: Final = 5
TWICE_MEMORY: Final = 130  # Linux repeats a SYN for 127 s

SLOW_MEMORY: Final = 600  # s for which a server still counts as slow after its last answer
MAX_SLOW_SERVERS: Final = 1 << 16
PROMPT_TIME: Final = 0.9  # s within which an answer shows that FIRST_TIMEOUT is enough for its server

CONNECTION: Final = (rule.SOURCE_PORT, rule.SEQUENCE)
# Matches only the SYNs that a client sends itself. The SYN proxy never repeats the SYN that it sends to a
# server, so that entry must not expire early. Its SYN is recognized by the cookie in the acknowledgement
# number, which is 0 otherwise.
IS_CLIENTS_SYN: Final = (
    rule.of_protocol(Protocol.TCP)
    + rule.tcp_flags(rule.SYN, rule.SYN | rule.ACK)
    + rule.load(rule.ACKNOWLEDGEMENT)
    + rule.compare(bytes(4))
)


def is_wanted(vs: VirtualServer) -> bool:
    """Return whether a service has `redispatch`, and its scheduler can give a client another server."""
    chooses_the_same = vs.persistence_timeout or vs.scheduler in HASHING or vs.scheduler == "fo"
    return vs.redispatch and not chooses_the_same and len(vs.real_servers) > 1


def add_shared_objects(table: Objects) -> None:
    """Add the sets that `rules` uses, and the chain that notes the slow servers.

    A late answer is recognized as a SYN-ACK that conntrack finds invalid, because its entry is gone. A
    SYN-ACK that is invalid for another reason, or forged, does little harm: its source counts as slow, so the
    daemon and not the kernel has to move that server's clients. The packet may not be ours, so it is not
    dropped.
    """
    for name in (TRIED_ONCE, TRIED_TWICE):
        table.sets[name] = Set(CONNECTION, flags=SET_DYNAMIC | SET_TIMEOUT)
    is_invalid = rule.has_bits(rule.STATE, rule.STATE_INVALID)
    is_syn_ack = rule.tcp_flags(rule.SYN | rule.ACK, rule.SYN | rule.ACK)
    answer_rules = []
    for family in Family:
        server = (rule.SOURCE[family], rule.SOURCE_PORT)
        slow_servers = _slow_servers(family)
        table.sets[slow_servers] = Set(server, flags=SET_DYNAMIC | SET_TIMEOUT, size=MAX_SLOW_SERVERS)
        # This set has clients. `server` only declares the type of its key: an address and a port.
        table.sets[_just_sent(family)] = Set(server, flags=SET_DYNAMIC | SET_TIMEOUT)

        is_answer = rule.only(family, Protocol.TCP)
        is_slow = rule.load(*server) + rule.is_in(slow_servers)
        is_prompt = _load_client(family) + rule.is_in(_just_sent(family))
        remember_slow = rule.load(*server) + rule.keep_in(slow_servers, SLOW_MEMORY)
        forget_slow = rule.load(*server) + rule.delete_from(slow_servers)
        answer_rules.append(is_invalid + is_answer + remember_slow)
        # Each answer of a slow server renews its exemption, and a prompt one then ends it.
        answer_rules.append(is_answer + is_slow + remember_slow + is_prompt + forget_slow)
    table.chains["answers"] = Chain(tuple(answer_rules))
    # Every packet of the node passes the base chain, so that has a single rule.
    to_answers = rule.of_protocol(Protocol.TCP) + is_syn_ack + rule.jump("answers")
    table.chains["late_answers"] = Chain((to_answers,), Hooks.LATE_ANSWERS)


def rules(usual_timeouts: bytes, first_timeouts: bytes, second_timeouts: bytes) -> list[bytes]:
    """Return the rules for the first packet of an entry, whose destination is the server by then.

    Each argument is the end of a rule, which gives the entry its timeouts and ends the chain. The third entry
    of a connection matches none of these rules, and gets the usual timeouts from the caller's rules.
    """
    connection = rule.load(*CONNECTION)
    # Only the first entry can show that a server is prompt. A later one may get the answer to an earlier SYN.
    is_untried = connection + rule.is_not_in(TRIED_ONCE) + connection + rule.is_not_in(TRIED_TWICE)
    first = IS_CLIENTS_SYN + is_untried + connection + rule.keep_in(TRIED_ONCE, ONCE_MEMORY) + first_timeouts
    is_second = connection + rule.is_not_in(TRIED_TWICE) + connection + rule.is_in(TRIED_ONCE)
    second = (
        IS_CLIENTS_SYN + is_second + connection + rule.keep_in(TRIED_TWICE, TWICE_MEMORY) + second_timeouts
    )
    usual_cases = []  # nearly every connection ends at one of these rules, so they come first
    exemptions = []
    for family in Family:
        server = rule.only(family, Protocol.TCP) + rule.load(rule.DESTINATION[family], rule.DESTINATION_PORT)
        usual_cases.append(server + rule.is_not_in(_slow_servers(family)) + first)
        is_slow = server + rule.is_in(_slow_servers(family))
        remember_client = _load_client(family) + rule.keep_in(_just_sent(family), PROMPT_TIME)
        exemptions.append(is_slow + is_untried + remember_client)
        exemptions.append(is_slow + usual_timeouts)
    return [*usual_cases, *exemptions, second]


def _load_client(family: Family) -> bytes:
    """Load the client's address and port from conntrack, because FULLNAT hides them in the answer."""
    return rule.load(rule.CLIENT[family], rule.CLIENT_PORT)


def _just_sent(family: Family) -> str:
    """Return the name of the set of the clients whose first SYN went to a slow server within PROMPT_TIME."""
    return f"just_sent{DIGIT[family]}"


def _slow_servers(family: Family) -> str:
    return f"slow{DIGIT[family]}"
