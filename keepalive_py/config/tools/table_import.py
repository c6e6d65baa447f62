"""Convert a live IPVS table, or the output of `ipvsadm -Sn`, into a configuration. Pure.

`from_ipvsadm` parses the output into services (`Found`) with real servers (`Real`). `text_of` writes them as
keepalived.conf. For a live table, the caller builds these objects itself. A table has no health checks, so
the caller chooses those of the new configuration.

The first three words of a line are the command, the kind of service, and its address or firewall mark:

    -A -t 192.0.2.10:80 -s wrr
    -a -t 192.0.2.10:80 -r 10.0.0.11:80 -m -w 1
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network, ip_address

from keepalive_py.config.language.characters import misleading_characters
from keepalive_py.config.language.diagnostics import Diagnostic, Origin, Severity, Span

__all__ = ["Found", "Real", "from_ipvsadm", "text_of"]


@dataclass(frozen=True, slots=True)
class Real:
    """A real server of an imported service. `forwarding` is as in `lvs_method`, with its tunnel options."""

    address: str
    port: int
    forwarding: str = "NAT"
    weight: int = 1
    upper: int = 0  # uthreshold
    lower: int = 0  # lthreshold


@dataclass(frozen=True, slots=True)
class Found:
    """An imported service, in the words of a configuration. `head` is what follows `virtual_server`."""

    head: str
    protocol: str | None
    family: str | None = None
    scheduler: str = "wlc"
    flags: tuple[str, ...] = ()
    persistence: int = 0
    netmask: str | None = None
    engine: str | None = None
    reals: tuple[Real, ...] = field(default=())


_PROTOCOLS = {"-t": "TCP", "-u": "UDP", "--sctp-service": "SCTP"}
_METHODS = {"-m": "NAT", "-g": "DR", "-i": "TUN"}
_TUNNELS = {"--tun-nocsum": "nocsum", "--tun-csum": "csum", "--tun-remcsum": "remcsum"}


def from_ipvsadm(text: str, file: str = "-") -> tuple[list[Found], list[Diagnostic]]:
    """Parse the output of `ipvsadm --save`. Return its services in order, and an error for each line that is
    not understood.

    A line with `-A` adds a service, and a line with `-a` adds a real server to an earlier service."""
    services: dict[str, Found] = {}
    reals: dict[str, list[Real]] = {}
    errors: list[Diagnostic] = []
    for number, line in enumerate(text.split("\n"), 1):
        try:
            words = shlex.split(line, comments=True)
            # Refuse the line at its first invisible or typographic character.
            for _, character in misleading_characters(" ".join(words)):
                raise ValueError(f"it has the character {character}")
            if words[:1] == ["-A"]:
                key, service = _parse_service(words)
                services[key] = service
                reals[key] = []
            elif words:
                reals[_find_service_key(words, services)].append(_parse_real_server(words[3:]))
        # IndexError and StopIteration come from reading past the last word of the line.
        except (ValueError, IndexError, StopIteration) as error:
            why = str(error) if isinstance(error, ValueError) else "a value is missing"
            summary = f"this is not understood: {line.strip()} ({why})"
            where = Span(Origin(file), number, 1, len(line) + 1)
            errors.append(Diagnostic(Severity.ERROR, "not-ipvsadm", summary, subject=where))
    return [replace(service, reals=tuple(reals[key])) for key, service in services.items()], errors


def _parse_service(words: list[str]) -> tuple[str, Found]:
    """Parse a line `-A ...`. Return the key by which its real servers refer to it, and the service.

    A key is like "-t 192.0.2.10:80", or "7 inet6" for `-f 7 -6`. `_find_service_key` builds the same keys."""
    kind = words[1]
    address_or_mark = words[2]
    options = words[3:]
    if kind == "-f":
        family = "inet6" if "-6" in options else "inet"
        service = Found(f"fwmark {_parse_number(address_or_mark)}", None, family)
        key = f"{address_or_mark} {family}"
    else:
        if kind not in _PROTOCOLS:
            raise ValueError(f"unknown option {kind}")
        service = Found(_head(address_or_mark), _PROTOCOLS[kind])
        key = f"{kind} {address_or_mark}"
    return key, _apply_options(service, options)


def _apply_options(service: Found, options: list[str]) -> Found:
    rest = iter(options)
    for option in rest:
        match option:
            case "-s":
                service = replace(service, scheduler=_plain_word(next(rest)))
            case "-p":
                service = replace(service, persistence=_parse_number(next(rest)))
            case "-M":
                service = replace(service, netmask=_granularity(next(rest)))
            case "-o":
                service = replace(service, flags=(*service.flags, "ops"))
            case "-b":
                service = replace(service, flags=(*service.flags, *map(_plain_word, next(rest).split(","))))
            case "--pe":
                service = replace(service, engine=_plain_word(next(rest)))
            case "-6":
                continue
            case _:
                raise ValueError(f"unknown option {option}")
    return service


def _find_service_key(words: list[str], services: dict[str, Found]) -> str:
    if words[0] != "-a":
        raise ValueError(f"unknown command {words[0]}")
    kind = words[1]
    address_or_mark = words[2]
    options = words[3:]
    if kind == "-f":
        key = f"{address_or_mark} {'inet6' if '-6' in options else 'inet'}"
    else:
        key = f"{kind} {address_or_mark}"
    if key not in services:
        raise ValueError("there is no such service above it")
    return key


def _parse_real_server(options: list[str]) -> Real:
    address = ""
    port = 0
    method = "DR"
    weight = 1
    upper = 0
    lower = 0
    tunnel: list[str] = []
    rest = iter(options)
    for option in rest:
        if option == "-r":
            address, port = _parse_endpoint(next(rest))
        elif option in _METHODS:
            method = _METHODS[option]
        elif option == "-w":
            weight = _parse_number(next(rest))
        elif option == "-x":
            upper = _parse_number(next(rest))
        elif option == "-y":
            lower = _parse_number(next(rest))
        elif option == "--tun-type":
            tunnel += ["type", _plain_word(next(rest))]
        elif option == "--tun-port":
            tunnel += ["port", str(_parse_number(next(rest)))]
        elif option in _TUNNELS:
            tunnel.append(_TUNNELS[option])
        elif option != "-6":
            raise ValueError(f"unknown option {option}")
    if not address:
        raise ValueError("no real server")
    # ipip is the default tunnel, so its options are not written.
    words = [method, *tunnel] if method == "TUN" and tunnel[:2] != ["type", "ipip"] else [method]
    return Real(address, port, " ".join(words), weight, upper, lower)


def _parse_endpoint(text: str) -> tuple[str, int]:
    """Parse ADDRESS:PORT, with an IPv6 address in brackets. Without a port, the port is 0. Raises
    ValueError."""
    if "%" in text:  # Python takes any text as the zone of an IPv6 address
        raise ValueError(f"{text} is no address")
    address, _, port = text.rpartition(":")
    if not address:
        return str(ip_address(text)), 0
    if _parse_number(port) > 65535:
        raise ValueError(f"{port} is no port")
    return str(ip_address(address.strip("[]"))), _parse_number(port)


def _plain_word(text: str) -> str:
    """Return `text` if it is a plain word, and otherwise raise ValueError. It is copied into the
    configuration unquoted, where blanks or braces would change the meaning."""
    if not re.fullmatch(r"[\w-]+", text):
        raise ValueError(f"{text} is no name")
    return text


def _parse_number(text: str) -> int:
    """Parse a number of ipvsadm. Raises ValueError."""
    # Test only the first 20 digits: `int` refuses a very long text with a message of its own.
    if not (text.isascii() and text.isdecimal() and int(text[:20]) <= 0xFFFFFFFF):
        raise ValueError(f"{text} is no number")
    return int(text)


def _head(text: str) -> str:
    address, port = _parse_endpoint(text)
    return f"{address} {port}"


def _granularity(text: str) -> str:
    """Validate the value of `-M`: a prefix length for IPv6, or a dotted netmask for IPv4. Raises
    ValueError."""
    return text if text.isdecimal() else str(IPv4Network((0, str(IPv4Address(text)))).netmask)


def text_of(services: Iterable[Found], check: str | None = None) -> str:
    """Return a keepalived.conf with these services. Every real server gets `check`, such as TCP_CHECK."""
    return "\n".join(_service_block(service, check) for service in services)


def _service_block(service: Found, check: str | None) -> str:
    lines = [f"virtual_server {service.head} {{"]
    if service.family is not None:
        lines.append(f"    ip_family {service.family}")
    lines.append(f"    lb_algo {service.scheduler}")
    lines += [f"    {flag}" for flag in service.flags]
    methods = {real.forwarding for real in service.reals}
    # The service gets the method that all its servers share, or else NAT. Servers that differ name their own.
    common = next(iter(methods)) if len(methods) == 1 else "NAT"
    lines.append(f"    lb_kind {common}")
    if service.engine:
        lines.append(f"    persistence_engine {service.engine}")
    if service.persistence:
        lines.append(f"    persistence_timeout {service.persistence}")
    if service.netmask:
        lines.append(f"    persistence_granularity {service.netmask}")
    if service.protocol:
        lines.append(f"    protocol {service.protocol}")
    for real in service.reals:
        lines += _real_block(real, common, check)
    return "\n".join([*lines, "}", ""])


def _real_block(real: Real, common: str, check: str | None) -> list[str]:
    lines = ["", f"    real_server {real.address} {real.port} {{", f"        weight {real.weight}"]
    if real.forwarding != common:
        lines.append(f"        lvs_method {real.forwarding}")
    if real.upper:
        lines.append(f"        uthreshold {real.upper}")
    if real.lower:
        lines.append(f"        lthreshold {real.lower}")
    if check:
        lines += [f"        {check} {{", "        }"]
    return [*lines, "    }"]
