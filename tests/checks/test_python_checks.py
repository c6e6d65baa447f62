"""PYTHON_CHECK in a real daemon: functions that misbehave, reloads, an upgrade, and script security."""

import contextlib
import os
import pwd
import signal
import socket
import sys
from pathlib import Path

import pytest
from lab.check_site import LIMIT, SECURE, check, service
from lab.name_servers import NAME, ScriptedNameServer

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from keepalive_py.system import upgrade

NOBODY = pwd.getpwnam("nobody")
FUNCTIONS = """
import asyncio, ctypes, os, re, socket, subprocess, sys, time
from keepalive_py.python_checks import Result

kept = []

async def patient(target):
    await asyncio.sleep(0.05)
    return True

async def who(target):
    return Result(False, f"{os.getresuid()} {os.getresgid()} {os.getgroups()}")

async def tells(target):
    asyncio.create_task(raises(target))
    print(target.options)
    return Result(False, f"{dict(target.options)} {target}")

async def raises(target):
    raise ValueError(target.options["key"])

async def weighs(target):
    return Result(True, weight=int(target.options["weight"]))

def source(target):
    with socket.create_connection((target.address, target.port)) as server:
        return Result(False, server.getsockname()[0])

seen = set()

def writes(target):
    seen.add(target.address)
    return True

async def reads(target):
    return Result(False, f"seen {seen}")

async def starts_a_program(target):
    with open(target.options["pids"], "a") as pids:
        print(subprocess.Popen(["sleep", "100"]).pid, file=pids)
    time.sleep(1000)

def when_told(misbehave):
    async def function(target):
        if os.path.exists(target.options["flag"]):
            await misbehave()
        return True
    return function

@when_told
async def sleeps():
    time.sleep(1000)

@when_told
async def holds_the_lock():
    await asyncio.create_task(search())

async def search():
    re.match("(a+)+$", "a" * 99 + "b")

@when_told
async def segfaults():
    ctypes.string_at(0)

@when_told
async def exits_in_a_thread():
    await asyncio.to_thread(lambda: (time.sleep(0.02), os._exit(3)))

@when_told
async def leaks_memory():
    kept.append(b"x" * (300 << 20))

@when_told
async def leaks_descriptors():
    kept.extend(os.dup(0) for _ in range(1500))

@when_told
async def ignores_its_end():
    while True:
        try:
            await asyncio.sleep(1000)
        except asyncio.CancelledError:
            pass
"""


def call(function, *lines):
    return check("PYTHON_CHECK", f"call {function}", "user nobody", *lines)


def pool(*checks):
    return SECURE + service(1, {f"127.0.0.{n} 80": each for n, each in enumerate(checks, 1)})


@pytest.fixture(scope="module")
def file(site):
    return site.write("checks.py", FUNCTIONS)


def problems(node):
    return {problem["kind"]: problem for problem in node.status()["problems"]}


def is_running(pid):
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_text())
    except OSError:
        return False


def refused_reload(node, text=None):
    if text is not None:
        node.config.write_text(text)
    output = node.ctl("reload")
    assert "refused" in output
    return output


@pytest.mark.parametrize(
    ("function", "cause", "reason"),
    [
        ("sleeps", "blocks the event loop", "no result within"),
        ("holds_the_lock", "blocks the event loop", "no result within"),
        ("segfaults", "crashes", "crashed its worker (Segmentation fault)"),
        ("exits_in_a_thread", "crashes", "crashed its worker (exit status 3)"),
        ("leaks_memory", "leaks 512 MB of memory", ""),
        ("leaks_descriptors", "descriptors", ""),
        ("ignores_its_end", "", "no result within"),
    ],
)
def test_a_function_that_misbehaves_fails_alone(site, node, file, function, cause, reason):
    flag = site.directory / function
    timeout = 10 if function.startswith(("leaks", "exits", "seg")) else 0.5
    culprit = call(f"{file}:{function}", f"option flag {flag}", f"connect_timeout {timeout}")
    node.run(pool(culprit, call(f"{file}:patient", "delay_loop 0.02")))
    node.wait_for("127.0.0.1", "passed")
    workers = set(node.workers())

    flag.touch()
    if cause:
        eventually(lambda: "check_isolated" in problems(node), within=LIMIT, what=node.tail)
        problem = problems(node)["check_isolated"]
        assert problem["where"] == f"{file}:{function}"
        # To fill its memory, a function also blocks.
        assert cause in problem["what"] or (function == "leaks_memory" and "blocks" in problem["what"])
    node.wait_for("127.0.0.1", "failed" if reason else "passed", reason)
    assert ("check_isolated" in problems(node)) == bool(cause)
    assert workers & set(node.workers())
    assert "[127.0.0.2]:tcp:80 failed" not in node.log.read_text()

    if function == "segfaults":
        flag.unlink()
        node.wait_for("127.0.0.1", "passed")
        node.reload_and_wait()
        eventually(lambda: not problems(node), within=LIMIT, what="the end of the isolation")


