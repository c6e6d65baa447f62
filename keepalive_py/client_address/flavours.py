"""The known TOA kernel modules, which give a real server the client's address from a TCP option. No I/O.

| flavour | module | option | reads | counters | parameter |
|---|---|---|---|---|---|
| alibaba | toa 1.0.0.0 | 254 | IPv4 | /proc/net/toa_stats | |
| dpvs | toa 2.0.0.0 | 254 | IPv4, IPv6 | /proc/net/toa_stats | |
| huawei | toa 1.0.0.0 | 254 | IPv4 | /proc/net/toa_stats | |
| ucloud | toa 2.0.0.0 | 200, also 254 | IPv4 | /proc/net/toa_stats | |
| ttm | bce_ttm 1.0.1.8, elsewhere ttm | 254 | IPv4 | /proc/net/ttm_all_stats | tcpopt_ttm: the option |
| uoa | uoa (UDP) | | | | |
| vtoa | vtoa | | | | |
| program | the eBPF program of this project | 254, 253, 200 | IPv4, IPv6 | its own | |

Sources: alibaba/LVS kernel/net/toa; iqiyi/dpvs kmod/toa and kmod/uoa; Huawei/TCP_option_address;
ucloud/ucloud-toa; baidu/ttm, which declares an IPv6 form and does not read it. vtoa has no public
source: its layouts are configured with `verify`. uoa is for UDP, where an application gets the address by
getsockopt(2), which a test handshake cannot verify.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.blocks.toa import ToaModule
from keepalive_py.wire.toa import Layout, Layouts

__all__ = ["FLAVOURS", "Flavour", "Wanted", "as_loaded", "flavour_of", "wanted"]

TOA_STATISTICS: Final = "/proc/net/toa_stats"


@dataclass(frozen=True, slots=True)
class Flavour:
    """A known variant of the module."""

    name: str
    layouts: tuple[str, ...] = ()  # the formats of the TCP option to test, as named in `wire.toa.Layouts`
    statistics: str = ""  # the file with its counters
    kind_parameter: str = ""  # the module parameter for the number of the option


FLAVOURS: Final = {
    flavour.name: flavour
    for flavour in (
        Flavour("alibaba", ("toa4",), TOA_STATISTICS),
        Flavour("dpvs", ("toa4", "toa6"), TOA_STATISTICS),
        Flavour("huawei", ("toa4",), TOA_STATISTICS),
        Flavour("ucloud", ("ucloud",), TOA_STATISTICS),
        Flavour("ttm", ("toa4",), "/proc/net/ttm_all_stats", "tcpopt_ttm"),
        Flavour("uoa"),
        Flavour("vtoa"),
        Flavour("other", ("toa4",)),
    )
}
PROGRAM: Final = Flavour("program", ("toa4", "toa6", "ucloud"))
BY_NAME: Final = {"toa": "alibaba", "bce_ttm": "ttm", "ttm": "ttm", "uoa": "uoa", "vtoa": "vtoa"}


@dataclass(frozen=True, slots=True)
class Wanted:
    """A configured module, with defaults for the settings that its block leaves out."""

    config: ToaModule
    flavour: Flavour
    layouts: tuple[Layout, ...]
    statistics: str

    @property
    def name(self) -> str:
        return self.config.name


def flavour_of(module: ToaModule) -> Flavour:
    """Return the configured flavour, or else the one for the module's name.

    Several flavours are named `toa`. For that name, the one with the fewest features is assumed.
    """
    if module.is_program:
        return PROGRAM
    return FLAVOURS[module.flavour or BY_NAME.get(module.name, "other")]


def wanted(module: ToaModule) -> Wanted:
    flavour = flavour_of(module)
    names = flavour.layouts if module.layouts is None else module.layouts
    kind = module.option_kind or _kind_from_parameters(module, flavour)
    layouts = tuple(_with_kind(Layouts[name.upper()].value, kind) for name in names)
    return Wanted(module, flavour, layouts, module.statistics or flavour.statistics)


def as_loaded(module: Wanted, parameters: Mapping[str, str | None]) -> Wanted:
    """Return the module with the TCP option number from the `parameters` of the loaded kernel module.

    A number in the configuration takes precedence.
    """
    value = parameters.get(module.flavour.kind_parameter) or ""
    if (
        not value.isdecimal()
        or module.config.option_kind
        or _kind_from_parameters(module.config, module.flavour)
    ):
        return module
    layouts = tuple(_with_kind(layout, int(value) & 0xFF) for layout in module.layouts)
    return dataclasses.replace(module, layouts=layouts)


def _kind_from_parameters(module: ToaModule, flavour: Flavour) -> int:
    """Return the number (*kind*) of the TCP option that the configured parameters set, or 0."""
    for parameter in module.parameters:
        if parameter.name == flavour.kind_parameter and parameter.value.isdecimal():
            return int(parameter.value) & 0xFF
    return 0


def _with_kind(layout: Layout, kind: int) -> Layout:
    return dataclasses.replace(layout, kind=kind) if kind else layout
