"""The diagnosis with the nftables dataplane, and the doctor as a command."""

import pytest
from lab.chain import VIP, service
from lab.site import doctor, outcomes

from keepalive_py.cli.ctl import main
from keepalive_py.lab.waiting import eventually


def test_a_lost_return_route_is_shown_and_explained(chain, capsys):
    chain.run(service(4, 80, method="NAT"), service(6, 80), service(4, 53, protocol="UDP"))
    control = ("--control", str(chain.daemon.control))
    result = doctor(chain.node, *control)
    assert result["state"] == "ok", result["summary"]
    assert {*outcomes(result, 0).values(), *outcomes(result, 1).values()} == {"ok"}
    chain.back.request("route", "add", dst="10.1.0.0/24", type="blackhole")
    for _ in range(3):
        connection = chain.open(chain.client, 4)
        connection.setblocking(False)
        connection.connect_ex((VIP[4], 80))
    eventually(lambda: "half_open" in chain.problems(), within=60, what=chain.daemon.tail)
    assert main(["doctor", f"{VIP[4]}:80", "--namespace", str(chain.node.path), *control]) == 2
    first, *others = capsys.readouterr().out.splitlines()
    assert first.startswith("CRITICAL: ")
    assert "no return route through this node" in first
    assert [line for line in others if not line.startswith(" ")] == [f"TCP {VIP[4]}:80"]
    assert any(line.endswith("ip route replace default via 10.3.0.1") for line in others)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["-f", "/nonexistent"], "/nonexistent is missing or invalid"),
        (["-f", "FILE", "192.0.2.77"], "has no virtual server 192.0.2.77"),
        (["--real-server", "-f", "FILE"], "use --method"),
        (["--real-server", "--method", "dr", "192.0.2.1"], "as ADDRESS:PORT"),
        (["-f", "FILE", "--namespace", "/nonexistent"], "/nonexistent"),
    ],
)
def test_what_cannot_be_examined_is_unknown(tmp_path, capsys, words, text):
    (tmp_path / "FILE").write_text(service(method="NAT"))
    words = [str(tmp_path / word) if word == "FILE" else word for word in words]
    assert main(["doctor", "--control", str(tmp_path / "none"), *words]) == 3
    output = capsys.readouterr().out
    assert output.startswith("UNKNOWN: ")
    assert text in output
