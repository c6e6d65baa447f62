"""What `keepalive-ctl render` says beside the file."""

import re

import pytest

from keepalive_py.cli import ctl

TEXT = """
bgp_announcer {{
    prefix 192.0.2.0/24
    local_as 65000
    router_id 10.0.1.2
    uplink left {{
        interface eth1
        {line}
    }}
    peer tor {{
        address 10.0.1.1
        local 10.0.1.2
        remote_as 65000
    }}
}}
"""


@pytest.mark.slow
@pytest.mark.parametrize(("line", "is_direct"), [("", False), ("neighbour 10.0.1.1", True)])
def test_a_switch_whose_bfd_the_node_would_miss_has_a_note(tmp_path, capsys, line, is_direct):
    file = tmp_path / "keepalived.conf"
    file.write_text(TEXT.format(line=line))
    assert ctl.main(["render", "bird", "-f", str(file)]) == 0
    assert ("    direct;" in capsys.readouterr().out) == is_direct
    assert ctl.main(["render", "bird", "-f", str(file), "--switch", "tor"]) == 0
    assert ("neighbour 10.0.1.1" in capsys.readouterr().err) != is_direct


def node_text(n, rest=""):
    """Return the file of node `n`, which has another address of the switch than the other nodes."""
    peers = "".join(
        f"peer {name} {{\naddress {network}1\nlocal {network}2\nremote_as 65000\nuplink left\n}}\n"
        for name, network in (("tor", f"10.1.{n}."), ("tor6", f"fd00:1:{n}::"))
    )
    return (
        "bgp_announcer {\nprefix 192.0.2.0/24\nprefix 2001:db8::/64\nlocal_as 65101\n"
        f"uplink left {{\ninterface eth1\n}}\n{peers}}}\n"
        "session_replication {\nmember 10.3.0.1\nmember 10.3.0.2\ncertificate /c.pem\nkey /c.key\n"
        f"local_range 10.200.0.0/16\nlocal_range fd00:200::/32\n}}\n{rest}"
    )


@pytest.fixture
def run(tmp_path, capsys):
    def run(text, words, status=0):
        file = tmp_path / "keepalived.conf"
        file.write_text(text)
        assert ctl.main(["render", *words.split(), "-f", str(file)]) == status
        return capsys.readouterr()

    return run


def groups(**addresses):
    return "".join(f"local_address_group {name} {{\n{each}\n}}\n" for name, each in addresses.items())


SERVICE = """
virtual_server 192.0.2.10 80 {
    lb_algo rr\nlb_kind FNAT\nladdr_group_name node1\nprotocol TCP\nreal_server 10.3.0.11 80 {\n}
}
"""


@pytest.mark.parametrize("kind", ["bird", "frr", "gobgp", "exabgp"])
def test_a_shared_file_exports_the_first_group_of_a_family_and_not_the_other_nodes_groups(run, kind):
    all_groups = groups(node1="10.200.1.1", node2="10.200.2.1", six="fd00:200:1::1", far="10.9.9.9")
    out, err = run(node_text(1, all_groups + SERVICE), kind)
    assert [each in out for each in ("10.200.1.1/32", "fd00:200:1::1/128")] == [True, True]
    assert [each in out for each in ("10.200.2.1", "10.9.9.9")] == [False, False]
    assert "no service uses the local_address_group node2, so" in err


def test_several_groups_of_a_family_without_services_are_named(run):
    all_groups = groups(node1="10.200.1.1", six1="fd00:200:1::1", six2="fd00:200:2::1")
    assert "routes for all of the groups six1, six2;" in run(node_text(1, all_groups + SERVICE), "bird").err