def test_the_programs_of_a_function_end_with_its_worker_and_with_its_run(site, node, file):
    pids = site.write("pids", "", user="nobody")
    node.run(pool(call(f"{file}:starts_a_program", f"option pids {pids}", "connect_timeout 0.5")))
    eventually(lambda: len(pids.read_text().split()) > 2, within=LIMIT, what=node.tail)
    assert node.stop() == 0
    eventually(lambda: not any(map(is_running, pids.read_text().split())), within=10, what="their end")


def test_functions_share_their_globals_and_files_do_not_share_their_modules(site, node, file):
    checks = [call(f"{file}:{name}") for name in ("writes", "reads", "patient")]
    for team in ("shop", "mail"):
        site.create_directory(team)
        site.write(f"{team}/helper.py", f"def f(target):\n    raise OSError('{team}')\n")
        checks.append(call(f"{site.write(f'{team}/c.py', 'from helper import f')}:f"))
    node.run(pool(*checks))
    for number, text in ((2, "seen {'127.0.0.1'}"), (4, "shop"), (5, "mail")):
        node.wait_for(f"127.0.0.{number}", "failed", text)
    assert len(node.workers()) == 4


def test_a_process_for_each_run_has_the_threads_of_the_import(site):
    code = "import concurrent.futures, time\npool = concurrent.futures.ThreadPoolExecutor(1)\n"
    code += "pool.submit(int).result()\n"
    code += "async def f(target):\n    return not pool.submit(time.sleep, 0.6).result()\n"
    site.expect(80, [(call(f"{site.write('pooled.py', code)}:f"), "passed")])


def test_a_result_that_cannot_be_read_ends_the_run(site):
    code = "class Odd(Exception):\n    __str__ = None\ndef f(target):\n    raise Odd\n"
    site.expect(80, [(call(f"{site.write('odd.py', code)}:f"), "unknown local-error: the run could not")])


def test_a_plain_function_connects_from_the_source_of_its_check(site, file):
    with socket.create_server(("127.0.0.1", 0)) as server:
        site.expect(server.getsockname()[1], [
            (call(f"{file}:source", "bindto 127.0.0.7"), "failed bad-answer: 127.0.0.7"),
            (call(f"{file}:source"), "failed bad-answer: 127.0.0.1"),
            (call(f"{file}:source", "bindto 192.0.2.7"), "unknown local-address"),
        ])  # fmt: skip


def test_each_client_has_a_worker_that_is_not_root_and_waits_for_its_files(site, node):
    servers = {"127.0.0.1 80": check("LDAP_CHECK"), "127.0.0.2 80": check("GRPC_CHECK", site.tls)}
    node.run("global_defs {\nscript_user root\n}\n" + service(1, servers))
    node.wait_for("127.0.0.1", "failed")
    node.wait_for("127.0.0.2", "unknown")
    assert str(site.ca) in problems(node)["check_cannot_run"]["evidence"]
    site.create_certificate()
    node.wait_for("127.0.0.2", "failed")
    eventually(lambda: len(node.workers()) == 2, within=LIMIT, what=node.tail)
    eventually(lambda: "check_cannot_run" not in problems(node), within=30, what=node.tail)
    for pid in node.workers():
        assert "Uid:" + f"\t{NOBODY.pw_uid}" * 4 in Path(f"/proc/{pid}/status").read_text()


