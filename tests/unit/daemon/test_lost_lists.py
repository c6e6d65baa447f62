"""Which allow list a service has after a start with files that have lost it."""

import contextlib
import json
import os
from ipaddress import ip_address

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.problem import Severity
from keepalive_py.testing import daemon, run_daemon

LIST = "allow_address_group office {\n 10.7.0.0/16\n ::/0\n}\n"
EMPTY = "allow_address_group office {\n}\n"
ATTACHED = "waddr_group_name office\n"
EXTENSION = f"virtual_server 192.0.2.10 80 {{\n{ATTACHED}}}\n"
MAIN, SIDE = "keepalived.conf", "keepalive_py.conf"
CLIENTS = {"office": "10.7.0.1", "others": "10.8.0.1"}
OFFICE, EVERYBODY = ["office"], ["office", "others"]


def service(lines="", port=80, weight=1):
    server = f"real_server 10.0.0.1 80 {{\nweight {weight}\n}}\n"
    return f"virtual_server 192.0.2.10 {port} {{\nprotocol TCP\nlb_algo wrr\nlb_kind NAT\n{lines}{server}}}\n"


IN_MAIN = {MAIN: LIST + service(ATTACHED)}
IN_SIDE = {MAIN: service(), SIDE: LIST + EXTENSION}
NESTED = {MAIN: service(), SIDE: "include acl/*.conf\n", "acl/a.conf": LIST + EXTENSION}
IN_BLOCK = {MAIN: LIST + service("include acl/a.conf\n"), "acl/a.conf": ATTACHED}
DEFINED_APART = {MAIN: "include acl/a.conf\n" + service(ATTACHED), "acl/a.conf": LIST}
ENTRIES_APART = {
    MAIN: "allow_address_group office {\ninclude acl/*.conf\n}\n" + service(ATTACHED),
    "acl/a.conf": "10.7.0.0/16\n",
}
# The files at first, and their change. None deletes a file.
ACCIDENTS = {
    "an emptied list": (IN_MAIN, {MAIN: EMPTY + service(ATTACHED)}),
    "an emptied list with a new name": (IN_MAIN, {MAIN: (EMPTY + service(ATTACHED)).replace("office", "b")}),
    "a deleted side file": (IN_SIDE, {SIDE: None}),
    "a new port in the main file alone": (IN_SIDE, {MAIN: service(port=81)}),
    "a typo in the first line of the extension": (IN_SIDE, {SIDE: LIST + EXTENSION.replace(" 80 ", " 88 ")}),
    "a list that swallows the next block": (IN_SIDE, {SIDE: LIST.removesuffix("}\n") + EXTENSION}),
    "a blank side file": (IN_SIDE, {SIDE: "\n"}),
    "a deleted file of a pattern": (NESTED, {"acl/a.conf": None}),
    "a deleted file that includes the list": (NESTED, {SIDE: None}),
    "a deleted include of the service": (IN_BLOCK, {"acl/a.conf": None}),
    "a deleted definition": (DEFINED_APART, {"acl/a.conf": None}),
    "deleted entries": (ENTRIES_APART, {"acl/a.conf": None}),
    "blank entries": (ENTRIES_APART, {"acl/a.conf": ""}),
}
ON_PURPOSE = {
    "a removed keyword": (IN_MAIN, {MAIN: LIST + service()}),
    "a removed keyword and an emptied list": (IN_MAIN, {MAIN: EMPTY + service()}),
    "a removed keyword and a deleted definition": (
        DEFINED_APART,
        {MAIN: "include acl/*.conf\n" + service(), "acl/a.conf": None},
    ),
    "a new port without the keyword": (IN_MAIN, {MAIN: LIST + service(port=81)}),
    "another service in place of a deleted file's": (
        {MAIN: "include acl/*.conf\n", "acl/a.conf": LIST + service(ATTACHED)},
        {MAIN: "include acl/*.conf\n" + service(port=81), "acl/a.conf": None},
    ),
    "a removed keyword beside a stale block": (
        {MAIN: service(), SIDE: LIST + EXTENSION + EXTENSION.replace(" 80 ", " 81 ")},
        {SIDE: LIST + EXTENSION.replace(" 80 ", " 81 ")},
    ),
    "a comment in place of the side file": (IN_SIDE, {SIDE: "# none\n"}),
    "a removed include": (IN_BLOCK, {MAIN: LIST + service(), "acl/a.conf": None}),
}


class Node:
    def __init__(self, directory):
        self.directory = directory
        self.options = Options(state_directory=str(directory / "state"), config_history=1)
        (directory / "acl").mkdir()

    def write(self, files):
        for name, text in files.items():
            path = self.directory / name
            path.unlink() if text is None else path.write_text(text)

    @contextlib.asynccontextmanager
    async def started(self):
        async with run_daemon(self.directory / MAIN, sockets=False, strict=False, options=self.options) as lb:
            self.runtime, self.requests = lb.runtime, lb.runtime.backend.config_state()
            yield

    async def restart(self, files):
        """Start with these changes, and return who is admitted and whether that is a problem."""
        self.write(files)
        async with self.started():
            return self.state()

    def state(self):
        problems = [each for each in self.runtime.components.problems() if each.kind == "config_on_hold"]
        assert all(each.severity is Severity.CRITICAL for each in problems)
        return admitted(self.runtime.running.config), bool(problems)

    async def reload(self, files, confirm=False):
        self.write(files)
        return (await self.requests.apply(confirm=confirm))["refused"]


