"""The extension block `dpvs { }`: the agent for `--dataplane dpvs`. Pure."""

from __future__ import annotations

from typing import Final

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind, keyword
from keepalive_py.config.schema.value_types import Flag, Interface, Seconds, only_word
from keepalive_py.dataclasses import dataclass, field

__all__ = ["DEFAULT_AGENT", "DpvsAgent"]

DEFAULT_AGENT: Final = "http://127.0.0.1:6601"
SCHEMES: Final = ("http://", "https://", "unix:/")


@dataclass(frozen=True, slots=True)
class AgentAddress(Kind):
    """An http URL, or `unix:` and a path."""

    WORDS = 1
    IS_TEXT = True
    name: str = "http://HOST:PORT | unix:PATH"

    def parse(self, line: LogicalLine) -> str:
        text = only_word(line, self.name)
        if not text.startswith(SCHEMES) or text in SCHEMES:
            raise BadValue(f"`{text}` is not the address of an agent", expected=self.name)
        return text.rstrip("/")


@dataclass(frozen=True, slots=True, kw_only=True)
class DpvsAgent:
    """Connect to the agent of DPVS, for `--dataplane dpvs`. Changes need a restart."""

    agent: str = keyword(
        "agent",
        AgentAddress(),
        default=DEFAULT_AGENT,
        doc="Address of dpvs-agent. Set it: the agent has no fixed port.",
    )
    device: str = keyword(
        "device", Interface(), default="", doc="DPVS device for local addresses without an interface."
    )
    timeout: float = keyword("timeout", Seconds(), default=5.0, unit="s", doc="Timeout of one request.")
    vip_device: str = keyword(
        "vip_device",
        Interface(),
        default="",
        doc="DPVS device for virtual addresses; else `device` or dpdk0.",
    )
    manual_vips: bool = keyword(
        "manual_vips", Flag(), default=False, doc="Add no virtual addresses to DPVS. Always so with VRRP."
    )
    where: Span | None = field(default=None, compare=False)