@pytest.mark.parametrize("kind", ["bird", "frr"])
def test_each_node_renders_the_same_file_for_a_switch(run, kind):
    def rendered_on(n, others, mates):
        options = [f"--node 10.1.{each}.2 --node fd00:1:{each}::2" for each in others]
        options += [
            f"--mate 10.0.0.{each} --upstream 10.8.0.{each} --servers 10.{each}.0.0/24" for each in mates
        ]
        return run(node_text(n), f"{kind} --switch tor {' '.join(options)}")

    first = rendered_on(1, (2, 3), (4, 5))
    assert first == rendered_on(3, (3, 2, 1), (5, 4))
    assert "fd00:1:1::2" in first.out
    assert set(rendered_on(2, (3,), (4, 5)).out.splitlines()) < set(first.out.splitlines())


def test_a_switch_gets_no_family_that_only_one_node_would_have(run):
    out, err = run(node_text(1), "bird --switch tor --node 10.1.2.2")
    assert ("fd00" in out, "lacks the sessions of IPv6" in err) == (False, True)
    assert "fewer addresses" in run(node_text(1), "bird --switch tor --switch tor6 --node 10.1.2.2").err
    assert "set --router-id" in run(node_text(1), "bird --switch tor6 --node fd00:1:2::2").err


def test_peers_without_an_uplink_are_one_switch_only_if_both_are_named(run):
    text = node_text(1).replace("uplink left\n", "")
    assert "with a second --switch" in run(text, "bird --switch tor --node fd00:1:2::2", status=1).err
    assert "node_fd00_1_2__2" in run(text, "bird --switch tor --switch tor6 --node fd00:1:2::2").out
    other_as = text.replace("65000", "65001", 1)
    assert "are not one switch" in run(other_as, "bird --switch tor --switch tor6", status=1).err


@pytest.fixture(params=["bird", "frr"])
def switch_id(run, request):
    def rendered(text, options):
        return re.search(r"router.id ([\d.]+)", run(text, f"{request.param} --switch {options}").out)[1]

    return rendered


@pytest.mark.parametrize("options", ["tor", "tor6", "tor --mate 10.0.0.2"])
def test_the_router_id_of_a_switch_does_not_depend_on_the_node(switch_id, options):
    assert switch_id(node_text(1), options) == switch_id(node_text(2), options)
    assert switch_id(node_text(1), f"{options} --router-id 10.0.0.1") == "10.0.0.1"


def test_two_switches_of_a_node_differ_in_their_ids_and_keep_them_when_they_become_mates(switch_id):
    other = "peer other {\naddress 10.2.1.1\nlocal 10.2.1.2\nremote_as 65000\n}\n"
    text = node_text(1).replace("peer tor {", other + "peer tor {")
    assert switch_id(text, "other") != switch_id(text, "tor") == switch_id(text, "tor --mate 10.0.0.2")


def test_mates_that_their_nodes_name_alike_differ_in_their_ids(switch_id):
    first = switch_id(node_text(1), "tor --mate 10.0.0.2")
    assert first != switch_id(node_text(2), "tor --mate 10.0.0.1")
    assert first == switch_id(node_text(1), "tor --mate fd00::2 --mate 10.0.0.2")
    of_three = {
        switch_id(node_text(1), f"tor --mate 10.0.0.{a} --mate 10.0.0.{b}") for a, b in ("12", "13", "23")
    }
    assert len(of_three) == 3


def test_the_router_id_does_not_depend_on_the_order_of_the_peers(switch_id):
    assert switch_id(node_text(1), "tor6 --switch tor") == switch_id(node_text(1), "tor --switch tor6")


@pytest.mark.parametrize("wrong", ["0.0.0.0", "fd00::1"])
def test_an_impossible_router_id_is_refused(run, wrong):
    assert "is no router id" in run(node_text(1), f"bird --switch tor --router-id {wrong}", status=1).err


def test_only_a_switch_without_a_given_router_id_has_the_note(run):
    assert "set --router-id" in run(node_text(1), "bird --switch tor").err
    assert "--router-id" not in run(node_text(1), "bird --switch tor --router-id 10.0.0.1").err
