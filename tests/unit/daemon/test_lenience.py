"""Under the name keepalived, SIGHUP and the unit's reload apply what a generator writes."""

import signal
import sys

import pytest
from until import until

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.testing import run_daemon

PASSWORD = "authentication {;auth_type PASS;auth_pass api;}"
TRACKER = "vrrp_script app {;script /bin/true;};"
TRACKS = "track_script {;app;}"
WEIGHTED = "track_script {;app weight 2;}"
USER = "global_defs {;script_user nobody;};"
SECURE = "global_defs {;enable_script_security;};"
MISC = "MISC_CHECK {;misc_path /bin/true;}"
TCP = "TCP_CHECK {;connect_port 8080;}"
HTTP = "HTTP_GET {;url {;path /;status_code 401;};}"
ALLOW = "allow_address_group office {;192.0.2.0/24;};"


def instance(lines="", name="A", interface="lo", address=None):
    address = address or f"192.0.2.{ord(name)}"
    head = f"interface {interface};virtual_router_id {ord(name)}"
    return f"vrrp_instance {name} {{;{head};{lines};virtual_ipaddress {{;{address};}};}};"


def service(check="", lines="lb_kind DR;protocol TCP", port=53):
    server = f"real_server 10.0.0.1 {port} {{;{check};}}"
    return f"virtual_server 192.0.2.1 {port} {{;lb_algo rr;{lines};{server};}};"


def group(*members):
    return f"vrrp_sync_group G {{;group {{;{';'.join(members)};}};}};"


A, B = instance(), instance(name="B")
LATE = "vrrp_script late {;script /not/yet;};"
APPLIED = {
    "a misspelt new keyword": (A, instance("priorty 150")),
    "a misspelt new block": (A, A + B.replace("vrrp_instance", "vrrp_instanse")),
    "a missing include": (A, A + "include /not/there.conf;"),
    "a removed tracker": (TRACKER + instance(TRACKS), instance(TRACKS)),
    "a server twice": (service(), service("};real_server 10.0.0.1 53 {")),
    "a flag of another scheduler": (A, A + service(lines="lb_kind DR;protocol TCP;sh-fallback")),
    "a password with IPv6": (A, A + instance(PASSWORD, "B", address="2001:db8::1")),
    "a password with version 3": (instance(PASSWORD), instance(f"version 3;{PASSWORD}")),
    "the last peer leaves": (
        instance("unicast_src_ip 127.0.0.1;unicast_peer {;127.0.0.2;}"),
        instance("unicast_src_ip 127.0.0.1;unicast_peer {;}"),
    ),
    "a keyword of another block": (A, instance("garp_interval 0")),
    "a number out of range": (A, instance("garp_master_repeat -1;priority 300")),
    "a member of a group is disabled": (group("A", "B") + A + B, group("A", "B") + A),
    "a long name of a VMAC": (A, instance("use_vmac bond0.1000v100v4")),
    "a tracker that is not there yet": (A, LATE + instance("track_script {;late;}")),
    "a tracker that is not defined": (A, instance(TRACKS)),
    "a new check that is not there yet": (service(), service(MISC.replace("/bin/true", "/not/yet"))),
    "a new instance without its interface": (A, A + instance(name="B", interface="later0")),
    "a new tracked file": (A, "track_file f {;file /not/yet;};" + instance("track_file {;f;}")),
    "no port for a new check": (service(), service(TCP.replace("8080", "0"))),
    "a new address of the other family": (A, instance(address="192.0.2.65;2001:db8::1")),
    "the file of a tracker": tuple(
        f"track_file f {{;file {path};}};" + instance("track_file {;f;}")
        for path in ("/dev/null", "/not/yet")
    ),
    "the script of a check": (service(MISC), service(MISC.replace("/bin/true", "/not/yet"))),
    "another port with DR": (service(), service().replace("10.0.0.1 53", "10.0.0.1 54")),
}
REFUSED = {
    "a misspelt keyword": (instance("priority 150"), instance("priorty 150")),
    "a copied virtual_router_id": (A, A + B.replace("id 66", "id 65")),
    "a keyword that has left its check": (
        service(MISC.replace("true", "true;misc_dynamic")),
        service(MISC + ";misc_dynamic"),
    ),
    "a misspelt number": (A, instance("priority 15O")),
    "a misspelt address": (A, instance(address="192.0.2.300")),
    "a misspelt block": (A + B, A + B.replace("vrrp_instance", "vrrp_instanse")),
    "a truncated file": (A + B, A + B[:-3]),
    "a blank file": (A, ";"),
    "no lb_kind": (service(), service(lines="protocol TCP")),
    "no protocol": (service(), service(lines="lb_kind DR")),
    "the interface of a running instance": (A, instance(interface="later0")),
    "the interface of a renamed instance": (A, instance(name="B", interface="later0", address="192.0.2.65")),
    "the same interface also for a new one": (
        A,
        instance(interface="x0") + instance(name="B", interface="x0"),
    ),
    "the interface of a new member": (A, group("A", "B") + A + instance(name="B", interface="later0")),
    "a tracked interface": (A, instance("track_interface {;later0;}")),
    "the script of a tracker": (TRACKER + instance(TRACKS), LATE.replace("late", "app") + instance(TRACKS)),
    "the account of a tracker": (TRACKER + instance(TRACKS), SECURE + TRACKER + instance(TRACKS)),
    "the name of a tracker": (TRACKER + instance(TRACKS), TRACKER + instance("track_script {;ap;}")),
    "the script of a check beside our keywords": tuple(
        service(MISC.replace("/bin/true", path), "lb_kind DR;protocol TCP;name dns")
        for path in ("/bin/true", "/not/yet")
    ),
    "the account of a check": (service(MISC), SECURE + service(MISC)),
    "a check beside a new one": (
        service(MISC),
        service(f"{MISC.replace('/bin/true', '/not/yet')};{MISC.replace('true', 'false')}"),
    ),
    "the port of a check": (service(TCP), service(TCP.replace("8080", "80800"))),
    "the status of a check": (service(HTTP), service(HTTP.replace("401", "4011"))),
    "the family of a running address": (A, instance(address="2001:db8::1;192.0.2.65")),
    "a misplaced script_user": (USER + service(MISC), "script_user nobody;" + service(MISC)),
    "a misplaced user": (service(MISC.replace("true", "true;user nobody")), service(MISC + ";user nobody")),
    "misplaced script security": (USER + SECURE + A, USER + "enable_script_security;" + A),
    "a misplaced access list": (A, A + ALLOW + service("waddr_group_name office")),
    "a renamed tracker": (TRACKER + instance(TRACKS), TRACKER.replace("app", "ap") + instance(TRACKS)),
    "an emptied access list": tuple(
        lists + service(lines="lb_kind DR;protocol TCP;waddr_group_name office")
        for lists in (ALLOW, "allow_address_group office {;};")
    ),
    "a setting that needs a restart": (A, "instance blue;" + A),
    "reload_check_config": tuple(
        f"global_defs {{;reload_check_config /dev/null;}};{each}" for each in (A, instance("garp_interval 0"))
    ),
}
# An edit that a lenient reload would apply if it came alone.
TOLERATED = instance("garp_interval 0", name="Z")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "keepalived.conf"


