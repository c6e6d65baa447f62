"""The guards: each place where a command refuses or asks in order to protect clients.

A guard is a generator that gets a `Case`. Up to its `yield` it makes the history on which the guard depends.
The node may then be restarted. After the `yield` it runs the command, and expects the refusal. The commands
run on the first node of a `lab.jobs` site.

These guards need another site, and have their tests elsewhere:

- The overrides and reloads that DPVS would treat in another way: tests/unit/dataplane/test_dpvs_promises.py.
- `takeover`, which runs before the daemon does: tests/unit/takeover.
- `toa load` and `toa persist`, which run without a daemon: tests/unit/client_address/test_modinfo.py.
"""

import contextlib
import hashlib
import http.client
import json
import os
import pty
from pathlib import Path
from typing import NamedTuple

import pytest

from keepalive_py.client.blocking import Client
from keepalive_py.lab.waiting import LabError, eventually
from lab.jobs.site import LIMIT, PORT, SERVERS, VIPS, end_override, virtual_server

A, B, C = SERVERS
OPTIONS = ("--max-removals", "50")
WIKI = virtual_server("shop").replace(" 80 {", " 81 {").replace("name shop", "name wiki")
SERVER = f"real_server {A} {PORT} {{\n"
FAILING_CHECK = "TCP_CHECK {\nconnect_port 9\nretry 0\ndelay_loop 1\n}\n"
GUARDS = {}


class Guard(NamedTuple):
    """`kind` is the smallest site that has the guard. Unless `on_drained`, it keeps a node in service, and so
    has nothing to protect on a drained one."""

    run: object
    kind: str
    on_drained: bool


def guard(kind="node", on_drained=True):
    def register(function):
        GUARDS[function.__name__] = Guard(function, kind, on_drained)
        return function

    return register


class Case:
    def __init__(self, site):
        self.site = site
        self.daemon = site.daemons[0]
        self.main = self.daemon.config
        self.services = site.services_file(0)

    def succeeds(self, *lines, node=0):
        for line in lines:
            if line == "reload --confirm" or (line == "reload" and self.site.kind == "cluster"):
                self.site.command(node, "reload --preview")  # shows what the confirmation accepts
                line = "reload --confirm"
            done = self.site.command(node, line)
            assert done.returncode == 0, done

    def refuses(self, line, words, status=1):
        done = self.site.command(0, line)
        assert (done.returncode, words in " ".join((done.stdout + done.stderr).split())) == (status, True), (
            done
        )

    def edit(self, old, new, file=None, count=1):
        file = file or self.services
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new, count))

    def append(self, text, file=None):
        file = file or self.main
        file.write_text(file.read_text() + text)

    def refuses_reload(self, words, status=1, options=""):
        if self.site.kind == "cluster" and "not published" in self.site.command(0, "reload --preview").stdout:
            # That is one more reason: a trial has to accept it, and removals no longer just wait.
            status, options = 1, options.replace("--trial", "--confirm --trial")
        running = self.site.get(0, "/v1/config")["digest"]
        self.refuses(f"reload {options}", words, status)
        assert self.site.get(0, "/v1/config")["digest"] == running

    def refuses_edit(self, line, words):
        before = self.services.read_text()
        self.refuses(f"config {line} -f {self.main}", words)
        assert self.services.read_text() == before

    def newest_version(self):
        return self.site.get(0, "/v1/cluster")["newest_version"]

    def publish(self, text, node=1, options="--at-once"):
        self.site.services_file(node).write_text(text)
        self.succeeds(f"cluster config put {options}", node=node)

    def publish_newer(self, options):
        """Publish from the second node. What the first runs while it is behind is an unpublished edit."""
        force = "" if WIKI in self.services.read_text() else " --force"
        self.publish(self.site.services_file(1).read_text() + "# newer\n", options=options + force)

    def with_failing_checks(self):
        return self.services.read_text().replace(f" {PORT} {{\n", f" {PORT} {{\n{FAILING_CHECK}")

    def wait_seen(self, is_seen):
        eventually(lambda: is_seen(self.site.get(0, "/v1/cluster")), within=LIMIT, what="the cluster's state")

    def restart(self):
        self.daemon.stop()
        self.daemon.start_and_wait()
        if self.site.kind == "cluster":
            self.wait_seen(lambda cluster: not cluster["error"] and "lb0" in cluster["nodes"])

    @contextlib.contextmanager
    def restored(self):
        """After the block, bring back the files of the first node, and end the overrides of servers."""
        texts = {file: file.read_text() for file in (self.main, self.services)}
        yield
        self.main.with_name("keepalive_py.conf").unlink(missing_ok=True)
        for file, text in texts.items():
            file.write_text(text)
        client = Client(str(self.daemon.control))
        for _ in range(2):  # the first one shows the reasons that the second accepts
            status = client.post("/v1/config/apply", confirm=True)
        assert (status["refused"], status["holds"]) == (None, [])
        while rows := client.get("/v1/overrides")["overrides"]:
            for row in rows:
                end_override(client, row)

    def share_services(self):
        """Publish version 1, and version 2 with a further service."""
        text = self.services.read_text()
        self.publish(text)
        self.publish(text + WIKI)

    def fall_behind(self):
        """Run the text of version 1 again, as after a run of a configuration tool."""
        self.edit(WIKI, "")
        self.succeeds("reload --confirm")


