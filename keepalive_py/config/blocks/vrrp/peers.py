"""Lines of `unicast_peer`. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.dropped_text import is_foreign_comment
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind, used_as
from keepalive_py.config.schema.value_types import Integer, read_address
from keepalive_py.net import Address

__all__ = ["PeerLine", "UnicastPeer"]


@dataclass(frozen=True, slots=True)
class UnicastPeer:
    """Another node of a unicast instance.

    Its adverts must have a TTL between `min_ttl` and `max_ttl`. Setting either limit also switches on the
    check of the adverts' source, as `check_unicast_src` does."""

    address: Address
    min_ttl: int | None = None
    max_ttl: int | None = None
    where: Span | None = field(default=None, compare=False, repr=False)  # cleared when the instance is built


@dataclass(frozen=True, slots=True)
class PeerLine(Kind):
    """ADDRESS [min_ttl N] [max_ttl N]."""

    name: str = "address [min_ttl N] [max_ttl N]"

    def parse(self, line: LogicalLine) -> UnicastPeer:
        # The first word of the line (`line.keyword`) is the address. For a word such as `10.0.0.2/24`,
        # `read_address` raises a warning with the plain address as substitute, which `used_as` turns into a
        # peer.
        with used_as(lambda address: self._with_options(UnicastPeer(address), line.texts)):
            address = read_address(line.keyword, 0)
        return self._with_options(UnicastPeer(address, where=line.span), line.texts)

    def _with_options(self, peer: UnicastPeer, words: list[str]) -> UnicastPeer:
        """Return the peer with the options in `words`.

        An invalid option raises BadValue with the peer so far as its substitute. So the peer is kept, as in
        keepalived."""
        for index in range(1, len(words), 2):
            try:
                if words[index] not in ("min_ttl", "max_ttl") or index + 1 == len(words):
                    raise BadValue(
                        f"`{words[index]}` is not an option of a peer",
                        expected=self.name,
                        word=index,
                        # A comment in another language's syntax drops no setting that the author wanted.
                        loses=not is_foreign_comment(words[index]),
                    )
                number = Integer(0, 255).read(words[index + 1], index + 1)
            except BadValue as bad:
                bad.used = peer  # the substitute
                raise
            peer = (
                replace(peer, min_ttl=number) if words[index] == "min_ttl" else replace(peer, max_ttl=number)
            )
        return peer

    def write(self, value: UnicastPeer) -> str:
        text = str(value.address)
        for name in ("min_ttl", "max_ttl"):
            if getattr(value, name) is not None:
                text += f" {name} {getattr(value, name)}"
        return text