def test_a_check_that_gives_no_verdict_is_a_problem(site, node):
    code = f"import os, time\nwhile not os.path.exists('{site.directory}/go'):\n    time.sleep(0.05)\n"
    file = site.write("slow.py", code + "def f(target):\n    return True\n")
    node.run(pool(call(f"{file}:f", "connect_timeout 0.5")))
    eventually(lambda: "check_overdue" in problems(node), within=15, what=node.tail)
    site.write("go", "")
    node.wait_for("127.0.0.1", "passed")
    assert not problems(node)


def test_a_dns_pool_keeps_its_worker_when_servers_change_and_gets_new_code_by_a_reload(site, node):
    def version(number):
        return site.write("pooled.py", f"async def f(target):\n    raise OSError('version {number}')\n")

    def publish(address):
        names.zone = [f"{NAME}. 0 A {address}"]
        eventually(lambda: address in str(node.get("/v1/servers")), within=LIMIT, what=address)
        node.wait_for(address, "failed", "version 1")

    names = ScriptedNameServer()
    with contextlib.closing(Namespace("names", is_new=False)) as here:
        here.run(names.start())
        lines = f"allowed_network 127.0.0.0/8\nnameserver 127.0.0.1 {names.port}\nmin_ttl 0.1"
        block = service(1, {"NAME 80": f"{lines}\n{call(f'{version(1)}:f')}"})
        node.run(SECURE + block.replace("real_server NAME", f"dns_pool {NAME}"))
        eventually(node.workers, within=LIMIT, what="the worker of the empty pool")
        publish("127.0.0.1")
        workers = node.workers()
        version(2)
        publish("127.0.0.2")
        assert node.workers() == workers
        node.reload_and_wait()
        node.wait_for("127.0.0.2", "failed", "version 2")
        here.run(names.stop())


def test_a_reload_loads_changed_code_and_keeps_the_old_one_if_that_does_not_import(site, node):
    def version(number, first=""):
        return site.write(
            "changing.py", f"{first}\nasync def f(target):\n    raise OSError('version {number}')\n"
        )

    file = version(1)
    node.run(pool(call(f"{file}:f")))
    node.wait_for("127.0.0.1", "failed", "OSError: version 1")
    version(2)
    node.reload_and_wait()
    node.wait_for("127.0.0.1", "failed", "version 2")

    for line, error in (
        ("def (", f"{file}:1: SyntaxError"),
        ("import missing_library", f"{file}:1: ModuleNotFoundError: No module named 'missing_library'"),
        ("import os; os._exit(0)", "the import crashed the worker"),
    ):
        version(3, line)
        output = refused_reload(node)
        assert error in output
        assert f"({node.config}: Line 12)" in output
    eventually(lambda: len(node.workers()) == 1, within=LIMIT, what="the end of the other workers")

    [worker] = node.workers()
    os.kill(worker, signal.SIGKILL)
    eventually(lambda: node.workers() not in ([], [worker]), within=LIMIT, what="a new worker")
    runs = node.get("/v1/snapshot")["probes"]["started"]
    eventually(
        lambda: node.get("/v1/snapshot")["probes"]["started"] > runs + 2, within=LIMIT, what="more runs"
    )
    node.wait_for("127.0.0.1", "failed", "version 2")

    node.run(pool(check("TCP_CHECK")))
    eventually(lambda: node.workers() == [], within=LIMIT, what="the end of the worker")


def test_code_that_does_not_import_at_the_start_leaves_its_server_as_it_is(site, node, file):
    broken = site.write("broken.py", "raise KeyError('x')\n")
    node.run(pool(call(f"{broken}:f"), call(f"{file}:weighs", "option weight 7")))
    node.wait_for("127.0.0.1", "unknown", f"{broken}:1: KeyError")
    node.wait_for("127.0.0.2", "passed")
    assert [row["effective_weight"] for row in node.get("/v1/servers")["servers"]] == [1, 7]
    assert [problem["kind"] for problem in node.status()["problems"]] == ["check_cannot_run"]
    node.run(node.config.read_text().replace("weight 7", "weight 8"))


