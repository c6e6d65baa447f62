"""Our BFD speaker against BIRD's and FRR's, in two namespaces on one wire."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from shutil import which
from typing import Any

import pytest

from keepalive_py.bfd import Speaker
from keepalive_py.config.blocks.bfd_instance import METHODS, Authentication, BfdInstance, BfdKey
from keepalive_py.config.secret import Secret
from keepalive_py.health.verdict import Failed, Passed, Reason, Verdict
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.wire.bfd import Control, State, encode

INTERVAL = 0.2  # s, both ways
MULTIPLIER = 3
DETECTION = INTERVAL * MULTIPLIER
SLACK = 1.5  # s; a user-mode kernel on one busy processor
IDLE_INTERVAL = 1.0  # s, while the session is down (RFC 5880 section 6.8.3)
COMES_UP = 15.0

UP = Passed("")
LOST = Failed(Reason.PEER_DOWN, "control detection time expired")
TOLD = Failed(Reason.PEER_DOWN, "neighbor signaled session down")
NO_SESSION = Failed(Reason.PEER_DOWN, "no session yet")

FRR = Path("/usr/lib/frr")
LACKING = [name for name in ("bird", "birdc", "ip") if not which(name)]
pytestmark = pytest.mark.skipif(bool(LACKING), reason=f"lacking: {', '.join(LACKING)}")

BIRD = f"""
router id 192.0.2.2;
protocol device {{}}
protocol bfd wire {{
    interface "*" {{ min rx interval 200 ms; min tx interval 200 ms; multiplier {MULTIPLIER}; OPTIONS }};
    multihop {{ min rx interval 200 ms; min tx interval 200 ms; multiplier {MULTIPLIER}; }};
    NEIGHBOR
}}
"""


class Bird:
    """BIRD in a namespace, with one BFD neighbour."""

    def __init__(self, home: Namespace, directory: Path, neighbor: str, options: str = "") -> None:
        self.home = home
        self.config, self.control = directory / "bird.conf", directory / "bird.ctl"
        self.text = BIRD.replace("NEIGHBOR", f"neighbor {neighbor};")
        self.config.write_text(self.text.replace("OPTIONS", options))
        self.pid_file = directory / "pid"
        self.start()

    def start(self) -> None:
        argv = ["bird", "-f", "-c", str(self.config), "-s", str(self.control), "-P", str(self.pid_file)]
        quiet = subprocess.DEVNULL
        self.process = self.home.call(subprocess.Popen, argv, stdout=quiet, stderr=quiet)
        eventually(self.control.exists, within=COMES_UP, what="BIRD answers")

    def say(self, *words: str) -> str:
        return self.home.output(["birdc", "-s", str(self.control), *words])

    def configure(self, options: str) -> None:
        """Reload BIRD with other options of its interfaces."""
        self.config.write_text(self.text.replace("OPTIONS", options))
        assert "Reconfigured" in self.say("configure")

    def sees(self) -> str:
        """The state that BIRD has the session in."""
        lines = [line.split() for line in self.say("show", "bfd", "sessions").splitlines()]
        return next((line[2] for line in lines if len(line) > 3 and line[1] in ("veth-b", "---")), "")

    def end(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.kill()
        self.process.wait()
        self.control.unlink()


FRR_CONFIG = f"""
bfd
 peer 10.0.0.1 interface veth-b
  detect-multiplier {MULTIPLIER}
  receive-interval 200
  transmit-interval 200
 !
