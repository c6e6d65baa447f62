"""The kit reads the files of the test as the daemon reads those of /etc/keepalived."""

import pytest

from keepalive_py.testing import ConfigError, KitWarning, Options

WEB, MAIL = "TCP 192.0.2.10:80", "TCP 192.0.2.11:80"
INCLUDE = "include /etc/keepalived/conf.d/*.conf\n"


def service(host=10, weight=1, more=""):
    server = f"real_server 10.0.0.1 80 {{\nweight {weight}\n{more}\n}}"
    return f"virtual_server 192.0.2.{host} 80 {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n{server}\n}}\n"


def table(weight):
    return {WEB: {"10.0.0.1:80": weight}, MAIL: {"10.0.0.1:80": 1}}


@pytest.fixture
def write(tmp_path):
    def write(name, text):
        path = tmp_path / "site [a]" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    write("conf.d/mail.conf", service(11))
    return write


@pytest.mark.slow
async def test_a_text_takes_the_place_of_the_running_file(mock_daemon, write):
    write("keepalive_py.conf", "bgp_announcer {\nprefix 192.0.2.10/32\n}\n")
    path = write("keepalived.conf", INCLUDE + service())
    lb = await mock_daemon(path)
    assert await lb.reload(INCLUDE + service(weight=5))
    await lb.stop()
    await lb.start()
    await lb.advance(30)
    await lb.expect_table(table(5))
    await lb.expect_announced("192.0.2.10")
    assert await lb.reload(path)
    await lb.expect_table(table(1))


async def test_a_text_has_no_files_of_the_machine(mock_daemon):
    with pytest.raises(ConfigError, match="stands for /etc/keepalived"):
        await mock_daemon(INCLUDE + service())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["path", "argument", "options"])
async def test_a_template_takes_other_values_and_another_text(mock_daemon, write, way):
    path, values = write("lb.conf.j2", INCLUDE + service(weight="{{ w }}")), write("values.yaml", "w: 2\n")
    arguments = {
        "path": {"config": path, "values": {"w": 2}},
        "argument": {"template": str(path), "values": values},
        "options": {"options": Options(template=str(path), values=str(values))},
    }
    lb = await mock_daemon(**arguments[way])
    await lb.expect_table(table(2))
    assert await lb.reload(INCLUDE + service(weight="{{ w + 1 }}"), values={"w": 3})
    assert not await lb.reload(values={})
    assert "lb.conf.j2: Line 7" in lb.refusal
    await lb.expect_table(table(4))
    assert await lb.reload(write("keepalived.conf", INCLUDE + service()))
    await lb.expect_table(table(1))


@pytest.mark.slow
async def test_each_node_renders_a_text_with_its_name(mock_pair):
    pair = await mock_pair(
        service(weight="{{ weights[node] }}"), "a", "b", values={"weights": {"a": 2, "b": 3}}
    )
    assert [(await each.table())[WEB] for each in pair] == [{"10.0.0.1:80": 2}, {"10.0.0.1:80": 3}]


@pytest.mark.filterwarnings("error::keepalive_py.testing.KitWarning")  # as in the guide's pytest.ini
async def test_only_a_loss_is_refused(mock_daemon):
    old_check = "HTTP_GET {\nurl {\npath /\n}\nnb_get_retry 3\n}"
    harmless = service(more=old_check).replace("lb_kind NAT", "nat_mask 255.0.0.0")
    await mock_daemon(harmless)
    with pytest.raises(ConfigError, match="nat_mask"):
        await mock_daemon(harmless, options=Options(strict=True))
    with pytest.raises(KitWarning, match="is lost"):
        await mock_daemon(service().replace("192.0.2.10 80", "group missing"))
    with pytest.raises(ConfigError, match="wieght"):
        await mock_daemon(service(more="@b wieght 3"), config_id="b")


@pytest.mark.parametrize(
    "text",
    [
        service(more="MISC_CHECK {\nmisc_path PLACE/gone\n}"),
        service(more="PYTHON_CHECK {\ncall PLACE/gone.py:check\n}"),
        service(more="PGSQL_CHECK {\nusername u\npassword_file PLACE/gone\n}"),
        "vrrp_instance v {\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n192.0.2.1\n}\n"
        "auth_hmac {\nkey 1 file:PLACE/gone\nactive_key 1\n}\n}\n",
    ],
)
async def test_the_simulated_host_has_all_files_but_those_that_the_test_lacks(mock_daemon, tmp_path, text):
    lb = await mock_daemon(service())
    assert not await lb.reload(text.replace("PLACE", str(tmp_path)))
    assert "gone" in lb.refusal
    assert await lb.reload(text.replace("PLACE", "/etc/keepalived")), lb.refusal
