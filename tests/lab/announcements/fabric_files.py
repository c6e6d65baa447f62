"""The kinds of network with two switches, and the files of the routing daemons for each."""

from __future__ import annotations

from dataclasses import dataclass
from string import Template

SWITCHES = (1, 2)
SWITCH_AS = 65000
COMMUNITY = (65000, 100)

BIRD_BASE = """
protocol kernel { $family { export where source = RTS_BGP; }; merge paths on; }
protocol bfd { interface "*" { interval 300 ms; multiplier 5; }; }
"""
BIRD_SESSION = "direct; bfd on; graceful restart off; error wait time 1, 2;"
SWITCH = """
router id 10.2.0.25$number_of_switch;
protocol device { }
protocol static { $family; route $default blackhole; }
protocol radv {
    interface "node*" { min ra interval 3; max ra interval 4; min delay 1; default lifetime 0; };
}
filter from_node {
    if (65535, 0) ~ bgp_community then bgp_local_pref = 0;
    if net ~ [ $local_range+ ] then accept;
    if net ~ [ $prefix+ ] && $condition then accept;
    reject;
}
filter from_mate {
    if net.len = 0 then reject;
    bgp_med = 10;
    accept;
}
"""
UPLINK = """
    uplink up{switch} {{
        interface eth{switch}
        neighbour {address}
    }}
"""
PEER = """
    peer switch{switch}-{family} {{
        address {address}
        local {own}
        remote_as 65000
        uplink up{switch}
    }}
"""
FRR_LOCAL_ROUTES = """
$ip prefix-list LOCAL permit {local_range} le $bits
$ip prefix-list NO-LOCAL-ADDRESS seq 5 deny {local_range} ge $bits
$ip prefix-list NO-LOCAL-ADDRESS seq 10 permit any
route-map LOCAL permit 10
 match $ip address prefix-list LOCAL
exit"""


@dataclass(frozen=True)
class Fabric:
    """`numbering` is "shared" for one AS of all nodes, "own" for one AS of each, or "internal" for iBGP.
    `sessions` is "single", "dual" for a further session in the other family, or "unnumbered".
    `needs_community`: the switches accept a virtual address only with COMMUNITY. `has_static_default`: the
    rendered file imports no default route. `has_agent`: each node has a wildcard listener."""

    numbering: str = "shared"
    sessions: str = "single"
    needs_community: bool = False
    has_static_default: bool = False
    has_agent: bool = False
    replicates: bool = False
    checks_via_service: bool = False


def end_of_uplink(family, switch, number, end):
    """The switch has the end 1, and the node the end 2."""
    return f"10.1{switch}.{number}.{end}" if family == 4 else f"fd1{switch}:{number}::{end}"


