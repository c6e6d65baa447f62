"""The block `vrrp_instance NAME { }`. Pure.

A field that is None was not written. The matching `vrrp_*` keyword of `global_defs` then gives its default.

A function that is passed as `check=` runs as soon as its line is read. It sees only the earlier lines of the
block, and returns the value to store or raises BadValue. The parser reports that error and ignores the line,
unless the error carries a substitute value in `used`. `Integer` finds a substitute with `lenient` (the
leading digits), `clamp` (the nearest valid number) or `fallback` (a fixed one).

A `Draft` is the block while it is read: `head` is NAME, `values` has the fields so far, and `written` the
line that set each. A `Kind` parses a value; the parser warns if more than its WORDS follow the keyword.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Final

from keepalive_py.config.blocks.vrrp.addresses import AddressLine, VirtualAddress
from keepalive_py.config.blocks.vrrp.authentication import (
    Authentication,
    HmacAuthentication,
    check_authentication,
)
from keepalive_py.config.blocks.vrrp.common import SCRIPT, StateKeywords, finish_trackers, join_blocks
from keepalive_py.config.blocks.vrrp.interface_lines import (
    ExtraGratuitous,
    ExtraGratuitousLine,
    Ipvlan,
    IpvlanLine,
    VirtualMac,
    VirtualMacLine,
)
from keepalive_py.config.blocks.vrrp.peers import PeerLine, UnicastPeer
from keepalive_py.config.blocks.vrrp.routes import RouteLine, VirtualRoute
from keepalive_py.config.blocks.vrrp.rules import RuleLine, VirtualRule
from keepalive_py.config.blocks.vrrp.tracking import list_of
from keepalive_py.config.language.diagnostics import Grade, Severity, Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Check,
    Draft,
    Keyword,
    Kind,
    MissingValue,
    OnDuplicate,
    OnMissingValue,
    extra_keyword,
    keyword,
)
from keepalive_py.config.schema.value_types import (
    Block,
    Flag,
    Integer,
    Interface,
    IpAddress,
    Lines,
    Script,
    ScriptLine,
    Seconds,
    Switch,
)
from keepalive_py.net import Address, Family, family_of

__all__ = ["Ipvlan", "VirtualMac", "VrrpInstance"]

NEWER: Final = "after 2.2.7"
# The priority of the node that owns the addresses.
OWNER: Final = 255
ADDRESS_LINES: Final = Lines(AddressLine(), list_of)
DEFAULT_PRIORITY: Final = 100
COUNT: Final = Integer(1, 2**31 - 1, lenient=True, clamp=True)
DELAY: Final = Integer(0, 4294, lenient=True)
FAMILY_ADVICE: Final = {
    "virtual_addresses": "an advert has one family: move the line to virtual_ipaddress_excluded",
    "unicast_peers": "an advert has one family: write the peer's address of that family",
}
# The keys in `VrrpInstance.written` which show that the instance is meant to use unicast.
UNICAST_KEYWORDS: Final = (
    "unicast_src_ip",
    "unicast_peers",
    "unicast_fault_no_peer",
    "check_unicast_source",
    "old_unicast_checksum",
)


@dataclass(frozen=True, slots=True)
class OtherPriority(Kind):
    """The highest priority of the other nodes; without a number, the highest possible one."""

    WORDS = 1
    name: str = "[priority]"

    def parse(self, line: LogicalLine) -> int:
        text = line.text(1)
        return OWNER - 1 if text is None else Integer(1, OWNER - 1, fallback=OWNER - 1).read(text)

    def write(self, value: int) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class OldChecksum(Kind):
    """Nothing (True), or `never` (False)."""

    WORDS = 1
    name: str = "[never]"

    def parse(self, line: LogicalLine) -> bool:
        text = line.text(1)
        if text not in (None, "never"):
            raise BadValue(f"`{text}` is not an option of {line.keyword}", expected="never, or nothing")
        return text is None

    def write(self, value: bool) -> str:
        return "" if value else "never"


@dataclass(frozen=True, slots=True)
class StateWord(Kind):
    """MASTER or BACKUP. Any other word is BACKUP, as in keepalived."""

    WORDS = 1
    name: str = "MASTER | BACKUP"

    def parse(self, line: LogicalLine) -> str:
        text = line.text(1)
        if text is None:
            raise MissingValue(line.keyword, self.name)
        if text in ("MASTER", "BACKUP"):
            return text
        raise BadValue(
            f"`{text}` is not a state",
            expected=self.name,
            used="BACKUP",
            notes=("BACKUP is used",),
            # These words evidently mean "not the master", so no setting is lost, and a reload is not refused.
            loses=not text.upper().startswith(("BACKUP", "SLAVE", "STANDBY", "EQUAL", "PEER")),
        )


def _record_unicast_source(address: Address, draft: Draft) -> Address:
    """Record in `written` that `unicast_src_ip` was used.

    `mcast_src_ip` sets the same field, `source`, so the field alone does not show that unicast was intended.
    """
    draft.written["unicast_src_ip"] = draft.written.get("source", draft.where)  # type: ignore[assignment]
    return address


def _undo_flag(field: str) -> Check:
    """Return a `check` callback that removes the opposite flag `field`: `preempt` undoes an earlier
    `nopreempt`."""

    def check(value: bool, draft: Draft) -> bool:
        draft.values.pop(field, None)
        return value

    return check


def _refuse_second_state(state: str, draft: Draft) -> str:
    """Refuse `state BACKUP` after `state MASTER`, so that MASTER wins in either order.

    The rule applies only while all `state` lines are valid. An invalid one is read as BACKUP, and has been
    reported already.
    """
    if state == "BACKUP" and draft.values.get("state") == "MASTER" and "state" not in draft.invalid:
        raise BadValue("the state is already MASTER, and stays so: remove one of the lines")
    return state


def _refuse_conflicting_version(version: int, draft: Draft) -> int:
    """Refuse a version that differs from an earlier `version` line, and version 2 after an IPv6 address."""
    values = draft.values
    # The blocks are not joined yet, so each of these fields is a list of lists.
    lists = (*values.get("virtual_addresses", ()), *values.get("unicast_peers", ()))
    first = next((entry.address for entries in lists for entry in entries), values.get("source"))
    is_ipv6 = values.get("native_ipv6") or (first is not None and first.version == 6)
    contradicts_earlier_line = version != values.get("version", version)
    if contradicts_earlier_line or (version == 2 and is_ipv6):
        raise BadValue(f"an earlier line has decided against version {version}: remove one of them")
    return version


def _add_to_vmac(later: VirtualMac, draft: Draft) -> VirtualMac:
    """Merge a second `use_vmac` line into the first, whose name and address take precedence."""
    first: VirtualMac = draft.values.get("virtual_mac", later)
    return VirtualMac(
        interface=first.interface or later.interface,
        address=first.address or later.address,
        group=first.group if later.group is None else later.group,
        netlink_notify=first.netlink_notify or later.netlink_notify,
    )


@dataclass(frozen=True, kw_only=True)
class GratuitousKeywords:
    """How often a master sends gratuitous ARP and neighbour advertisements."""

    __slots__ = ()

    garp_master_delay: int | None = keyword(
        "garp_master_delay",
        DELAY,
        unit="s",
        default=None,
        default_text="that of vrrp_garp_master_delay",
        doc="Delay of the second burst of gratuitous ARP of a new master.",
    )
    garp_master_repeat: int | None = keyword(
        "garp_master_repeat",
        COUNT,
        default=None,
        default_text="that of vrrp_garp_master_repeat",
        doc="Gratuitous ARPs of each address in a burst.",
    )
    garp_master_refresh: int | None = keyword(
        "garp_master_refresh",
        DELAY,
        unit="s",
        default=None,
        default_text="that of vrrp_garp_master_refresh",
        doc="Interval at which a master repeats its gratuitous ARP; 0: never.",
    )
    garp_master_refresh_repeat: int | None = keyword(
        "garp_master_refresh_repeat",
        COUNT,
        default=None,
        default_text="that of vrrp_garp_master_refresh_repeat",
        doc="Gratuitous ARPs of each address at each garp_master_refresh.",
    )
    garp_lower_prio_delay: int | None = keyword(
        "garp_lower_prio_delay",
        DELAY,
        unit="s",
        default=None,
        default_text="that of vrrp_garp_lower_prio_delay",
        doc="Delay of the second burst of gratuitous ARP after an advert with a lower priority.",
    )
    garp_lower_prio_repeat: int | None = keyword(
        "garp_lower_prio_repeat",
        Integer(0, 2**31 - 1, lenient=True),
        default=None,
        default_text="that of vrrp_garp_lower_prio_repeat",
        doc="Gratuitous ARPs in a burst after an advert with a lower priority.",
    )
    garp_extra: ExtraGratuitous | None = keyword(
        "garp_extra_if", ExtraGratuitousLine(), default=None, aliases=("vmac_garp_intvl",),
        doc="Interval of gratuitous ARP for addresses outside the instance's interface: on VMACs, or with"
        " `all` on any interface.",
    )  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class VrrpInstance(StateKeywords, GratuitousKeywords):
    """One virtual router. `interface` is "" for unicast without an interface."""

    # Keywords that no field declares. Each value goes into the draft under `into`, or else under its keyword.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "preempt", Flag(), default_text="on", check=_undo_flag("nopreempt"),
            doc="Take over from a master with a lower priority.",
        ),
        extra_keyword(
            "accept", Flag(), default_text="on, except in strict mode", check=_undo_flag("no_accept"),
            doc="Accept packets to the virtual addresses.",
        ),
        extra_keyword("no_accept", Flag(), doc="Drop packets to the virtual addresses."),
        extra_keyword(
            "authentication", Block(Authentication, merged=True), doc="Authentication of version 2."
        ),
        extra_keyword(
            "auth_hmac", Block(HmacAuthentication, merged=True), into="hmac", since=NEWER,
            doc="Authentication of all versions, by an HMAC after each advert.",
        ),
        extra_keyword(
            "mcast_src_ip", IpAddress(), into="source", doc="Source address of adverts, as `unicast_src_ip`."
        ),
        extra_keyword(
            "no_virtual_ipaddress", Flag(), since=NEWER,
            doc="Declare that the instance is meant to have no virtual address, so that the daemon does not "
            "report this as a problem."
        ),
        extra_keyword(
            "debug", Integer(0, 4), doc="Debug level.", no_effect_reason="keepalived does not use it either"
        ),
        extra_keyword(
            "kernel_rx_buf_size", Integer(), doc="Receive buffer.", no_effect_reason="it is large enough"
        ),
        extra_keyword(
            "linkbeat_use_polling", Flag(), deprecated="the block linkbeat_interfaces",
            doc="Poll the interface.", no_effect_reason="the kernel reports changes of interfaces",
        ),
    )  # fmt: skip

    name: str = ""
    family: Family = Family.INET
    state: str | None = keyword(
        "state",
        StateWord(),
        default=None,
        default_text="BACKUP",
        check=_refuse_second_state,
        doc="State at the start. MASTER without a priority means priority 255.",
    )
    interface: str = keyword("interface", Interface(), default="", doc="Interface of the adverts.")
    virtual_router_id: int = keyword(
        "virtual_router_id",
        Integer(1, 255),
        default=0,
        doc="Number of the virtual router on its network. Required.",
    )
    priority: int | None = keyword(
        "priority",
        Integer(1, OWNER, fallback=100),
        default=None,
        default_text="100; with state MASTER 255",
        doc="The node with the highest priority is the master; 255 is the owner of the addresses.",
    )
    advert_interval: float = keyword(
        "advert_int", Seconds(0.01, 255), default=1.0, unit="s",
        doc="Interval of adverts; version 2 needs whole seconds.",
    )  # fmt: skip
    version: int | None = keyword(
        "version",
        Integer(2, 3, lenient=True),
        default=None,
        default_text="that of vrrp_version; for IPv6 3",
        check=_refuse_conflicting_version,
        doc="Version of VRRP.",
    )
    native_ipv6: bool = keyword("native_ipv6", Flag(), default=False, doc="Use IPv6 and version 3.")
    virtual_addresses: tuple[VirtualAddress, ...] = keyword(
        "virtual_ipaddress", ADDRESS_LINES, default=(), repeated=True, doc="Addresses of the master."
    )
    excluded_addresses: tuple[VirtualAddress, ...] = keyword(
        "virtual_ipaddress_excluded", ADDRESS_LINES, default=(), repeated=True,
        doc="Addresses of the master that are not in adverts; of any family.",
    )  # fmt: skip
    virtual_routes: tuple[VirtualRoute, ...] = keyword(
        "virtual_routes", Lines(RouteLine(), list_of), default=(), repeated=True, doc="Routes of the master."
    )
    virtual_rules: tuple[VirtualRule, ...] = keyword(
        "virtual_rules", Lines(RuleLine(), list_of), default=(), repeated=True,
        doc="Routing rules of the master.",
    )  # fmt: skip
    nopreempt: bool = keyword(
        "nopreempt", Flag(), default=False, doc="Do not take over from a master with a lower priority."
    )
    preempt_delay: float = keyword(
        "preempt_delay",
        Seconds(0, 1000),
        default=0.0,
        unit="s",
        doc="Delay before this node takes over from a master with a lower priority.",
    )
    authentication: Authentication | None = None
    hmac: HmacAuthentication | None = None
    unicast_peers: tuple[UnicastPeer, ...] = keyword(
        "unicast_peer", Lines(PeerLine(), list_of), default=(), repeated=True,
        doc="Addresses of the other nodes, if there is no multicast.",
    )  # fmt: skip
    source: Address | None = keyword(
        "unicast_src_ip", IpAddress(), default=None, check=_record_unicast_source,
        doc="Source address of adverts; by default that of the interface.",
    )  # fmt: skip
    track_source: bool = keyword(
        "track_src_ip",
        Flag(),
        default=False,
        doc="Enter the state FAULT while the host does not have the source address of the adverts.",
    )
    unicast_ttl: int | None = keyword(
        "unicast_ttl", Integer(0, 255), default=None, default_text="255", doc="TTL of unicast adverts."
    )
    check_unicast_source: bool | None = keyword(
        "check_unicast_src",
        Flag(),
        default=None,
        default_text="that of vrrp_check_unicast_src",
        doc="Refuse adverts of addresses that are not peers.",
    )
    unicast_fault_no_peer: bool = keyword(
        "unicast_fault_no_peer",
        Flag(),
        default=False,
        doc="Enter the state FAULT if the instance is set up for unicast but has no `unicast_peer`.",
    )
    old_unicast_checksum: bool | None = keyword(
        "old_unicast_checksum",
        OldChecksum(),
        default=None,
        doc="Use the checksum of keepalived before 1.3.7 for unicast adverts of version 3. `never` refuses"
        " this checksum, which is otherwise detected.",
    )
    checksum_as_version_2: bool | None = keyword(
        "v3_checksum_as_v2",
        Switch(),
        default=None,
        since=NEWER,
        default_text="that of global_defs",
        doc="Leave the pseudo header out of the checksum of version 3 over IPv4.",
    )
    multicast_group: Address | None = keyword(
        "mcast_dst_ip",
        IpAddress(),
        default=None,
        default_text="that of global_defs",
        doc="Multicast group of the adverts.",
    )
    dont_track_primary: bool = keyword(
        "dont_track_primary",
        Flag(),
        default=False,
        doc="Ignore the state of the interface, unless a virtual route without `no_track` names it.",
    )
    down_timer_adverts: int | None = keyword(
        "down_timer_adverts",
        Integer(1, 100, lenient=True),
        default=None,
        default_text="that of vrrp_down_timer_adverts",
        doc="Missed adverts before a takeover.",
    )
    lower_prio_no_advert: bool | None = keyword(
        "lower_prio_no_advert",
        Switch(),
        default=None,
        default_text="that of vrrp_lower_prio_no_advert",
        doc="Do not answer adverts with a lower priority.",
    )
    higher_prio_send_advert: bool | None = keyword(
        "higher_prio_send_advert",
        Switch(),
        default=None,
        default_text="that of vrrp_higher_prio_send_advert",
        doc="When a master receives an advert with a higher priority, it sends one last advert before it "
        "becomes a backup.",
    )
    owner_ignore_adverts: bool | None = keyword(
        "owner_ignore_adverts",
        Switch(),
        default=None,
        since=NEWER,
        default_text="that of vrrp_owner_ignore_adverts",
        doc="With priority 255, ignore adverts.",
    )
    accept: bool = True
    strict_mode: bool | None = keyword(
        "strict_mode",
        Switch(),
        default=None,
        default_text="that of vrrp_strict",
        doc="Follow the RFC strictly: no authentication, and packets to the virtual addresses are dropped,"
        " unless version 3 has `accept`.",
    )
    skip_check_adv_addr: bool | None = keyword(
        "skip_check_adv_addr",
        Switch(),
        default=None,
        no_effect_reason="adverts with other addresses are accepted, and logged once",
        doc="Compare addresses only with a new master.",
    )
    promote_secondaries: bool = keyword(
        "promote_secondaries",
        Flag(),
        default=False,
        doc="When the interface's primary IPv4 address is removed, keep the subnet's other addresses.",
    )
    virtual_mac: VirtualMac | None = keyword(
        "use_vmac",
        VirtualMacLine(),
        default=None,
        check=_add_to_vmac,
        doc="Use the MAC address of the RFC, on a macvlan interface named vrrp.VRID by default.",
    )
    use_vmac_addr: bool = keyword(
        "use_vmac_addr",
        Flag(),
        default=False,
        doc="Use VMAC interfaces also for the addresses on other interfaces.",
    )
    transmit_from_base: bool = keyword(
        "vmac_xmit_base",
        Flag(),
        default=False,
        doc="With use_vmac, send the adverts from the underlying interface.",
    )
    ipvlan: Ipvlan | None = keyword(
        "use_ipvlan", IpvlanLine(), default=None, doc="Put the virtual addresses on an ipvlan interface."
    )
    vrf: str | None = keyword(
        "vrf",
        Interface(),
        default=None,
        since=NEWER,
        doc="VRF of unicast adverts, if there is no `interface`.",
    )
    notify_deleted: Script | None = keyword(
        "notify_deleted", ScriptLine(), doc="Script to run when a reload removes the instance.",
        **{**SCRIPT, "on_missing": OnMissingValue.QUIET},
    )  # fmt: skip
    notify_master_rx_lower_pri: Script | None = keyword(
        "notify_master_rx_lower_pri", ScriptLine(), doc="Script to run after an advert with lower priority.",
        **SCRIPT,
    )  # fmt: skip
    timer_expired_backup: int | None = keyword(
        "timer_expired_backup", OtherPriority(), default=None, aliases=("thread_timer_expired",), since=NEWER,
        doc="With nopreempt, a master that has stalled for so long that another node must have taken over "
        "becomes a backup. Without this keyword it stays master. The value is the highest priority of "
        "the other nodes (254 if omitted), which determines how soon they take over.",
    )  # fmt: skip
    sync_daemon_interface: str | None = keyword(
        "lvs_sync_daemon_interface", Interface(), on_duplicate=OnDuplicate.REFUSED, default=None,
        deprecated="lvs_sync_daemon in global_defs", doc="Interface of the IPVS sync daemon.",
    )  # fmt: skip
    # The fields and extra keywords that the block sets explicitly.
    written: frozenset[str] = field(default=frozenset(), compare=False, repr=False)
    where: Span | None = field(default=None, compare=False)

    @property
    def all_addresses(self) -> tuple[VirtualAddress, ...]:
        """The addresses that its master has: those in the adverts, and then the excluded ones."""
        return (*self.virtual_addresses, *self.excluded_addresses)

    @property
    def is_complete(self) -> bool:
        """Tell whether the instance can run."""
        return bool(self.virtual_router_id and (self.interface or self.unicast_peers))

    @property
    def has_own_links(self) -> bool:
        """Whether the daemon creates macvlan or ipvlan interfaces for this instance."""
        return bool(self.virtual_mac or self.ipvlan or self.use_vmac_addr)

    @property
    def has_unicast_keyword(self) -> bool:
        return bool(self.unicast_peers or self.written.intersection(UNICAST_KEYWORDS))

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the EXTRA_KEYWORDS that are needed to write this block as text, with their values."""
        if not self.accept:
            yield "no_accept", True
        if self.authentication is not None:
            yield "authentication", self.authentication
        if self.hmac is not None:
            yield "auth_hmac", self.hmac

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Complete and check the values. The parser calls this just before it builds the dataclass."""
        values = draft.values
        values["name"] = draft.head
        values["written"] = frozenset(draft.written)
        # These blocks may be repeated, so each field has one list for each block. Flatten them.
        join_blocks(
            draft, "virtual_addresses", "excluded_addresses", "virtual_routes", "virtual_rules",
            "unicast_peers",
        )  # fmt: skip
        finish_trackers(draft)  # the same for `track_*`, without repeated and undefined names
        values["accept"] = not values.get("no_accept", False)
        _set_family(draft)
        _drop_duplicates(draft)
        _check_peers(draft)
        for name in values.keys() & {"virtual_addresses", "excluded_addresses", "unicast_peers"}:
            values[name] = [replace(entry, where=None) for entry in values[name]]  # to save memory
        check_authentication(draft)
        _check_tracking(draft)
        _report_missing_settings(draft)


def _report_missing_settings(draft: Draft) -> None:
    values = draft.values
    if not values.get("virtual_addresses") and not values.get("no_virtual_ipaddress"):
        draft.report("no-vip", f"vrrp_instance {draft.head} has no virtual_ipaddress", loses=False)
    if "virtual_router_id" not in values:
        summary = f"vrrp_instance {draft.head} has no virtual_router_id: it does not run"
        draft.report("no-vrid", summary, drops_block=True, grade=Grade.MISREAD)
    elif not values.get("interface") and not values.get("unicast_peers"):
        summary = f"vrrp_instance {draft.head} has no interface: it does not run"
        draft.report("no-interface", summary, drops_block=True, grade=Grade.MISREAD)


def _set_family(draft: Draft) -> None:
    """Set the address family of the instance, and drop the virtual addresses and peers of the other family.

    `native_ipv6` means IPv6. Otherwise the first address decides, in this order: virtual addresses, the
    source address, peers, excluded addresses. Without any address the family is IPv4."""
    values = draft.values
    addresses = [entry.address for entry in values.get("virtual_addresses", ())]
    if "source" in values:
        addresses.append(values["source"])
    addresses += [peer.address for peer in values.get("unicast_peers", ())]
    addresses += [entry.address for entry in values.get("excluded_addresses", ())]
    family = family_of(addresses[0]) if addresses else Family.INET
    values["family"] = Family.INET6 if values.get("native_ipv6") else family
    for name in ("virtual_addresses", "unicast_peers"):
        for entry in values.get(name, ()):
            if family_of(entry.address) is not values["family"]:
                draft.report(
                    "wrong-family", f"{entry.address} has another family than the instance: it is left out",
                    FAMILY_ADVICE[name], field=name, at=entry.where, grade=Grade.MISREAD,
                )  # fmt: skip
        if name in values:
            values[name] = [entry for entry in values[name] if family_of(entry.address) is values["family"]]


def _drop_duplicates(draft: Draft) -> None:
    """Keep the first line of each virtual address and of each peer."""
    for name in ("virtual_addresses", "unicast_peers"):
        first_lines: dict[Address, Any] = {}
        for entry in draft.values.get(name, ()):
            if first_lines.setdefault(entry.address, entry) is not entry:
                text = f"{entry.address} is there twice: remove the second line, which is ignored"
                draft.report(
                    "duplicate-address",
                    text,
                    field=name,
                    severity=Severity.WARNING,
                    at=entry.where,
                    loses=False,
                )
        if first_lines:
            draft.values[name] = list(first_lines.values())


def _check_peers(draft: Draft) -> None:
    values = draft.values
    virtual = {
        entry.address
        for entry in (*values.get("virtual_addresses", ()), *values.get("excluded_addresses", ()))
    }
    for peer in values.get("unicast_peers", ()):
        if peer.address in virtual:
            # With `exit_class=None`, the warning does not change the exit status of `-t`.
            draft.report(
                "peer-is-virtual", f"the unicast_peer {peer.address} is a virtual address of the instance",
                "a master sends these adverts to itself: write the other node's own address",
                severity=Severity.WARNING, exit_class=None, at=peer.where,
            )  # fmt: skip


def _check_tracking(draft: Draft) -> None:
    """Drop the own interface from `track_interface`: it is tracked anyway."""
    tracked = draft.values.get("track_interface", ())
    others = [entry for entry in tracked if entry.name != draft.values.get("interface")]
    if len(others) < len(tracked):
        draft.values["track_interface"] = others
        draft.report(
            "own-interface", "track_interface has the interface of the instance, which is tracked anyway",
            field="track_interface", severity=Severity.WARNING, loses=False,
        )  # fmt: skip


def priority_of(instance: VrrpInstance) -> int:
    """Return the configured priority. Without a `priority` line it is 255 for `state MASTER`, and otherwise
    100."""
    return instance.priority or (OWNER if instance.state == "MASTER" else DEFAULT_PRIORITY)
