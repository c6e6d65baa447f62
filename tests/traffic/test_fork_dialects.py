"""Files that were written for the keepalived of Alibaba and of DPVS."""

from lab.chain import CHECK, ask, both, service

from keepalive_py.lab.waiting import equal, eventually

ADDRESS, OTHER = both("192.0.2.50"), "192.0.2.51"


def bound(chain):
    return {each.partition("/")[0] for each in chain.node.addresses("lo")} & {*ADDRESS.values(), OTHER}


def expect(chain, *addresses):
    equal(lambda: bound(chain), set(addresses), within=30, what=chain.daemon.tail)


def test_vip_bind_dev_follows_the_quorums_of_an_address(chain):
    def block(head, name, version=4):
        return service(version, 0, "alpha", "vip_bind_dev lo", head=head, weights={name: 1}, each=CHECK)

    blocks = [block(f"{ADDRESS[4]} 80", "a"), block(f"{ADDRESS[6]} 80", "a", 6), block("group g", "b")]
    group = f"virtual_server_group g {{\n{ADDRESS[4]} 81\n{OTHER} 81\n}}\n"
    chain.node.add_addresses("lo", OTHER)  # as a keepalived leaves it
    chain.run(group, *blocks)
    expect(chain, *ADDRESS.values(), OTHER)
    assert [ask(chain.connect(address))[0] for address in ADDRESS.values()] == ["a", "a"]
    chain.node.sysctl("net.ipv4.ip_forward", 0)
    expect(chain, ADDRESS[6])
    chain.node.sysctl("net.ipv4.ip_forward", 1)
    expect(chain, *ADDRESS.values(), OTHER)
    chain.stop_server("b")
    expect(chain, *ADDRESS.values())
    chain.node.request("addr", "del", index=chain.node.index("lo"), address=ADDRESS[4], prefixlen=32)
    expect(chain, *ADDRESS.values())
    chain.ctl("drain", "--node", "--wait", "30s")
    assert bound(chain) == set()
    chain.ctl("undrain", "--node")
    expect(chain, *ADDRESS.values())
    chain.daemon.kill()
    chain.run(blocks[0], block(f"{OTHER} 80", "a").replace("dev lo", "dev missing0"))
    expect(chain, ADDRESS[4])
    assert "missing0" in eventually(
        lambda: chain.problems().get("vip_not_bound"), within=30, what="a problem"
    )
    chain.daemon.stop()
    expect(chain)


def test_a_list_of_commands_runs_to_its_end_and_failures_are_logged(chain, tmp_path):
    line = f'quorum_up " touch {tmp_path}/a; /bin/false;mv {tmp_path}/a {tmp_path}/b;"'
    chain.run(service(4, 80, line))
    eventually((tmp_path / "b").exists, within=30, what=chain.daemon.tail)
    assert [line for line in chain.daemon.lines() if "false` failed: exit status 1" in line]


def test_what_is_not_implemented_is_a_problem_while_the_file_has_it(chain):
    chain.run("tunnel_group far {\n}\n", service(4, 80, "cps 100", "quic", "colour red"))
    problems = chain.problems()
    for word in ("tunnel_group", "cps", "are not limited", "quic"):
        assert word in problems["not_implemented"]
    assert "colour" in problems["unknown_keyword"]
    chain.run(service())
    equal(chain.problems, {}, within=30, what="the problems")
