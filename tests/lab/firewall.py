"""What an operator's firewall does to the tables of nftables, without the program nft."""

from __future__ import annotations

import contextlib
from pathlib import Path

from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.netlink import NLM_F_ACK, NLM_F_DUMP
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import Hook
from keepalive_py.net import Family

# For the tests that do need it: those of Debian 12 and 13, from tests/unpack-nft.
NFT_12, NFT_13 = (f"{Path(__file__).parents[2]}/build/nft/{suite}/nft" for suite in ("bookworm", "trixie"))


def flush_ruleset(host) -> None:
    with contextlib.closing(NamedTable("", str(host.path))) as kernel:
        kernel.transact([nft.message(nft.DELETE_TABLE, NLM_F_ACK, b"", family=0)])


def tables(host) -> set[str]:
    with contextlib.closing(NamedTable("", str(host.path))) as kernel:
        bodies = kernel._dump(nft.message(nft.GET_TABLE, NLM_F_DUMP, b"", family=0))
    return {nft.text_of(dict(nft.attributes(body))[1]) for body in bodies}


def add_rules(host, hook: Hook, *rules: bytes, table: str = "own") -> None:
    """Replace a table of the operator by one with these rules."""
    with contextlib.closing(NamedTable(table, str(host.path))) as kernel:
        kernel.keep(Objects({"rules": Chain(rules, hook)}))


def set_mark(mark: int) -> bytes:
    return rule.set_number(rule.MARK, mark)


def translate_to(address: bytes, port: int) -> bytes:
    loads = (
        nft.expression("immediate", dreg=rule.REGISTER + at, data=nft.DATA(value=value))
        for at, value in enumerate((address, port.to_bytes(2)))
    )
    return b"".join(loads) + rule.translate_destination(Family.INET, with_port=True)
