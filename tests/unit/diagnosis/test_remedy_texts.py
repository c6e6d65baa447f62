"""The texts of remedies, and that each command for a critical problem has a test that runs it."""

import ast
import re
from ipaddress import ip_address
from pathlib import Path

import pytest
from lab.remedies import CASES
from lab.site import service
from strategies import loaded

from keepalive_py.diagnosis import ftp
from keepalive_py.diagnosis.evidence import POSSIBLE_CAUSES
from keepalive_py.diagnosis.network_remedies import MAX_ROUTES, routes_command
from keepalive_py.diagnosis.services import services_of
from keepalive_py.diagnosis.setup_checks import table_finding
from keepalive_py.problem import Problem

ROOT = Path(__file__).parents[3]
# A command that changes something, or a function that returns one.
COMMAND = re.compile(
    r"""(^|['"`]|[:;] )(sysctl -w|ip (-\S+ )?\w+ (add|del|replace|change|set)"""
    r"|nft (add|insert|delete)|ip6?tables -"
    r"|modprobe |systemctl (re)?start|keepalive-ctl (reload(?! --preview)|undrain|clean-up|toa load))"
    r"|(?<!route)_command\b|accepting_remedy\b|remedies\.add_"
)
CRITICAL = re.compile(r"CRITICAL|\b_?critical\(|self\._failed\(")
# The kinds whose commands other tests than those of CASES run.
ELSEWHERE = {
    "hold_overruled": "unit/daemon/test_life_cycle.py::test_a_hold_yields_to_a_fight_that_was_not_taken_back",
    "conntrack_full": "kernel/test_remedies_ipvs.py::test_the_command_for_a_full_conntrack_table_makes_room",
    "udp_dropped": "unit/dataplane/test_fullnat_kernel.py::test_problems_come_from_the_kernel_in_use",
}
# These share a function with a critical problem or a command, but are never both.
NOT_BOTH = {
    "icmp_lost", "local_address_filtered", "loopback_server", "no_server", "second_owner",
    "server_announces_arp", "server_silent",
}  # fmt: skip


def definitions():
    """Yield the functions and constants of the package, each with its name and its text."""
    for path in (ROOT / "keepalive_py").rglob("*.py"):
        text = path.read_text()
        if re.search("(?i)problem|remed", text):
            lines = text.splitlines()
            tree = ast.parse(text)
            methods = [node for outer in tree.body if isinstance(outer, ast.ClassDef) for node in outer.body]
            for node in (*tree.body, *methods):
                if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.AnnAssign):
                    name = getattr(node, "name", None) or ast.unparse(node.target)
                    yield name, "\n".join(lines[node.lineno - 1 : node.end_lineno])


def critical_kinds_with_commands():
    """Return the kinds in each definition that makes a critical problem, and has or names a command."""
    found = list(definitions())
    with_command = {
        name for name, text in found if "remedy" in name.lower() and name != "remedy" and COMMAND.search(text)
    }
    kinds = set()
    for _, text in found:
        own = re.findall(r'(?:Problem\(|kind = |Step\.\w+,(?:\s+role,)?)\s*"([a-z_]+)"', text)
        if own and (COMMAND.search(text) or with_command.intersection(re.findall(r"\w+", text))):
            kinds.update(own if CRITICAL.search(text) else POSSIBLE_CAUSES.intersection(own))
    return kinds


@pytest.mark.slow
def test_each_critical_problem_with_a_command_has_a_case():
    kinds = critical_kinds_with_commands()
    assert {
        "forwarding_off",
        "no_tunnel",
        "server_answers_arp",
    } <= kinds  # the search works
    tested = {case.kind for case in CASES.values()} | ELSEWHERE.keys()
    assert kinds - tested == NOT_BOTH, "add a case to tests/lab/remedies.py"
    for test in ELSEWHERE.values():
        file, _, name = test.partition("::")
        assert f"def {name}(" in (ROOT / "tests" / file).read_text()


@pytest.mark.parametrize(
    ("remedy", "expected"),
    [
        (
            "ip address del A dev lo; ip address add B dev lo",
            "@ip address del A dev lo; @ip address add B dev lo",
        ),
        ("FULLNAT needs it, run `sysctl -w a=1`", "FULLNAT needs it, run `@sysctl -w a=1`"),
        ("on the server: sysctl -w a=1; ip link set b up", None),
        (
            "on the server: ip route add A; or here: nft add B",
            "on the server: ip route add A; or here: @nft add B",
        ),
        ("run `sysctl -w net.netfilter.nf_conntrack_max=9` on the host", None),
        ("keepalive-ctl reload", None),
    ],
)
def test_commands_for_this_node_are_directed_into_its_namespace(remedy, expected):
    directed = Problem("kind", "what", remedy=remedy).in_namespace("a b")
    assert directed.remedy == (expected or remedy).replace("@", "ip netns exec 'a b' ")
    assert directed.in_namespace("a b") == directed


def test_many_scattered_local_addresses_do_not_make_an_endless_remedy():
    addresses = [ip_address("10.0.0.0") + 2 * number for number in range(100)]
    assert routes_command(addresses, "NODE").count("ip route") == MAX_ROUTES


@pytest.mark.parametrize("kind", ["config_on_hold", "reload_refused", "reload_pending", "table_unknown"])
def test_a_missing_service_does_not_ask_for_a_reload_that_would_fail_or_undo_a_rollback(kind):
    config = loaded(service("NAT")).config
    (missing,) = services_of(config, config.virtual_servers)
    finding = table_finding(missing, {}, "ipvs", [Problem(kind, "what")], has_daemon=True)
    assert "keepalive-ctl reload" not in finding.problem.remedy


REPLICATION = "session_replication {\nmember 10.2.0.1\nmember 10.2.0.2\ncertificate /c\nkey /k\n}\n"


@pytest.mark.parametrize(
    ("dataplane", "method", "has_module", "more", "remedies"),
    [
        ("ipvs", "NAT", False, "", ["modprobe ip_vs_ftp"]),
        ("ipvs", "NAT", True, "", []),
        ("ipvs", "NAT", True, REPLICATION, ["let clients connect again"]),
        ("ipvs", "FNAT", True, REPLICATION, ["use NAT for passive FTP", "let clients connect again"]),
        ("ipvs", "DR", False, REPLICATION, []),
        ("dpvs", "FNAT", False, "", ["use DR or TUN"]),
    ],
)
def test_each_limit_of_ftp_has_its_own_remedy(
    monkeypatch, tmp_path, dataplane, method, has_module, more, remedies
):
    (tmp_path / "ip_vs_app").write_text(
        "prot port    usecnt name\n" + "TCP  21      0       ftp\n" * has_module
    )
    monkeypatch.setattr(ftp, "thread_net", lambda: tmp_path)
    config = loaded(service(method, port=21).replace("100 80", "100 21") + more).config
    problems = ftp.ftp_problems(config, dataplane)
    assert [
        problem.remedy[: len(start)] for problem, start in zip(problems, remedies, strict=True)
    ] == remedies