class FabricFiles:
    """Its results are templates, which the site fills."""

    def __init__(self, setup, fabric, *, is_rendered_by_release):
        self.setup = setup
        self.fabric = fabric
        self.families = (4, 6) if fabric.sessions == "dual" else (setup.family,)
        self.local_range = self._by_family("10.200.0.0/16", "fd00:200::/32")
        self._other_family = self._by_family(6, 4)
        self._is_rendered_by_release = is_rendered_by_release

    def _by_family(self, four, six):
        return four if self.setup.family == 4 else six

    def _as_of(self, number):
        return {"shared": 65101, "own": 65100 + number, "internal": SWITCH_AS}[self.fabric.numbering]

    def _bird_neighbour(self, family, switch, number, end, interface):
        if self.fabric.sessions == "unnumbered":
            return f"fe80::{end} % '{interface}'"
        return end_of_uplink(family, switch, number, end)

    @property
    def _bird_next_hop(self):
        if self.fabric.sessions == "unnumbered" and self.setup.family == 4:
            return "next hop self; extended next hop on;"
        return "next hop self;"

    def switch_file(self, switch, mate, without_default):
        """`mate` is the address of the other switch. The nodes in `without_default` get no default route."""
        text = SWITCH + BIRD_BASE
        text += f"""protocol bgp mate {{
            local as {SWITCH_AS}; neighbor {mate} as {SWITCH_AS};
            direct; med metric on; connect delay time 1; connect retry time 1; error wait time 1, 2;
            $family {{ import filter from_mate; export all; next hop self; }};
        }}\n"""
        for number in range(1, self.setup.nodes + 1):
            sends_default = number not in without_default
            export = "all" if sends_default else "where net.len > 0"
            for family in self.families:
                policy = f"import filter from_node; export {export}; {self._bird_next_hop}"
                if family != self.setup.family:
                    policy = "import none; export none;"
                text += f"""protocol bgp node{number}_{family} {{
                    local as {SWITCH_AS};
                    neighbor {self._bird_neighbour(family, switch, number, 2, f"node{number}")}
                        as {self._as_of(number)};
                    {BIRD_SESSION} passive; med metric on;
                    {"rr client;" if self.fabric.numbering == "internal" else ""}
                    ipv{family} {{ {policy} }};
                }}\n"""
        return Template(text).safe_substitute(
            number_of_switch=switch,
            default=self._by_family("0.0.0.0/0", "::/0"),
            local_range=self.local_range,
            condition=f"{COMMUNITY} ~ bgp_community" if self.fabric.needs_community else "true",
        )

    def node_parts(self, number):
        """Return the parts of a node's files that depend on the network."""
        local_interface = "eth0"
        if self.fabric.replicates:
            local_interface = "lo" if self.fabric.checks_via_service else ""
        return {
            "own_as": self._as_of(number),
            "local_interface": local_interface,
            "for_rendering": self._lines_for_rendering(number),
            **self._bird_parts(number),
            **self._frr_parts(number),
        }

    def _local_routes(self, number):
        return (self._by_family(f"10.200.{number}.0/24", f"fd00:200:{number}::/48"), self.local_range)

    def _bird_parts(self, number):
        fabric = self.fabric
        protocols = BIRD_BASE
        local_routes = ""
        if fabric.replicates:
            routes = "".join(f'route {route} via "kalocal"; ' for route in self._local_routes(number))
            protocols += f"protocol static local_routes {{ $family; {routes}}}\n"
            local_routes = 'if proto = "local_routes" then accept;'
            local_routes += f" if net ~ [ {self.local_range}+ ] then reject;"
        sessions = ""
        for switch in SWITCHES:
            for family in self.families:
                neighbour = self._bird_neighbour(family, switch, number, 1, f"eth{switch}")
                lines = f"local as {self._as_of(number)}; neighbor {neighbour} as {SWITCH_AS}; {BIRD_SESSION}"
                if family == self.setup.family:
                    sessions += f"protocol bgp tor{switch} from anycast {{ {lines} }}\n"
                else:
                    lines += " connect delay time 1; connect retry time 2;"
                    lines += f" ipv{family} {{ import all; export none; }};"
                    sessions += f"protocol bgp other{switch} {{ {lines} }}\n"
        is_internal = fabric.numbering == "internal"
        return {
            "bird_protocols": protocols,
            "bird_import": f"import all; {self._bird_next_hop}",
            "bird_sessions": sessions,
            "bird_tag": f"bgp_community.add({COMMUNITY});" if fabric.needs_community else "",
            "bird_local_routes": local_routes,
            "bird_prepend": "" if is_internal else f"bgp_path.prepend({self._as_of(number)});",
        }

    def _frr_parts(self, number):
        """With two families, FRR's default activates IPv4 also on the session of IPv6."""
        fabric = self.fabric
        own_as = self._as_of(number)
        community = "{}:{}".format(*COMMUNITY) if fabric.needs_community else ""
        tags_by_neighbour = fabric.needs_community and "$frr_tag" not in self.setup.file.text
        policies = ["bfd", " profile fast", "  detect-multiplier 5", " exit", "exit"]
        sessions = ["coalesce-time 0"]
        family_lines = []
        other_family_lines = []
        for switch in SWITCHES:
            for family in self.families:
                if fabric.sessions == "unnumbered":
                    peer = f"eth{switch}"
                    sessions.append(f"neighbor {peer} interface v6only remote-as {SWITCH_AS}")
                else:
                    peer = end_of_uplink(family, switch, number, 1)
                    sessions.append(f"neighbor {peer} remote-as {SWITCH_AS}")
                for setting in ("timers connect 2", "bfd", "bfd profile fast"):
                    sessions.append(f"neighbor {peer} {setting}")
                if family != self.setup.family:
                    other_family_lines.append(f"neighbor {peer} activate")
                    continue
                family_lines.append(f"neighbor {peer} activate")
                if tags_by_neighbour:
                    family_lines.append(f"neighbor {peer} route-map TAG out")
                if fabric.replicates:
                    family_lines.append(f"neighbor {peer} prefix-list NO-LOCAL-ADDRESS out")
        if other_family_lines:
            sessions += [f"address-family ipv{self._other_family} unicast", *other_family_lines]
            sessions.append("exit-address-family")
        if tags_by_neighbour:
            policies += [
                "route-map TAG permit 10",
                f" set community {community} additive",
                "exit",
            ]
        if fabric.replicates:
            policies += [f"$ip route {route} kalocal" for route in self._local_routes(number)]
            policies.append(FRR_LOCAL_ROUTES.format(local_range=self.local_range))
            family_lines.append("redistribute static route-map LOCAL")
        is_internal = fabric.numbering == "internal"
        return {
            "frr_policies": "\n".join(policies),
            "frr_sessions": "\n ".join(sessions),
            "frr_family_lines": "\n  ".join(family_lines),
            "community": community,
            "frr_tag": f"set community {community}" if community else "",
            "frr_prepend": "" if is_internal else f"set as-path prepend {own_as} {own_as}",
        }

    def _lines_for_rendering(self, number):
        fabric = self.fabric
        lines = [f"local_as {self._as_of(number)}", "router_id $router_id", "bfd_multiplier 5"]
        if fabric.needs_community:
            lines.append("community {}:{}".format(*COMMUNITY))
        if fabric.sessions == "dual":
            lines.append(f"prefix {self._by_family('2001:db8::/64', '192.0.2.0/24')}")
        if fabric.numbering == "internal" and self._is_rendered_by_release:
            lines.append("drain_prepend 0")  # as its manual asks
        if not fabric.has_static_default:
            lines.append("learn_default_route")
        for switch in SWITCHES:
            lines.append(
                UPLINK.format(switch=switch, address=end_of_uplink(self.setup.family, switch, number, 1))
            )
            for family in self.families:
                address, own = (end_of_uplink(family, switch, number, end) for end in (1, 2))
                lines.append(PEER.format(switch=switch, family=family, address=address, own=own))
        return "\n".join(lines)
