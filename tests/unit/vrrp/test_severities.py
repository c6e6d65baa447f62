"""The severity of a problem follows the clients of the pair."""

import contextlib
from ipaddress import ip_address

import pytest
from strategies import loaded

from keepalive_py.problem import Problem, Severity

VIP = "192.0.2.10"
CONFIG = """vrrp_script app {{
script /bin/true
{weight}
}}
vrrp_instance V {{
interface eth0
virtual_router_id 7
priority {priority}
track_script {{
app
}}
virtual_ipaddress {{
{address}
}}
{more}
}}
{top}
"""
PASSWORD = "authentication {\nauth_type PASS\nauth_pass %s\n}"
FAULT, NO_MASTER = "warning vrrp_fault", "critical vrrp_no_master"


def config(priority, weight="", more="", top="", address=VIP):
    return CONFIG.format(priority=priority, weight=weight, more=more, top=top, address=address)


@pytest.fixture
def start(mock_pair):
    async def start(a=None, b=None, **both):
        pair = await mock_pair({"a": config(101, **both, **a or {}), "b": config(100, **both, **b or {})})
        await pair.advance(10)
        return pair

    return start


async def found(pair, after=10):
    await pair.advance(after)
    for node in pair:
        node.runtime.basic.vrrp._request_status()
    await pair.advance(0.01)
    return [
        [f"{each.severity.value} {each.kind}" for each in node.runtime.components.problems()] for node in pair
    ]


@pytest.mark.slow
@pytest.mark.parametrize("more", ["", "version 3\nadvert_int 0.1", "use_vmac"])
async def test_a_fault_is_critical_only_while_no_node_is_master(start, more):
    pair = await start(more=more)
    pair["a"].fail_script("app")
    assert NO_MASTER not in str([await found(pair, 0.5) for _ in range(30)])
    assert await found(pair) == [[FAULT], []]
    pair["b"].fail_script("app", 3)
    assert await found(pair) == [[NO_MASTER, FAULT]] * 2
    assert "script app failed: exited with status 3" in pair["b"].runtime.components.problems()[0].evidence
    pair["a"].recover_script("app")
    assert await found(pair) == [[], [FAULT]]


@pytest.mark.slow
async def test_a_node_without_its_link_does_not_claim_to_know(start):
    pair = await start()
    pair["a"].fail_link("eth0")
    assert await found(pair, 60) == [[FAULT], []]
    pair["a"].fail_script("app")
    await pair.advance(5)
    pair["a"].recover_link("eth0")
    assert NO_MASTER not in str([await found(pair, 0.5) for _ in range(30)])


@pytest.mark.parametrize("weight", ["weight -2", "weight 2"])
async def test_a_failed_tracker_with_a_weight_is_a_warning(start, weight):
    pair = await start(weight=weight)
    assert await found(pair) == [[], []]
    for node in pair:
        node.fail_script("app")
    assert await found(pair) == [["warning vrrp_tracker_failed"]] * 2


@pytest.mark.slow
async def test_two_masters_are_critical_and_another_cluster_is_not(start):
    pair = await start({"more": PASSWORD % "one"}, {"more": PASSWORD % "two"})
    assert await found(pair) == [["critical vrrp_advert_refused"]] * 2
    await pair["b"].reload(config(100, more=PASSWORD % "two", address="192.0.2.11"))
    assert await found(pair) == [["warning vrrp_advert_refused"]] * 2


async def test_a_backup_of_another_cluster_has_no_master(start):
    pair = await start(b={"address": "192.0.2.11"})
    assert (await found(pair))[1] == ["critical vrrp_foreign_router"]


@pytest.mark.slow
async def test_an_expected_fault_is_a_note_and_hides_no_outage(start):
    pair = await start(top="global_defs {\nexpected_problem vrrp_fault V\n}")
    pair["b"].fail_script("app")
    assert await found(pair) == [[], ["note vrrp_fault"]]
    pair["a"].fail_script("app")
    assert await found(pair) == [[NO_MASTER, "note vrrp_fault"]] * 2
    await pair["a"].reload(config(101))
    assert (await found(pair))[0] == [NO_MASTER, FAULT]


@pytest.mark.parametrize(
    ("line", "where", "is_note"),
    [
        (["k"], "anywhere", True),
        (["k", "x", "V"], "vrrp_instance V", True),
        (["k", "TCP 192.0.2.1:80"], "TCP 192.0.2.1:80", True),
        (["k", "V"], "vrrp_instance W", False),
        (["k", "V"], "vrrp_instance V and 2 more", False),
        (["other"], "", False),
    ],
)
def test_which_problems_a_line_expects(line, where, is_note):
    marked = Problem("k", "it fails", where).unless_expected([line])
    assert (Problem.from_json(marked.as_json()).severity is Severity.NOTE) == is_note


@pytest.mark.slow
@pytest.mark.parametrize(("line", "severity"), [("nat_mask 255.0.0.0", "note"), ("priorty 5", "warning")])
async def test_a_line_that_loses_nothing_is_a_note(start, line, severity):
    pair = await start()
    with contextlib.suppress(RuntimeError):  # its refusal shows what the confirmation accepts
        await pair["a"].reload(config(101, more=line))
    await pair["a"].reload(config(101, more=line), confirm=True)
    assert await found(pair) == [[f"{severity} unknown_keyword"], []]


@pytest.mark.parametrize(
    ("text", "line", "advice"),
    [
        (config(1, more=f"unicast_peer {{\n192.0.2.2\n{VIP}\n}}"), 17, "the other node's own address"),
        (config(1, address=f"{VIP}\n2001:db8::10"), 14, "virtual_ipaddress_excluded"),
    ],
)
def test_a_wrong_address_is_named_at_its_own_line(text, line, advice):
    (diagnostic,) = (each for each in loaded(text).diagnostics if each.code != "script-security")
    assert diagnostic.subject.line == line
    assert advice in diagnostic.notes[0]


@pytest.mark.slow
async def test_an_address_that_the_kernel_refuses_does_not_cost_the_others(start):
    pair = await start()
    extra = ip_address("2001:db8::100")
    for node in pair:
        node.network.machine.refused.add(extra.packed)
    line = f"virtual_ipaddress_excluded {{\n{extra}/64\n}}"
    for name, priority in (("b", 100), ("a", 101)):
        assert await pair[name].reload(config(priority, more=line))
    assert await found(pair, 30) == [["warning vrrp_host_refused"]] * 2
    assert [holds(node, VIP) for node in pair] == [True, False]
    pair["b"].network.machine.refused.clear()
    await pair.advance(15)
    assert [holds(node, VIP) and holds(node, extra) for node in pair] == [False, True]


def holds(node, address):
    return any(str(entry.address) == str(address) for entry in node.network.machine.addresses.values())


async def test_a_master_is_told_why_a_weight_does_not_move_its_address(start):
    pair = await start(weight="weight -50", more="nopreempt")
    pair["a"].fail_script("app")
    assert await found(pair) == [["warning vrrp_tracker_failed"], []]
    assert "no `nopreempt`; remove the weight" in pair["a"].runtime.components.problems()[0].remedy
