"""Without a reload, root takes up no code that another user can change, even without script security."""

import os
import shutil
import signal
import tempfile
import time
from pathlib import Path

import pytest
from lab.check_site import LIMIT, check, service

from keepalive_py.config.schema.value_types import Script
from keepalive_py.lab.waiting import eventually
from keepalive_py.notify.security import ScriptPolicy, follow_link
from keepalive_py.system.accounts import Account

SERVER = "127.0.0.1"
REFUSED = "another user can change it"


def function(text):
    return f"def f(target):\n    raise OSError('{text}')\n"


def run(node, kind, line):
    node.run(service(1, {f"{SERVER} 80": check(kind, line, "user root")}))


def plant(site, name, text, mode=0o644):
    return site.write("new", text, mode, user="nobody").rename(site.directory / name)


@pytest.mark.parametrize("missing", ["module", "both"])
def test_code_that_appears_runs_once_it_is_safe(site, node, missing):
    name, text = f"uses_{missing}.py", f"from late_{missing} import f\n"
    if missing == "module":
        site.write(name, text)
    run(node, "PYTHON_CHECK", f"call {site.directory / name}:f")
    node.wait_for(SERVER, "unknown")
    helper = plant(site, f"late_{missing}.py", function("ran"))
    site.write(name, text)
    eventually(lambda: REFUSED in str(node.status()["problems"]), within=LIMIT, what=node.tail)
    shutil.chown(helper, "root")
    node.wait_for(SERVER, "failed", "ran")


def test_a_new_worker_imports_only_what_the_reload_has_accepted(site, node):
    plant(site, "theirs.py", "import os\ndef f(target):\n    raise OSError(f'pid {os.getpid()}.')\n")
    run(node, "PYTHON_CHECK", f"call {site.write('ours.py', 'from theirs import f')}:f")
    node.wait_for(SERVER, "failed", "pid")
    os.kill(first := node.workers()[0], signal.SIGKILL)
    (second,) = eventually(lambda: set(node.workers()) - {first}, within=LIMIT, what="a new worker")
    node.wait_for(SERVER, "failed", f"pid {second}.")

    plant(site, "theirs.py", function("changed"))
    os.kill(second, signal.SIGKILL)
    node.wait_for(SERVER, "unknown", REFUSED)
    node.reload_and_wait()
    node.wait_for(SERVER, "failed", "changed")


def test_the_code_before_a_missing_module_is_not_repeated(site, node):
    runs = site.write("runs", "")
    file = site.create_directory("quiet") / "counting.py"
    file.write_text(f"open('{runs}', 'a').write('x')\nfrom absent import f\n")
    time.sleep(1)  # a younger file counts as changed
    run(node, "PYTHON_CHECK", f"call {file}:f")
    node.wait_for(SERVER, "unknown", "absent")
    time.sleep(2)  # two retries
    file.with_name("new").write_text(function("found"))
    file.with_name("new").rename(file.with_name("absent.py"))
    node.wait_for(SERVER, "failed", "found")
    assert runs.read_text() == "xx"


def test_the_new_target_of_a_link_runs_once_it_is_safe(site, node):
    link, first = site.directory / "link", site.write("first", "#!/bin/sh\n", 0o755)
    link.symlink_to(first)
    run(node, "MISC_CHECK", f"misc_path {link}\nmisc_timeout 30")
    node.wait_for(SERVER, "passed")
    link.unlink()
    link.symlink_to(second := plant(site, "second", "#!/bin/sh\nexit 7\n", 0o755))
    first.unlink()
    node.wait_for(SERVER, "unknown", "No such file")
    shutil.chown(second, "root")
    node.wait_for(SERVER, "failed", "7")


@pytest.mark.parametrize(
    ("is_enforced", "foreign", "runs"),
    [
        (False, "", True),
        (True, "", False),
        (False, "..2", False),
        (False, "..2/check", False),
        (False, "..data", False),
    ],
)
def test_a_script_follows_its_config_map(site, is_enforced, foreign, runs):
    volume = Path(tempfile.mkdtemp(dir=site.directory))
    (volume / "..2").mkdir(0o755)
    volume.chmod(0o777)
    target = site.write(f"{volume.name}/..2/check", "#!/bin/sh\n", 0o755)
    (volume / "..data").symlink_to("..2")
    (volume / "check").symlink_to("..data/check")
    if foreign:
        os.lchown(volume / foreign, 65534, -1)
    script = Script((f"{volume}/..1/check",), "check", link=f"{volume}/check")

    followed = follow_link(script, ScriptPolicy(Account(0, 0), enforce=is_enforced))

    assert (followed and followed.argv) == ((str(target),) if runs else None)