!
"""


class Frr:
    """zebra (for its interfaces) and bfdd in a namespace."""

    def __init__(self, home: Namespace) -> None:
        # FRR drops root, and the tests' own directories are root's alone.
        self.home, self.directory = home, Path(tempfile.mkdtemp(prefix="frr-", dir="/run"))
        directory = self.directory
        shutil.chown(directory, "frr", "frr")
        (directory / "bfdd.conf").write_text(FRR_CONFIG)
        (directory / "zebra.conf").write_text("")
        self.start()

    def start(self) -> None:
        bfdd_socket = str(self.directory / "ctl")
        self.processes = [self._started("zebra"), self._started("bfdd", "--bfdctl", bfdd_socket)]

    def _started(self, name: str, *more: str) -> subprocess.Popen[bytes]:
        here = self.directory
        places = ["-z", f"{here}/zserv", "-i", f"{here}/{name}.pid", "--vty_socket", str(here)]
        argv = [str(FRR / name), "-u", "frr", "-g", "frr", *places, "-P", "0", "-f", f"{here}/{name}.conf"]
        quiet = subprocess.DEVNULL
        process: subprocess.Popen[bytes] = self.home.call(
            subprocess.Popen, [*argv, *more], stdout=quiet, stderr=quiet
        )
        eventually((here / f"{name}.vty").exists, within=COMES_UP, what=f"{name} answers")
        return process

    def say(self, *lines: str) -> str:
        commands = [word for line in lines for word in ("-c", line)]
        return self.home.output(["vtysh", "--vty_socket", str(self.directory), *commands])

    def sees(self) -> str:
        """The state that FRR has the session in, "Up" or "Down"."""
        lines = [line.split() for line in self.say("show bfd peers brief").splitlines()]
        return next((line[3].capitalize() for line in lines if line[2:3] == ["10.0.0.1"]), "")

    def end(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        for vty in self.directory.glob("*.vty"):
            vty.unlink()


class Wire:
    """Two namespaces, our speaker in one of them, and every verdict with its time."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ours, self.theirs = Namespace("ours"), Namespace("theirs")
        link(self.ours, "veth-a", self.theirs, "veth-b")
        self.ours.ip("address add 10.0.0.1/24 dev veth-a", "address add fd00::1/64 dev veth-a nodad")
        self.theirs.ip("address add 10.0.0.2/24 dev veth-b", "address add fd00::2/64 dev veth-b nodad")
        self.reports: list[tuple[float, Verdict]] = []
        self.other: Bird | Frr | None = None
        self.speaker = self.ours.call(Speaker, self._report)
        self.ours.call(self.speaker.attach, self.ours.loop)

    def _report(self, _name: str, verdict: Verdict) -> None:
        self.reports.append((time.monotonic(), verdict))

    def verdicts(self) -> list[Verdict]:
        return [verdict for _, verdict in self.reports]

    def start_frr(self) -> Frr:
        frr = self.other = Frr(self.theirs)
        return frr

    def start_bird(self, neighbor: str = '10.0.0.1 dev "veth-b"', options: str = "") -> Bird:
        bird = self.other = Bird(self.theirs, self.directory, neighbor, options)
        return bird

    def restart(self, *, say_goodbye: bool) -> None:
        """Continue with a new speaker, which knows nothing of the old one."""
        if not say_goodbye:
            self.ours.call(self._silence)
        self.ours.call(self.speaker.close)
        self.reports.clear()
        self.speaker = self.ours.call(Speaker, self._report)
        self.ours.call(self.speaker.attach, self.ours.loop)

    def _silence(self) -> None:
        runner = self.speaker.runners["peer"]
        assert runner.socket is not None
        runner.socket.close()
        runner.socket = None

    def follow(self, neighbor: str = "10.0.0.2", **more: Any) -> None:
        options: dict[str, Any] = {"min_rx": INTERVAL, "min_tx": INTERVAL, "multiplier": MULTIPLIER, **more}
        instance = BfdInstance(name="peer", neighbor=ip_address(neighbor), **options)
        self.ours.call(self.speaker.apply, {"peer": instance})

    def come_up(self) -> None:
        equal(lambda: self.verdicts()[-1:], [UP], within=COMES_UP, what="we say Up")
        assert self.other is not None
        equal(self.other.sees, "Up", within=COMES_UP, what="the other end says Up")

    def close(self) -> None:
        self.ours.call(self.speaker.close)
        if self.other is not None:
            self.other.end()
        if isinstance(self.other, Frr):
            shutil.rmtree(self.other.directory)
        self.ours.close()
        self.theirs.close()


@pytest.fixture
def wire(tmp_path: Path) -> Iterator[Wire]:
    if os.geteuid() != 0:
        pytest.skip("lacking: root")
    made = Wire(tmp_path)
    yield made
    made.close()


