"""What the takeover reads from the dump of either program."""

import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest
from takeover_rig import INSTANCE, load_config

from keepalive_py.cli.takeover import vrrp_facts
from keepalive_py.cli.takeover.programs import KEEPALIVED_PROGRAM, handles_signal
from keepalive_py.cli.takeover.vrrp_facts import configured_facts, parse_dump, read_facts
from keepalive_py.errors import KeepaliveError

DUMP = """ VRRP Instance = web
   State = MASTER
   Virtual IP (2):
     192.0.2.1/24 dev eth0 scope global set
     2001:DB8::1 dev eth0
   Virtual IP Excluded :
     not-an-address
 VRRP Instance = mail
   State = BACKUP
 VRRP Script = nginx
   Status = BAD
 VRRP Script = waiting
   Status = INIT
 Track file = flag
   Status = -3
 VRRP Track process = cron
   Have quorum = true
------< Interfaces >------
"""


def test_a_dump_gives_states_addresses_and_results():
    assert parse_dump(DUMP) == {
        "vrrp_instance web": "MASTER",
        "address 192.0.2.1": "",
        "address 2001:db8::1": "",
        "vrrp_instance mail": "",
        "vrrp_script nginx": "BAD",
        "track_file flag": "-3",
        "vrrp_track_process cron": "true",
    }


def test_a_configuration_has_facts_of_the_same_names(tmp_path):
    text = INSTANCE.replace("    advert_int 1\n", "virtual_ipaddress_excluded {\n2001:db8::1\n}\n")
    text += "vrrp_script nginx {\nscript /bin/true\n}\ntrack_file flag {\nfile /run/flag\n}\n"
    text += "vrrp_track_process cron {\nprocess cron\n}\n"
    assert configured_facts(load_config(tmp_path, text)) == parse_dump(DUMP).keys() - {"vrrp_instance mail"}


@pytest.fixture
def read(tmp_path, monkeypatch):
    """Read the facts of a program that has an old dump, and answers the signal with a text or not at all."""
    dump = tmp_path / "keepalived.data"
    dump.write_text(DUMP.replace("web", "stale"))
    os.utime(dump, (1, 1))
    config = load_config(tmp_path, INSTANCE)
    variables = {"TMPDIR": str(tmp_path)}
    running = SimpleNamespace(
        program=KEEPALIVED_PROGRAM, pid=os.getpid(), words=[], environment=lambda: variables
    )
    monkeypatch.setattr(vrrp_facts, "handles_signal", lambda *_: True)
    monkeypatch.setattr(vrrp_facts, "DUMP_TIMEOUT", 0.1)
    monkeypatch.setattr(vrrp_facts, "WRITING_TIME", 3600.0)

    def read_with(answer, written_at=None):
        def on_signal(*_):
            if answer is not None:
                dump.write_text(answer)
                os.utime(dump, written_at and (written_at, written_at))

        monkeypatch.setattr(os, "kill", on_signal)
        return read_facts(running, config)

    return read_with


def test_the_new_dump_is_read(read):
    assert read(DUMP) == parse_dump(DUMP)


def test_a_dump_without_its_last_section_counts_once_it_rests(read):
    assert read(DUMP.partition("--")[0], written_at=2) == parse_dump(DUMP)


@pytest.mark.slow
@pytest.mark.parametrize("answer", [None, "", DUMP.partition("--")[0]])
def test_an_old_or_unfinished_dump_is_not_read(read, answer):
    with pytest.raises(KeepaliveError, match="the dump of keepalived: not within"):
        read(answer)


BLOCKS = "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])"
READS = "ctypes.CDLL(None).signalfd(-1, (ctypes.c_ulong * 32)(1 << signal.{} - 1), 0)"


def start_program(setup):
    """Start a process that runs this statement, and exits with 0 at the end of its input."""
    code = f"import ctypes, signal, sys; {setup}; print(flush=True); sys.stdin.read()"
    child = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert child.stdout.readline() == b"\n"
    return child


@pytest.mark.parametrize(
    "setup", ["pass", "signal.signal(signal.SIGUSR1, signal.SIG_IGN)", BLOCKS, READS.format("SIGUSR2")]
)
def test_a_program_that_does_not_handle_the_signal_does_not_get_it(tmp_path, setup):
    with start_program(setup) as child:
        running = SimpleNamespace(program=KEEPALIVED_PROGRAM, pid=child.pid, words=[], environment=dict)
        with pytest.raises(KeepaliveError, match="does not handle SIGUSR1"):
            read_facts(running, load_config(tmp_path, INSTANCE))
    assert child.returncode == 0


@pytest.mark.parametrize(
    "setup", ["signal.signal(signal.SIGUSR1, print)", f"{BLOCKS}; {READS.format('SIGUSR1')}"]
)
def test_a_signal_is_handled_by_a_function_or_a_descriptor(setup):
    with start_program(setup) as child:
        assert handles_signal(child.pid, signal.SIGUSR1)