def admitted(config):
    policies, vs = Policies(config), config.virtual_servers[0]
    if policies.of(vs).fault:
        return []
    return [name for name, address in CLIENTS.items() if not policies.barring(vs, ip_address(address))]


@pytest.fixture
def node(tmp_path, monkeypatch):
    # The test kit's own start reads only the files.
    monkeypatch.setattr(daemon, "load_for_start", lambda options, *_, **__: load_at_start(options))
    return Node(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", ACCIDENTS)
async def test_every_start_keeps_the_list_until_it_returns(node, name):
    files, accident = ACCIDENTS[name]
    assert await node.restart(files) == (OFFICE, False)
    assert await node.restart(accident) == (OFFICE, True)
    assert await node.restart({}) == (OFFICE, True)
    async with node.started():
        assert await node.reload({})
        assert admitted(load_at_start(node.runtime.options, read_only=True, is_upgrade=True).config) == OFFICE
        assert (await node.reload(files), node.state()) == (None, (OFFICE, False))


@pytest.mark.sampled
@pytest.mark.parametrize("name", ON_PURPOSE)
async def test_a_start_opens_a_service_whose_list_was_taken_off(node, name):
    files, change = ON_PURPOSE[name]
    await node.restart(files)
    assert await node.restart(change) == (EVERYBODY, False)


@pytest.mark.slow
async def test_a_link_to_dev_null_takes_the_list_off(node):
    await node.restart(IN_SIDE)
    node.write({SIDE: None})
    (node.directory / SIDE).symlink_to(os.devnull)
    assert await node.restart({}) == (EVERYBODY, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "removal"),
    [("an emptied list", {MAIN: EMPTY + service()}), ("a deleted side file", {SIDE: "#\n"})],
)
async def test_removing_the_keyword_ends_the_damage(node, name, removal):
    for files in ACCIDENTS[name]:
        await node.restart(files)
    assert await node.restart(removal) == (EVERYBODY, False)


@pytest.mark.slow
async def test_one_accident_after_another_keeps_the_list(node):
    for files in (IN_SIDE, {SIDE: EMPTY + EXTENSION}, {SIDE: None}, {SIDE: EMPTY + EXTENSION}):
        assert (await node.restart(files))[0] == OFFICE


@pytest.mark.slow
async def test_a_confirmation_opens_the_service_and_outlasts_a_restart(node):
    for files in ACCIDENTS["a deleted side file"]:
        await node.restart(files)
    async with node.started():
        assert "without its access list" in (await node.reload({}, confirm=True))["remedy"]
        assert (await node.reload({}, confirm=True), node.state()) == (None, (EVERYBODY, False))
    assert await node.restart({}) == (EVERYBODY, False)


@pytest.mark.slow
async def test_a_deny_list_is_not_lost_with_its_file(node):
    denying = (LIST + EXTENSION).replace("allow_", "deny_").replace("waddr", "daddr")
    assert await node.restart({MAIN: service(), SIDE: denying}) == (["others"], False)
    assert await node.restart({SIDE: None}) == (["others"], True)


@pytest.mark.slow
@pytest.mark.parametrize("main", [service(), EMPTY + service(ATTACHED), service(ATTACHED)])
async def test_a_list_that_an_earlier_release_has_kept_stays_until_the_files_have_one(node, main):
    await node.restart({MAIN: main})
    file = node.directory / "state/config/1.files.json"
    kept = {
        "lists": {"office (kept)": {"entries": [["10.7.0.0", "10.7.255.255"]], "files": []}},
        "services": {
            "virtual_server 192.0.2.10 80 TCP": {"names": ["office (kept)"], "files": [], "cause": ""}
        },
    }
    file.write_text(json.dumps({**json.loads(file.read_text()), "kept_lists": kept}))
    for edit in ({}, {MAIN: main + service(port=90)}):
        assert await node.restart(edit) == (OFFICE, True)
    assert await node.restart(IN_MAIN) == (OFFICE, False)


@pytest.mark.slow
async def test_a_template_whose_values_lose_their_entries_keeps_the_list(node):
    template, values = node.directory / "main.j2", node.directory / "values.json"
    entries = "{% for each in office %}\n{{ each }}\n{% endfor %}\n"
    template.write_text(f"allow_address_group office {{\n{entries}}}\n" + service(ATTACHED))
    for text in ('{"office": ["10.7.0.0/16"]}', '{"office": []}', '{"office": [ ]}'):
        values.write_text(text)
        async with run_daemon(
            template=template, values=values, sockets=False, strict=False, options=node.options
        ) as lb:
            assert admitted(lb.runtime.running.config) == OFFICE


@pytest.mark.parametrize("losing", ["inet", "inet6"])
async def test_each_family_of_a_mark_keeps_its_own_list(node, losing):
    def marked(family, server):
        lines = f"ip_family {family}\nlb_algo rr\nlb_kind NAT\ninclude acl/{family}.*.conf\n"
        return f"virtual_server fwmark 3 {{\n{lines}real_server {server} 80 {{\n}}\n}}\n"

    main = LIST + marked("inet", "10.0.0.1") + marked("inet6", "fd00::1")
    await node.restart({MAIN: main, "acl/inet.a.conf": ATTACHED, "acl/inet6.a.conf": ATTACHED})
    node.write({f"acl/{losing}.a.conf": None})
    async with node.started():
        lists = [vs.allow_list for vs in node.runtime.running.config.virtual_servers]
    assert lists == [("office",), ("office",)]