def take_notice(wire: Wire, happen: Callable[[], Any], wanted: Verdict) -> float:
    """Seconds from what happens to our verdict."""
    before, began = len(wire.reports), time.monotonic()
    happen()
    equal(lambda: wire.verdicts()[before:][:1], [wanted], within=COMES_UP, what=f"we say {wanted}")
    return wire.reports[before][0] - began


def require_timely_loss(wire: Wire, silence: Callable[[], Any]) -> None:
    """The detection time begins with the last packet, which is older than INTERVAL if the next is late."""
    session = wire.speaker.runners["peer"].session
    heard_at = wire.ours.call(lambda: session.detection_deadline - session.detection_time)
    before = len(wire.reports)
    assert take_notice(wire, silence, LOST) <= DETECTION + SLACK
    assert wire.reports[before][0] - heard_at >= DETECTION


@pytest.mark.parametrize(
    ("theirs", "ours", "options"),
    [
        ('10.0.0.1 dev "veth-b"', "10.0.0.2", {}),
        ('10.0.0.1 dev "veth-b"', "10.0.0.2", {"source": ip_address("10.0.0.1")}),
        ('10.0.0.1 dev "veth-b"', "10.0.0.2", {"passive": True}),
        ('fd00::1 dev "veth-b"', "fd00::2", {}),
        ("10.0.0.1 local 10.0.0.2 multihop yes", "10.0.0.2", {"multihop": True, "max_hops": -1}),
    ],
    ids=["IPv4", "source", "passive", "IPv6", "multihop"],
)
def test_we_come_up_with_bird(wire: Wire, theirs: str, ours: str, options: dict[str, Any]) -> None:
    wire.start_bird(theirs)
    wire.follow(ours, **options)
    wire.come_up()


def test_a_dead_neighbour_is_found_within_the_detection_time(wire: Wire) -> None:
    bird = wire.start_bird()
    wire.follow()
    wire.come_up()
    stop, go_on = signal.SIGSTOP, signal.SIGCONT
    require_timely_loss(wire, lambda: bird.process.send_signal(stop))
    take_notice(wire, lambda: bird.process.send_signal(go_on), UP)


def test_a_cut_wire_is_found_on_both_ends(wire: Wire) -> None:
    bird = wire.start_bird()
    wire.follow()
    wire.come_up()
    take_notice(wire, lambda: wire.theirs.ip("link set veth-b down"), LOST)
    equal(lambda: bird.sees() != "Up", True, within=COMES_UP, what="BIRD says Down")
    take_notice(wire, lambda: wire.theirs.ip("link set veth-b up"), UP)


def test_a_neighbor_that_disables_bfd_is_down(wire: Wire) -> None:
    # BIRD 2.0.12 falls silent then, it does not say AdminDown
    bird = wire.start_bird()
    wire.follow()
    wire.come_up()
    take_notice(wire, lambda: bird.say("disable", "wire"), LOST)
    take_notice(wire, lambda: bird.say("enable", "wire"), UP)


def test_bird_notices_our_stop(wire: Wire) -> None:
    bird = wire.start_bird()
    wire.follow()
    wire.come_up()
    wire.ours.call(wire.speaker.apply, {})
    equal(bird.sees, "Down", within=DETECTION - INTERVAL + SLACK, what="BIRD says Down")


def agrees(bird: Bird, interval: float) -> bool:
    """Does BIRD send so often?"""
    return f" {interval:.3f} " in bird.say("show", "bfd", "sessions")


def test_other_intervals_do_not_end_the_session(wire: Wire) -> None:
    bird = wire.start_bird()
    wire.follow()
    wire.come_up()
    for interval in (0.5, 0.1):
        wire.follow(min_tx=interval, min_rx=interval)
        eventually(partial(agrees, bird, max(interval, INTERVAL)), within=COMES_UP, what="BIRD agrees")
    assert wire.verdicts() == [UP]


def test_a_missing_neighbor_is_down(wire: Wire) -> None:
    wire.follow()
    equal(wire.verdicts, [NO_SESSION], within=COMES_UP, what="we say Down")
    wire.start_bird()
    wire.come_up()