# ------------------------------------------------------------ overrides of servers


@guard()
def last_server(case):
    case.succeeds(f"drain {A}", f"disable {B}")
    yield
    for line in (f"drain {C}", f"disable {C}", f"weight {C} 0"):
        case.refuses(line, "no server would be left")


@guard()
def weight_without_effect(case):
    case.succeeds(f"disable {A} --reason disk")
    yield
    case.refuses(f"weight {A} 5 --reason test", f"enable {A} --reason disk", status=5)


@guard()
def undrain_leaves_a_drain(case):
    case.succeeds(f"drain {A} --reason disk", f"drain {A}")
    yield
    case.refuses(f"undrain {A}", f"undrain {A} --reason disk", status=5)


@guard()
def enable_leaves_a_disable(case):
    case.succeeds(f"disable {A} --reason disk", f"disable {A}")
    yield
    case.refuses(f"enable {A}", f"enable {A} --reason disk", status=5)


@guard()
def override_of_another_reason(case):
    case.succeeds(f"drain {A} --reason disk")
    yield
    case.refuses(f"undrain {A} --reason job", f"undrain {A} --reason disk", status=5)


@guard()
def team_ends_the_override_of_an_operator(case):
    tokens = case.daemon.directory / "tokens"
    tokens.touch(0o600)
    tokens.write_text(f"team operator sha256:{hashlib.sha256(b'team-token').hexdigest()} services=shop\n")
    case.append(f"control {{\nlisten 127.0.0.1:9443\ntokens {tokens}\n}}\n")
    case.succeeds("reload", f"disable {A} --service shop")
    yield

    def ask():
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 9443, timeout=LIMIT)) as connection:
            headers = {"Authorization": "Bearer team-token"}
            connection.request("DELETE", f"/v1/overrides?server={A}&service=shop", headers=headers)
            return json.load(connection.getresponse())

    assert f"has taken {A} out" in case.daemon.namespace.call(ask)["error"]["message"]


@guard()
def server_with_connections(case):
    yield
    case.site.observe("blog")
    connection, server = case.site.connect("blog")
    with connection:
        case.refuses(f"drain {server} --wait 2s", "timeout after 2 s")


# ------------------------------------------------------------ drains of the node


@guard("new-pair", on_drained=False)
def no_successor(case):
    with case.site.down(1, "cut off"):
        yield
        done = case.site.command(0, "drain --node --lock-timeout 0 --reason job")
        assert done.returncode == 1, done
        assert "job" not in [row["reason"] for row in case.site.get(0, "/v1/overrides")["addresses"]]


@guard("new-pair")
def undrain_leaves_a_drain_of_the_node(case):
    case.succeeds("drain --node --reason disk", "drain --node --reason job")
    yield
    case.refuses("undrain --node --reason job", "undrain --node --reason disk", status=5)


