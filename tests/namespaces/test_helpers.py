"""FTP and TFTP through the nftables dataplane, without and with the rules that the manual shows."""

import contextlib
import ftplib
import re
import socket
import threading
from functools import partial
from pathlib import Path

import pytest
from lab.setups import rule
from lab.site import TIMEOUT, VIP, Site, service
from lab.visitors import unused_port, visiting

from keepalive_py.lab.waiting import equal

V = VIP[4]
SERVER = "10.2.0.11"
MANUAL = (Path(__file__).parents[2] / "docs/services.md").read_text()
RULES = re.search(r"(?ms)^    table inet helpers .*?^    }$", MANUAL)[0].replace("10.0.0.10", V)
PATIENCE = 1.0  # s for a transfer that is expected to fail


@contextlib.contextmanager
def serving(tmp_path, method, protocol, port):
    """Yield a site whose server clients reach only through the node."""
    config = service(method, protocol=f"protocol {protocol}", port=port, servers=(SERVER,))
    with contextlib.closing(Site(tmp_path, method)) as site:
        hidden = rule(
            "filter", "forward", 0, f'oif "client" ip saddr != {V} drop; iif "client" ip daddr != {V} drop'
        )
        site.router.output(["sh", "-ec", hidden])
        site.daemon.options += ("--dataplane", "nftables")
        site.start(config.replace(f"{V} 80", f"{V} {port}"))
        yield site


def add_rules(site):
    site.node.output(["nft", "-f", "-"], stdin=RULES)


def new_socket(stack, host, timeout, kind=socket.SOCK_STREAM):
    opened = stack.enter_context(host.call(socket.socket, type=kind))
    opened.settimeout(timeout)
    return opened


def transfers(site, listener, command, timeout):
    """Play both sides of an FTP session, and return whether its data connection is made."""

    def tell(sender, receiver, line):
        sender.sendall(f"{line}\r\n".encode())
        return receiver.recv(200).decode()

    with contextlib.ExitStack() as stack:
        client = new_socket(stack, site.client, TIMEOUT)
        client.connect((V, 21))
        server = stack.enter_context(listener.accept()[0])
        tell(server, client, "220 ready")
        tell(client, server, "USER anonymous")
        tell(server, client, "230 welcome")
        is_passive = command in ("PASV", "EPSV")
        waiting, calling = (site.servers[0], site.client) if is_passive else (site.client, site.servers[0])
        data = new_socket(stack, waiting, timeout)
        data.bind((SERVER if is_passive else "10.1.0.2", 0))
        data.listen()
        address, port = data.getsockname()
        numbers = ",".join(map(str, (*address.split("."), *divmod(port, 256))))
        if is_passive:
            tell(client, server, command)
        if command == "PASV":
            target = ftplib.parse227(tell(server, client, f"227 Entering Passive Mode ({numbers})"))
        elif command == "EPSV":
            target = ftplib.parse229(
                tell(server, client, f"229 Entering Extended Passive Mode (|||{port}|)"), (V,)
            )
        else:
            target = ftplib.parse227(f"227 {tell(client, server, f'PORT {numbers}')}")
        return new_socket(stack, calling, timeout).connect_ex(target) == 0


@pytest.mark.parametrize("method", ["NAT", "FNAT"])
def test_ftp_is_a_problem_until_the_rules_of_the_manual_translate_it(tmp_path, method):
    with (
        serving(tmp_path, method, "TCP", 21) as site,
        site.servers[0].call(socket.create_server, ("", 21)) as listener,
    ):
        (problem,) = site.daemon.status()["problems"]
        assert "FTP" in problem["what"]
        assert f"## {re.search('`(.*)`', problem['remedy'])[1]}\n" in MANUAL
        assert not transfers(site, listener, "PASV", PATIENCE)
        add_rules(site)
        for command in ("PASV", "EPSV", "PORT"):
            assert transfers(site, listener, command, TIMEOUT), command
        equal(lambda: "setting_substituted" in site.problems(), False, within=TIMEOUT, what=site.daemon.tail)


@pytest.mark.parametrize(("port", "is_enough"), [(21, True), (2121, False)])
def test_a_helper_of_iptables_counts_if_it_is_for_the_service(tmp_path, port, is_enough):
    with serving(tmp_path, "NAT", "TCP", 21) as site:
        site.node.output(f"iptables -t raw -A PREROUTING -p tcp --dport {port} -j CT --helper ftp".split())
        site.daemon.reload_and_wait()
        assert site.problems() == (set() if is_enough else {"setting_substituted"})


@contextlib.contextmanager
def answering_from_new_ports(host, port):
    done = threading.Event()

    def answer():
        while not done.is_set():
            with (
                contextlib.suppress(TimeoutError),
                host.call(socket.socket, type=socket.SOCK_DGRAM) as sender,
            ):
                question, client = listener.recvfrom(600)
                if question:  # the doctor's probe is empty
                    sender.sendto(b"\0\3\0\1content", client)

    with contextlib.ExitStack() as stack:
        listener = new_socket(stack, host, 0.1, socket.SOCK_DGRAM)
        listener.bind(("", port))
        thread = threading.Thread(target=answer)
        thread.start()
        stack.callback(thread.join)
        stack.callback(done.set)
        yield


def fetch(site, port, timeout):
    with contextlib.ExitStack() as stack, contextlib.suppress(TimeoutError):
        client = new_socket(stack, site.client, timeout, socket.SOCK_DGRAM)
        client.bind(("", unused_port()))
        client.sendto(b"\0\1file\0octet\0", (V, port))
        return client.recvfrom(600)[1][0] == V
    return False


@pytest.mark.parametrize("method", ["NAT", "FNAT"])
def test_the_doctor_names_the_port_of_tftp_and_accepts_the_rules_of_the_manual(tmp_path, method):
    with serving(tmp_path, method, "UDP", 69) as site, answering_from_new_ports(site.servers[0], 69):
        with visiting(partial(fetch, site, 69, PATIENCE)) as served:
            cause = site.doctor("--wait", "30")["cause"]
        assert (any(served), cause["kind"], cause["severity"]) == (
            False,
            "answer_from_other_port",
            "critical",
        )
        assert "helper" in cause["remedy"]
        add_rules(site)
        with visiting(partial(fetch, site, 69, TIMEOUT)) as served:
            result = site.doctor("--wait", "30")
        assert (all(served), result["state"]) == (True, "ok"), result["summary"]
        assert "from another port of the virtual address" in str(result["services"])