def write(path, text):
    path.write_text(text.replace(";", "\n"))


def judge(path, before, after, **options):
    """Return the refusal of a plain reload, and whether a lenient one applies the edit."""
    options = Options(config_file=str(path), **options)
    write(path, before)
    running = load(options)
    assert not running.losses
    write(path, after)
    new = load(options)
    validation = validate_reload(options, running, new)
    return validation.refusal, validation.is_tolerable


@pytest.mark.parametrize("edit", APPLIED)
def test_what_can_be_read_is_tolerated(path, edit):
    refusal, is_applied = judge(path, *APPLIED[edit])

    assert refusal
    assert is_applied, refusal


@pytest.mark.parametrize("edit", REFUSED)
def test_what_would_do_harm_is_still_refused(path, edit):
    before, after = REFUSED[edit]
    for text in (after, after if edit == "a blank file" else TOLERATED + after):
        refusal, is_applied = judge(path, before, text)

        assert refusal
        assert not is_applied, refusal


@pytest.mark.parametrize("guard", [{"strict": True}, {"max_removals": 10.0}])
def test_the_guards_of_the_options_stay(path, guard):
    edit = service() + service(port=54), service() + TOLERATED

    assert judge(path, *edit)[1]
    assert not judge(path, *edit, **guard)[1]


def test_the_loss_of_a_running_tracker_names_script_user(path):
    refusal, _ = judge(path, *REFUSED["the account of a tracker"])

    assert refusal.startswith(
        "a tracker would be lost: vrrp_script app: disabled, no user to run it as: set `script_user`"
    )


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (TRACKER + instance(TRACKS), USER + SECURE + TRACKER + instance(TRACKS)),
        (TRACKER + instance(TRACKS), SECURE + TRACKER + A),
        (TRACKER + A, SECURE + TRACKER + A),
        (SECURE + TRACKER + instance(TRACKS), SECURE + TRACKER + instance(TRACKS) + B),
    ],
)
def test_a_tracker_that_works_on_or_did_not_work_refuses_nothing(path, before, after):
    assert judge(path, before, after)[0] == ""


@pytest.mark.parametrize(
    ("name", "way", "is_applied"),
    [
        ("keepalived", "signal", True),
        ("keepalived", "unit", True),
        ("keepalived", "typed", False),
        ("keepalived", "watch", False),
        ("keepalive-py", "signal", False),
        ("keepalive-py", "unit", False),
    ],
)
async def test_only_keepalived_s_ways_under_its_name_are_lenient(path, monkeypatch, name, way, is_applied):
    monkeypatch.setattr(sys, "argv", [f"/usr/sbin/{name}"])
    write(path, service())
    async with run_daemon(path) as daemon:
        runtime = daemon.runtime
        before = runtime.running.loaded
        write(path, service("lb_algo wrr") + service(port=54))
        if way == "signal":
            runtime.signal_handlers()[signal.SIGHUP]()
        elif way == "watch":
            runtime.reload_requested.set()
        else:
            backend = await runtime.api_backend()
            await backend.config_state().apply(confirm=False, unattended=way == "unit")
        cycle = runtime.life_cycle
        await until(lambda: (cycle.rejected or runtime.running.loaded is not before) and not cycle.is_busy)

        assert len(runtime.running.config.virtual_servers) == 1 + is_applied
        assert any("lb_algo" in each.what for each in runtime.components.problems()) == is_applied


async def test_only_a_reload_restarts_the_script_of_a_fifo(path, monkeypatch):
    restarts = []
    monkeypatch.setattr(sys, "argv", ["/usr/sbin/keepalived"])
    monkeypatch.setattr("keepalive_py.notify.kept_fifo.KeptFifo.restart_script", lambda _: restarts.append(1))
    write(path, f"global_defs {{;notify_fifo {path}.fifo;notify_fifo_script /bin/true;}};{service()}")
    async with run_daemon(path) as daemon:
        runtime = daemon.runtime
        await runtime.reloader.activate(runtime.running.loaded)  # as when a missing script has appeared
        assert not restarts

        runtime.signal_handlers()[signal.SIGHUP]()
        await until(lambda: restarts and not runtime.life_cycle.is_busy)