@guard("cluster", on_drained=False)
def another_node_is_out(case):
    case.succeeds("drain --node --wait 30s", node=1)
    yield
    case.refuses("drain --node --lock-timeout 0", "one node is taken out at a time")


@guard("cluster", on_drained=False)
def too_few_nodes(case):
    case.succeeds(f"drain --vip {VIPS['shop']}", node=1)
    case.wait_seen(lambda cluster: VIPS["shop"] not in cluster["nodes"]["lb1"].get("standby", ()))
    yield
    case.refuses("drain --node --lock-timeout 0", "by no other node")


@guard("cluster", on_drained=False)
def may_stop(case):
    case.succeeds("drain --node --wait 30s", node=1)
    yield
    case.refuses("cluster may-stop", "should not stop now")


@guard("cluster")
def forget_a_present_node(case):
    yield
    case.refuses("cluster forget lb1", "lb1 is present")


# ------------------------------------------------------------ the shared file


@guard("cluster")
def put_removes_a_service(case):
    yield
    case.services.write_text(case.services.read_text().replace(WIKI, ""))
    number = case.newest_version()["number"]
    for line in ("cluster config put", "cluster config put --version 1"):
        master, terminal = pty.openpty()
        with (
            open(master, "r+b", buffering=0) as screen,
            case.site.start_command(0, line, terminal) as process,
        ):
            os.close(terminal)
            screen.write(b"n\n")
            errors = process.communicate(timeout=LIMIT)[1]
            assert (process.returncode, "nothing was published" in errors) == (1, True), errors
            assert b"(wiki)" in screen.read(4000)
    assert case.newest_version()["number"] == number


@guard("cluster")
def put_of_a_faulty_file(case):
    yield
    case.edit(SERVER, f"{SERVER}wieght 2\n")
    case.refuses("cluster config put --yes", "a reload would be refused")


@guard("cluster")
def put_of_a_replaced_edit(case):
    case.edit(SERVER, f"{SERVER}weight 2\n")
    case.publish_newer("--at-once")
    yield
    case.refuses("cluster config put", "has replaced an edit")


@guard("cluster")
def put_on_an_outdated_base(case):
    case.edit("settle_time 0.5", "settle_time 90", case.site.daemons[1].config)
    case.succeeds("reload", node=1)
    yield
    case.publish_newer("--no-wait")
    case.edit(SERVER, f"{SERVER}weight 2\n")
    case.refuses("cluster config put", "is based on version 2")


@guard("cluster")
def put_fails_its_trial(case):
    yield
    running = case.site.get(1, "/v1/config")["digest"]
    case.services.write_text(case.with_failing_checks())
    case.refuses("cluster config put", "the other nodes stay as they are")
    assert case.site.get(1, "/v1/config")["digest"] == running


# ------------------------------------------------------------ reloads


@guard()
def ignored_setting(case):
    yield
    case.edit(SERVER, f"{SERVER}wieght 2\n")
    case.refuses_reload("wieght")


@guard()
def emptied_file(case):
    yield
    case.services.write_text("")
    case.refuses_reload("is empty")


@guard()
def too_many_removals(case):
    yield
    case.services.write_text("# none\n")
    case.refuses_reload("more than 50 %", status=3)


@guard()
def lost_check(case):
    case.append("global_defs {\nscript_user root\n}\n")
    case.edit(SERVER, f"{SERVER}MISC_CHECK {{\nmisc_path /bin/true\n}}\n")
    case.succeeds("reload")
    yield
    case.edit("/bin/true", "/bin/missing")
    case.refuses_reload("/bin/missing")


@guard("new-pair")
def lost_tracker(case):
    case.edit("vrrp_instance shop {\n", "vrrp_instance shop {\ntrack_script {\nalive\n}\n", case.main)
    case.main.write_text("vrrp_script alive {\nscript /bin/true\n}\n" + case.main.read_text())
    case.succeeds("reload")
    yield
    case.main.write_text(
        "global_defs {\nenable_script_security\nscript_user absent\n}\n" + case.main.read_text()
    )
    case.refuses_reload("a tracker would be lost")