def test_a_bird_on_the_same_host_may_speak_bfd_on_another_address(wire: Wire) -> None:
    wire.ours.ip("address add 10.0.0.9/24 dev veth-a")
    wire.follow(source=ip_address("10.0.0.1"))
    local = Bird(wire.ours, wire.directory, '10.0.0.8 dev "veth-a"')
    (wire.directory / "theirs").mkdir()
    wire.other = Bird(wire.theirs, wire.directory / "theirs", '10.0.0.1 dev "veth-b"')
    try:
        wire.come_up()
        assert "10.0.0.8" in local.say("show", "bfd", "sessions")
    finally:
        local.end()


@pytest.mark.parametrize("order", [1, -1], ids=["source first", "source last"])
@pytest.mark.parametrize("source", ["10.0.0.1", "10.0.0.9"])
def test_a_session_with_a_source_runs_beside_one_without(wire, order, source):
    wire.ours.ip("address add 10.0.0.9/24 dev veth-a")
    wire.theirs.ip("address add 10.0.0.3/24 dev veth-b")
    sessions = {"10.0.0.2": None, "10.0.0.3": ip_address(source)}
    ours = {
        name: BfdInstance(name=name, neighbor=ip_address(name), source=own) for name, own in sessions.items()
    }
    theirs = {
        name: BfdInstance(name=name, neighbor=own or ip_address("10.0.0.1"), source=ip_address(name))
        for name, own in sessions.items()
    }
    other = wire.theirs.call(Speaker, lambda *_: None)
    wire.theirs.call(other.attach, wire.theirs.loop)
    wire.theirs.call(other.apply, theirs)
    wire.ours.call(wire.speaker.apply, dict(list(ours.items())[::-order]))
    try:
        equal(lambda: list(map(wire.speaker.verdict, ours)), [UP, UP], within=COMES_UP, what="both are Up")
    finally:
        wire.theirs.call(other.close)


def test_a_session_without_a_source_leaves_the_port_to_another_program(wire):
    with wire.ours.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("0.0.0.0", 3784))
        ours = {
            "bound": BfdInstance(
                name="bound", neighbor=ip_address("10.0.0.2"), source=ip_address("10.0.0.1")
            ),
            "free": BfdInstance(name="free", neighbor=ip_address("10.0.0.3")),
        }
        wire.ours.call(wire.speaker.apply, ours)
        assert "in use" in wire.speaker.verdict("free").detail


# Authentication


def keys(*passwords: tuple[int, str]) -> tuple[BfdKey, ...]:
    return tuple(BfdKey(number, Secret(text)) for number, text in passwords)


SHA1 = {"authentication": Authentication.METICULOUS_KEYED_SHA1, "keys": keys((1, "correct horse"))}
BIRD_SHA1 = 'authentication meticulous keyed sha1; password "correct horse" { id 1; };'


@pytest.mark.parametrize("method", METHODS)
def test_bird_and_we_authenticate_each_other(wire: Wire, method: str) -> None:
    wire.start_bird(options=f'authentication {method}; password "correct horse" {{ id 7; }};')
    wire.follow(authentication=METHODS[method], keys=keys((7, "correct horse")))
    wire.come_up()
    wire.ours.run(asyncio.sleep(3 * DETECTION))  # more packets than the window of sequence numbers has
    assert wire.verdicts() == [UP]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({**SHA1, "keys": keys((1, "battery staple"))}, "wrong password"),
        ({**SHA1, "keys": keys((2, "correct horse"))}, "unknown key ID"),
        ({**SHA1, "authentication": Authentication.KEYED_SHA1}, "another authentication type"),
        ({}, "authentication is not in use"),
    ],
)
def test_without_the_same_password_there_is_no_session(
    wire: Wire, options: dict[str, Any], reason: str
) -> None:
    bird = wire.start_bird(options=BIRD_SHA1)
    wire.follow(**options)
    why = Failed(Reason.PEER_DOWN, f"no session yet, packets are dropped: {reason}")
    equal(wire.verdicts, [why], within=COMES_UP, what="we say why")
    assert bird.sees() == "Down"


