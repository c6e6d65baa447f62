"""Files of BIRD and FRR as people write them for anycast, and the lines of `bgp_announcer` for each."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Router:
    """`text` is a `string.Template`; without it the file is rendered. `lowers_preference`: it treats
    `kadrain` as the manual says."""

    kind: str
    interface: str
    text: str = ""
    lowers_preference: bool = False


def bird(protocols, export):
    return f"""
router id $router_id;
protocol device {{ }}
{protocols}
$bird_protocols
template bgp anycast {{
    connect delay time 1;
    connect retry time 2;
    $family {{ $bird_import export {export}; }};
}}
$bird_sessions
"""


def bird_filter(condition, first=""):
    return f"""filter {{
    $bird_tag
    $bird_local_routes
    {first}
    if {condition} then accept;
    reject;
}}"""


def frr(lines, policies="", options=""):
    return f"""
{policies}
$frr_policies
router bgp $own_as
 bgp router-id $router_id
 no bgp ebgp-requires-policy
 {options}
 $frr_sessions
 address-family $family unicast
  $frr_family_lines
  {lines}
 exit-address-family
"""


# The parts of a file that depend on the network, for one switch that sends nothing.
IN_ONE_RACK = {
    "own_as": "65101",
    "bird_protocols": "",
    "bird_import": "import none;",
    "bird_sessions": "protocol bgp uplink from anycast { local $own as 65101; neighbor $switch as 65000; }",
    "bird_tag": "",
    "bird_local_routes": "",
    "bird_prepend": "bgp_path.prepend(65101);",
    "frr_policies": "",
    "frr_sessions": """no bgp default ipv4-unicast
 neighbor $switch remote-as 65000
 neighbor $switch update-source $own
 neighbor $switch timers connect 2""",
    "frr_family_lines": "neighbor $switch activate",
    "frr_prepend": "set as-path prepend 65101 65101",
    "frr_tag": "",
    "community": "",
}

NETWORKS = "network $vip/$bits\n  network $bystander/$bits"
FROM_LO = 'protocol direct { $family; interface "lo"; }'
EVERYTHING = bird_filter("true")
IN_PREFIX = bird_filter("net ~ [ $prefix+ ]")
BY_PREFIX = """
$ip prefix-list VIPS permit $prefix le $bits
route-map ANYCAST permit 10
 match $ip address prefix-list VIPS
 $frr_tag
"""
BY_INTERFACE = "route-map ANYCAST permit 10\n match interface lo\n $frr_tag\n"
REDISTRIBUTE = "redistribute connected route-map ANYCAST"
FRR_DRAIN = """
route-map ANYCAST permit 5
 match interface kadrain
 set community $community graceful-shutdown
 set local-preference 0
 $frr_prepend
"""
BIRD_DRAIN = '\nprotocol direct vips_drain { $family; interface "kadrain"; }'
BIRD_LOWER = """if proto = "vips_drain" then {
        bgp_community.add((65535, 0));
        bgp_local_pref = 0;
        $bird_prepend
    }"""
BIRD_FILTER = bird_filter("net ~ [ $prefix+ ]", BIRD_LOWER)

ROUTERS = {
    "bird-rendered": Router("bird", "kavip", lowers_preference=True),
    "frr-network": Router("frr", "lo", frr(NETWORKS)),
    "bird-direct-lo": Router("bird", "lo", bird(FROM_LO, EVERYTHING)),
    "frr-connected": Router("frr", "lo", frr("redistribute connected")),
    "bird-direct-all": Router("bird", "lo", bird("protocol direct { $family; }", IN_PREFIX)),
    "frr-rendered": Router("frr", "kavip", lowers_preference=True),
    "frr-prefix-list": Router("frr", "kavip", frr(REDISTRIBUTE, BY_PREFIX)),
    "bird-own-interface": Router(
        "bird",
        "anycast0",
        bird('protocol direct { $family; interface "anycast*"; }', bird_filter("source = RTS_DEVICE")),
    ),
    "frr-match-lo": Router("frr", "lo", frr(REDISTRIBUTE, BY_INTERFACE)),
    "bird-with-drain": Router("bird", "lo", bird(FROM_LO + BIRD_DRAIN, BIRD_FILTER), lowers_preference=True),
    "frr-with-drain": Router(
        "frr", "lo", frr(REDISTRIBUTE, FRR_DRAIN + BY_INTERFACE), lowers_preference=True
    ),
}
# These export the address whatever the node does with it.
UNCONDITIONAL = {
    "frr-no-import-check": Router("frr", "lo", frr(NETWORKS, options="no bgp network import-check")),
    "bird-static": Router(
        "bird", "lo", bird(FROM_LO + "\nprotocol static { $family; route $vip/$bits blackhole; }", "all")
    ),
}

SWITCH = """
router id 10.2.0.254;
protocol device { }
protocol kernel { $family { export all; }; merge paths on; }
template bgp node {
    local $switch as 65000;
    passive;
    graceful restart off;
    error wait time 1, 2;
    $family {
        import filter {
            if net !~ [ $prefix+ ] then reject;
            if (65535, 0) ~ bgp_community then bgp_local_pref = 0;
            accept;
        };
        export none;
    };
}
"""