@guard("new-pair")
def missing_on_the_host(case):
    yield
    case.edit("interface eth0", "interface eht0", case.main)
    case.refuses_reload("eht0")


@guard("new-pair")
def turn_to_multicast(case):
    peers = "unicast_peer {\n10.0.0.3\n}\n"
    instance = (
        f"vrrp_instance third {{\ninterface eth0\nvirtual_router_id 9\nunicast_src_ip 10.0.0.2\n{peers}"
    )
    case.append(instance + "virtual_ipaddress {\n10.0.0.109/32\n}\n}\n")
    case.succeeds("reload")
    yield
    case.edit(peers, "", case.main)
    case.refuses_reload("multicast")


@guard()
def default_method(case):
    yield
    case.edit("    lvs_method FNAT\n    laddr_group_name local\n", "")
    case.refuses_reload("no lb_kind is set")


@guard()
def lost_allow_list(case):
    lists = case.daemon.directory / "lists.conf"
    lists.write_text("allow_address_group office {\n10.0.0.0/24\n}\n")
    case.main.write_text(f"include {lists}\n" + case.main.read_text())
    case.edit("name shop\n", "name shop\nwaddr_group_name office\n")
    case.succeeds("reload")
    yield
    lists.write_text("allow_address_group office {\n}\n")
    case.refuses_reload("office")


@guard()
def unmatched_extension(case):
    side = case.main.with_name("keepalive_py.conf")
    side.write_text(f"virtual_server {VIPS['shop']} 80 {{\nmax_connections 1000\n}}\n")
    case.succeeds("reload")
    yield
    case.edit(f"{VIPS['shop']} 80", f"{VIPS['shop']} 82")
    case.refuses_reload("matches no virtual server")


@guard()
def unsupported_by_the_dataplane(case):
    yield
    case.edit(SERVER, f"{SERVER}uthreshold 100\n")
    case.refuses_reload("the nftables dataplane has no uthreshold")


@guard()
def needs_a_restart(case):
    yield
    case.append("instance blue\n")
    case.refuses_reload("please restart", options="--confirm")


@guard()
def reload_check_config(case):
    case.append(f"global_defs {{\nreload_check_config {case.daemon.directory}/check.log\n}}\n")
    case.succeeds("reload")
    yield
    case.edit("name shop\n", "name shop\nnat_mask 255.0.0.0\n")
    case.refuses_reload("failed validation")


@guard()
def failed_trial(case):
    yield
    case.services.write_text(case.with_failing_checks())
    case.refuses_reload("its trial has failed", options="--trial 5")


@guard()
def hold_after_a_failed_trial(case):
    case.services.write_text(case.with_failing_checks())
    case.refuses_reload("its trial has failed", options="--trial 5")
    yield
    case.refuses_reload("trial")


@guard()
def hold_after_a_rollback(case):
    generation = case.site.get(0, "/v1/config")["generation"]
    case.edit(SERVER, f"{SERVER}weight 2\n")
    case.succeeds("reload", f"config rollback {generation}")
    yield
    case.refuses_reload("rolled back")


# ------------------------------------------------------------ edits, and the rest


@guard()
def edit_with_a_mistake(case):
    yield
    case.refuses_edit("set laddr_group_name absent --service shop", "the result would be invalid")


@guard()
def edit_removes_the_last_server(case):
    case.succeeds(f"config set real_server {A} --service shop -f {case.main}")
    yield
    case.refuses_edit(f"remove-server {A}", "has no real servers")


@guard()
def edit_leaves_no_checked_server(case):
    case.edit(SERVER, f"{SERVER}TCP_CHECK {{\n}}\n")
    yield
    case.refuses_edit("set real_server 10.0.0.14 --service shop", "would have a check")


@guard()
def clean_up_beside_a_daemon(case):
    yield
    program = str(Path(case.daemon.program).with_name("keepalive-ctl"))
    with pytest.raises(LabError, match="stop it first"):
        case.daemon.namespace.output(
            [program, "clean-up", f"--state-directory={case.daemon.directory}/state"]
        )