def send_spoofed(wire: Wire, **numbers: int) -> None:
    """Send packets that say Down, from the neighbor's own address and with the TTL of its link."""
    with wire.theirs.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 255)
        sock.bind(("10.0.0.2", 0))
        for state in (State.ADMIN_DOWN, State.DOWN):
            sock.sendto(encode(Control(state=state, **numbers)), ("10.0.0.1", 3784))


@pytest.mark.parametrize("authenticated", [False, True])
def test_spoofed_packets_do_not_end_a_session(wire: Wire, authenticated: bool) -> None:
    wire.start_bird(options=BIRD_SHA1 if authenticated else "")
    wire.follow(**SHA1 if authenticated else {})
    wire.come_up()
    session = wire.speaker.runners["peer"].session
    for yours in (0, session.discriminator - 1 or 7):
        send_spoofed(wire, my_discriminator=7, your_discriminator=yours)  # dropped by the kernel
    send_spoofed(wire, my_discriminator=7, your_discriminator=session.discriminator)
    equal(lambda: wire.speaker.discarded, {"no session": 2}, within=COMES_UP, what="they are dropped")
    wire.ours.run(asyncio.sleep(DETECTION))
    assert wire.verdicts() == [UP]


@pytest.mark.parametrize("kind", ["bird", "frr"])
def test_a_neighbor_that_is_restarted_is_found_and_comes_up_again(wire: Wire, kind: str) -> None:
    """Its new packets lack our discriminator, as forged ones do, so they are dropped until the detection time
    is over. Then two exchanges at the idle interval of a second follow."""
    other = wire.start_bird() if kind == "bird" else wire.start_frr()
    wire.follow()
    wire.come_up()

    def restart() -> None:
        other.end()
        other.start()

    require_timely_loss(wire, restart)
    wire.come_up()
    lost, up = (when for when, _ in wire.reports[-2:])
    assert up - lost <= 2 * IDLE_INTERVAL + SLACK
    wire.ours.run(asyncio.sleep(2 * DETECTION))
    assert wire.verdicts() == [UP, LOST, UP]


@pytest.mark.parametrize("say_goodbye", [True, False])
def test_an_authenticated_session_survives_our_restart(wire: Wire, say_goodbye: bool) -> None:
    wire.start_bird(options=BIRD_SHA1)
    wire.follow(**SHA1)
    wire.come_up()
    wire.restart(say_goodbye=say_goodbye)
    wire.follow(**SHA1)
    wire.come_up()
    assert wire.verdicts() == [UP]  # never down meanwhile, so no server is taken out


def test_passwords_change_without_an_interruption(wire: Wire) -> None:
    bird = wire.start_bird(options=BIRD_SHA1)
    wire.follow(**SHA1)
    wire.come_up()
    old, new = (1, "correct horse"), (2, "battery staple")
    both = 'authentication meticulous keyed sha1; password "{}" {{ id {}; }}; password "{}" {{ id {}; }};'
    wire.follow(**{**SHA1, "keys": keys(old, new)})
    bird.configure(both.format(*new[::-1], *old[::-1]))
    wire.ours.run(asyncio.sleep(DETECTION))
    wire.follow(**{**SHA1, "keys": keys(new)})
    wire.ours.run(asyncio.sleep(2 * DETECTION))
    assert wire.verdicts() == [UP]
    assert bird.sees() == "Up"


@pytest.mark.skipif(not (FRR / "bfdd").exists(), reason="lacking: frr")
def test_frr_and_we_agree_about_every_change(wire: Wire) -> None:
    frr = wire.start_frr()
    wire.follow()
    wire.come_up()
    peer = ("configure terminal", "bfd", "peer 10.0.0.1 interface veth-b")
    take_notice(wire, lambda: frr.say(*peer, "shutdown"), TOLD)
    take_notice(wire, lambda: frr.say(*peer, "no shutdown"), UP)
    bfdd = frr.processes[1]
    require_timely_loss(wire, lambda: bfdd.send_signal(signal.SIGSTOP))
    take_notice(wire, lambda: bfdd.send_signal(signal.SIGCONT), UP)
    wire.ours.call(wire.speaker.apply, {})
    equal(frr.sees, "Down", within=DETECTION - INTERVAL + SLACK, what="FRR says Down")