def test_each_user_has_a_worker_and_an_upgrade_keeps_the_verdicts(node, file):
    node.run(pool(*(call(f"{file}:who", f"user {user}") for user in ("nobody", "root", "nobody"))))
    node.wait_for("127.0.0.1", "failed", f"{(NOBODY.pw_uid,) * 3} {(NOBODY.pw_gid,) * 3} []")
    node.wait_for("127.0.0.2", "failed", "(0, 0, 0)")
    node.wait_for("127.0.0.3", "failed")
    before = node.workers()
    assert len(before) == 2

    node.send(upgrade.SIGNAL)
    eventually(lambda: node.lines().count("Startup complete") == 2, within=LIMIT, what=node.tail)
    eventually(lambda: node.get("/v1/snapshot")["probes"]["failed"] >= 3, within=LIMIT, what=node.tail)
    assert len(node.workers()) == 2
    assert not [pid for pid in before if Path(f"/proc/{pid}").exists()]
    assert "Adding service" not in node.log.read_text()


def test_a_worker_that_blocks_ends_with_a_killed_daemon(site, file):
    node, flag = site.create_node(), site.write("always", "")
    node.run(pool(call(f"{file}:sleeps", f"option flag {flag}", "connect_timeout 500", "warmup 0")))
    [worker] = node.workers()
    waits_in = Path(f"/proc/{worker}/wchan")
    eventually(lambda: "nanosleep" in waits_in.read_text(), within=LIMIT, what=waits_in.read_text)
    node.kill()

    eventually(lambda: not is_running(worker), within=LIMIT, what="the end of the worker")


def test_no_output_shows_a_secret_option(site, node, file):
    secret = site.write("secret", "Xyzzy\\in a file\n", 0o600)
    options = ("option role primary", 'secret_option key "Xyzzy one"', f"option_file token {secret}")
    node.run(pool(call(f"{file}:tells", *options), call(f"{file}:raises", *options)))
    node.wait_for("127.0.0.1", "failed", "{'role': '********', 'key': '********', 'token': '********'}")
    node.wait_for("127.0.0.2", "failed", "ValueError: ********")
    assert "ValueError: ********" in node.ctl("why", "127.0.0.2")
    secret.write_text("Xyzzy again")
    node.run(node.config.read_text().replace("Xyzzy one", "Xyzzy two"))
    secret.chmod(0o644)
    assert "chmod 600" in refused_reload(node)

    output = node.all_output()
    assert "in the background: ValueError: ********" in output
    assert "Xyzzy" not in output


def test_root_runs_only_code_that_no_other_user_can_change(site):
    passes = "async def f(target):\n    return True\n"
    foreign = site.write("foreign.py", passes, user="nobody")
    importing = site.write("importing.py", "from foreign import f\n")
    site.expect(80, [
        (call(f"{foreign}:f"), "passed"),
        (call(f"{foreign}:f", "user root"), f"unknown local-error: {foreign} would run as root"),
        (call(f"{importing}:f", "user root"), f"unknown local-error: {importing}:1: ImportError"),
        (call(f"{site.write('own.py', passes)}:f", "user root"), "passed"),
        (call(f"{site.write('private.py', passes, 0o600)}:f"), "unknown local-error: [Errno 13]"),
        (call(f"{foreign}:f", "user no-such-user"), "unknown local-error: Script user 'no-such-user'"),
        (check("PYTHON_CHECK", f"call {foreign}:f"), "unknown local-error: there is no user to run it as"),
    ])  # fmt: skip


def test_testing_a_file_runs_none_of_its_code(site):
    mark = site.create_directory("marks", "nobody") / "ran"
    file = site.write("marking.py", f"open('{mark}', 'w')\nasync def f(target):\n    return True\n")
    config = site.write("marking.conf", pool(call(f"{file}:f"), call("marking:f", "user root")))
    environment = {**os.environ, "PYTHONPATH": str(site.directory)}
    for words in (("config", "check"), ("config", "lint")):
        assert "error" not in site.run_ctl(*words, config, env=environment).stdout
    site.call(sys.executable, "-m", "keepalive_py", "-t", "-f", config)
    assert not mark.exists()

    assert site.run_ctl("checks", "try", "127.0.0.1", config).returncode == 0
    assert mark.owner() == "nobody"
    mark.unlink()
    assert site.run_ctl("checks", "try", "127.0.0.2", config, env=environment).returncode == 0
    assert mark.owner() == "root"
