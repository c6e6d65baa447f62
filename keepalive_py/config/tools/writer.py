"""Write a model as a keepalived.conf with the same meaning: `load(write(m)) == m`. Pure.

A value is written only if it differs from what the block would get anyway, by default or by inheritance. The
exceptions are protocol, lb_algo and lb_kind, which keepalived expects.

Each block of the model is a dataclass, and `keywords_of` lists its `Keyword` declarations. A keyword has a
`name` in the file, the field that it is stored `into`, and a `kind` of value: `Block` for an inner block,
`Lines` for a list in braces, or a single value such as `Integer`. `kind.write` spells a value as in the file.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from keepalive_py.config.blocks.access_lists import ALLOW, DENY
from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig, inherit
from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.blocks.real_server import INHERITED
from keepalive_py.config.blocks.virtual_server import ServiceHead
from keepalive_py.config.blocks.vrrp.script import LOCALHOST, TrackScript
from keepalive_py.config.blocks.vrrp.top_level import VRRP_KEYWORDS
from keepalive_py.config.keywords.clients import NAMES as CLIENT_KEYWORDS
from keepalive_py.config.keywords.forwarding import Method, MethodKind
from keepalive_py.config.model import Config, GlobalDefs, RealServer, VirtualServer
from keepalive_py.config.schema.declarations import UNSET, Keyword, keywords_of
from keepalive_py.config.schema.value_types import Block, Flag, Lines, words_of
from keepalive_py.net import Endpoint

__all__ = ["write"]

INDENT: Final = "    "
# As an implied value, this forces a line, because it equals no setting.
ALWAYS_WRITE: Final = UNSET


def write(config: Config) -> str:
    """Return the whole configuration as one text, including what came from `keepalive_py.conf`."""
    blocks = [
        _top_level_lines(config),
        _format_block("global_defs", _setting_lines(config.global_defs)),
        _block_even_if_empty("SSL", _setting_lines(config.ssl)) if config.ssl else [],
        *_unnamed_blocks(config),
        *_keyed_blocks(config),
        *_extensions(config),
        *(_virtual_server_block(service, config) for service in config.virtual_servers),
    ]
    return "\n".join("\n".join(lines) + "\n" for lines in blocks if lines)


def _format_block(head: str, lines: Iterable[str]) -> list[str]:
    """Format a block; return nothing for one without lines."""
    inner = [INDENT + line for line in lines]
    return [f"{head} {{", *inner, "}"] if inner else []


def _block_even_if_empty(head: str, lines: Iterable[str]) -> list[str]:
    """Format a block that has a meaning even without lines."""
    return _format_block(head, lines) or [f"{head} {{", "}"]


def _format_line(name: str, text: str) -> str:
    return f"{name} {text}" if text else name


def _top_level_lines(config: Config) -> list[str]:
    """Format the top-level keywords that the model stores in `global_defs`, such as `net_namespace`."""
    defs = config.global_defs
    defaults = GlobalDefs()
    lines = []
    for keyword in Config.EXTRA_KEYWORDS:
        if hasattr(defaults, keyword.into):
            setting = getattr(defs, keyword.into)
            if setting != getattr(defaults, keyword.into):
                lines.append(_format_line(keyword.name, keyword.kind.write(setting)))
    return lines


def _unnamed_blocks(config: Config) -> Iterator[list[str]]:
    """Format the blocks of VRRP that have no name."""
    for keyword in VRRP_KEYWORDS:
        setting = getattr(config, keyword.into, None)
        if setting and not getattr(keyword.kind, "keyed", False):
            yield list(_keyword_lines(keyword, setting, config))


def _keyed_blocks(config: Config) -> Iterator[list[str]]:
    """Format the blocks that the model keeps by name, such as `vrrp_instance NAME`."""
    for keyword in keywords_of(Config):
        if isinstance(keyword.kind, Block) and keyword.kind.keyed:
            for name, value in getattr(config, keyword.into).items():
                lines = list(_setting_lines(value))
                if isinstance(value, TrackScript):
                    for check in value.checks:
                        lines += _check_block(check, LOCALHOST, (value.check_defaults,))
                yield _format_block(f"{keyword.name} {words_of(name)}", lines)
    for group in config.groups.values():
        yield _list_block("virtual_server_group", group.name, group.members)
    for local in config.local_address_groups.values():
        yield _list_block("local_address_group", local.name, local.addresses)
    for block, lists in ((ALLOW, config.allow_lists), (DENY, config.deny_lists)):
        for clients in lists.values():
            yield _list_block(block, clients.name, clients.entries)


def _list_block(name: str, title: str, entries: Iterable[Any]) -> list[str]:
    kind = _top_keyword(name).kind
    assert isinstance(kind, Lines)
    return _block_even_if_empty(f"{name} {words_of(title)}", [kind.entry.write(entry) for entry in entries])


def _top_keyword(name: str) -> Keyword:
    return next(keyword for keyword in keywords_of(Config) if keyword.name == name)


def _extensions(config: Config) -> Iterator[list[str]]:
    """Format the top-level blocks of optional features, such as `cluster`."""
    for name, blocks in config.extensions.items():
        for block in blocks:
            title = getattr(block, "name", None)
            head = name if title is None else f"{name} {words_of(title)}"
            yield _block_even_if_empty(head, _setting_lines(block))


def _setting_lines(block: Any, implied_values: Mapping[str, Any] | None = None) -> Iterator[str]:
    """Yield a line for each keyword of `block`, unless its value is implied.

    A value is *implied* if the parser would give it to the block without the line. `implied_values` has
    them by field; for other fields, the keyword's default is implied. So a caller suppresses a line by
    passing the field's own value.

    A class lists in EXTRA_KEYWORDS the keywords that are not simply one field: `weight 5 reverse` sets two.
    Its method `extra_values` yields the name and value of those that need a line."""
    extra_by_name: dict[str, Keyword] = {}
    fields = {field.name for field in dataclasses.fields(block)}
    extra_keywords = [
        keyword for owner in type(block).__mro__ for keyword in vars(owner).get("EXTRA_KEYWORDS", ())
    ]
    for keyword in keywords_of(type(block)):
        if keyword.into not in fields or keyword in extra_keywords:
            extra_by_name[keyword.name] = keyword
            continue
        setting = getattr(block, keyword.into)
        implied = implied_values.get(keyword.into, keyword.default) if implied_values else keyword.default
        if setting != implied:
            yield from _keyword_lines(keyword, setting, block)
    if hasattr(block, "extra_values"):
        for name, setting in block.extra_values():
            yield from _keyword_lines(extra_by_name[name], setting, block)


def _keyword_lines(keyword: Keyword, setting: Any, owner: Any) -> Iterator[str]:
    kind = keyword.kind
    if isinstance(kind, Block):
        items = setting if keyword.repeated else [setting]
        for item in items:
            # `kind.head` is the type of the words between the keyword and the brace, if there are any.
            head = keyword.name if kind.head is None else f"{keyword.name} {words_of(item.name)}"
            yield from _block_even_if_empty(head, _setting_lines(item))
    elif isinstance(kind, Lines):
        yield from _format_block(keyword.name, [kind.entry.write(item) for item in setting])
    elif keyword.repeated:
        for item in setting:
            yield _format_line(keyword.name, kind.write(item))
    elif isinstance(kind, MethodKind):
        # The line of a forwarding method also has the tunnel's options, which may be in a separate field.
        method = setting if isinstance(setting, Method) else Method(setting, owner.tunnel)
        yield _format_line(keyword.name, kind.write(method))
    elif not isinstance(kind, Flag) or setting:
        yield _format_line(keyword.name, kind.write(setting))


def _virtual_server_block(service: VirtualServer, config: Config) -> list[str]:
    head = ServiceHead().write(service.head)
    has_only_fwmarks = service.fwmark is not None or (
        service.group is not None and config.groups[service.group].only_fwmarks
    )
    # The implied values; see `_setting_lines`. The real servers are suppressed here, and written below.
    implied_values = {
        "family": service.family if service.endpoint is not None else ALWAYS_WRITE,
        "protocol": service.protocol if has_only_fwmarks else ALWAYS_WRITE,
        "scheduler": ALWAYS_WRITE,
        "forwarding": ALWAYS_WRITE,
        "smtp_alert": _default_smtp_alert(config.global_defs, otherwise=False),
        # Both 1 and 0 are implied. 1 is the default. 0 cannot be written, and results again from weights
        # that are all 0.
        "quorum": 1 if service.quorum else 0,
        "real_servers": service.real_servers,
        **{name: getattr(config.global_defs, name) for name in CLIENT_KEYWORDS},
    }
    lines = list(_setting_lines(service, implied_values))
    for server in service.real_servers:
        lines += _real_server_block(server, service, config.global_defs)
    return _format_block(f"virtual_server {head}", lines)


def _default_smtp_alert(defs: GlobalDefs, otherwise: bool) -> bool:
    """Return the default that global_defs gives `smtp_alert` of virtual and real servers, or else
    `otherwise`."""
    for alert in (defs.smtp_alert_checker, defs.smtp_alert):
        if alert is not None:
            return alert
    return otherwise


def _real_server_block(server: RealServer, service: VirtualServer, defs: GlobalDefs) -> list[str]:
    same_method = (server.forwarding, server.tunnel) == (service.forwarding, service.tunnel)
    implied_values = {name: getattr(service, name) for name in INHERITED if hasattr(service, name)}
    implied_values["forwarding"] = server.forwarding if same_method else ALWAYS_WRITE
    implied_values["smtp_alert"] = _default_smtp_alert(defs, otherwise=True)
    lines = list(_setting_lines(server, implied_values))
    outer = (
        _inherited_by_checks(server),
        _inherited_by_checks(service),
        {"log_all_failures": defs.checker_log_all_failures},
    )
    default_target = _default_target(server, service)
    for check in server.checks:
        lines += _check_block(check, default_target, outer)
    if isinstance(server, DnsPool):
        return _block_even_if_empty(f"dns_pool {server.label}", lines)
    head = f"{server.block_name} {server.endpoint.address}"
    head += f" {server.endpoint.port}" if server.endpoint.port else ""
    return _block_even_if_empty(head, lines)


def _default_target(server: RealServer, service: VirtualServer) -> Endpoint:
    """Return the address and port that a check uses without `connect_ip` and `connect_port`."""
    endpoint = server.endpoint
    if isinstance(server, DnsPool):
        return Endpoint(endpoint.address, server.port)
    if endpoint.port == 0 and service.endpoint is not None:
        return Endpoint(endpoint.address, service.endpoint.port)
    return endpoint


def _inherited_by_checks(block: RealServer | VirtualServer) -> dict[str, Any]:
    """Return the settings that checks inherit from this block."""
    names = ("delay_loop", "alpha", "virtualhost")
    settings = {name: getattr(block, name) for name in names if hasattr(block, name)}
    return {name: value for name, value in settings.items() if value is not None}


def _check_block(
    check: CheckConfig, default_target: Endpoint, outer: tuple[Mapping[str, Any], ...]
) -> list[str]:
    """Format a check. `outer` are the settings that it can inherit."""
    implied = _implied_check_values(check, outer)
    lines = [*_target_lines(check, default_target), *_setting_lines(check, implied)]
    return _block_even_if_empty(check.KIND, lines)


def _implied_check_values(check: CheckConfig, outer: tuple[Mapping[str, Any], ...]) -> dict[str, Any]:
    """Return, by field, the value that needs no line in this check.

    `inherit` completes a dict as the parser does. `warmup` defaults to the check's own `delay_loop`. So if
    the check has `delay_loop 3` and its service 10, the implied `warmup` is 3, and the implied `delay_loop`
    is 10.
    """
    implied: dict[str, Any] = {"delay_loop": check.delay_loop}
    inherit(type(check), implied, outer)
    of_empty_block: dict[str, Any] = {}
    inherit(type(check), of_empty_block, outer)
    implied["delay_loop"] = of_empty_block["delay_loop"]
    # Suppress the keywords that this kind of check does not accept.
    implied.update({name: getattr(check, name) for name in check.WITHOUT if hasattr(check, name)})
    return implied


def _target_lines(check: CheckConfig, default_target: Endpoint) -> Iterator[str]:
    if isinstance(check, NetworkCheckConfig):
        if check.target.address != default_target.address:
            yield f"connect_ip {check.target.address}"
        if check.target.port != default_target.port:
            yield f"connect_port {check.target.port}"
