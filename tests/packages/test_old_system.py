"""The RPM and the archive on a system with glibc 2.17 and without Python, which `build-root` imitates."""

import contextlib
import os
import re
import shutil
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from lab.chain import CHECK, POOLS, VIP, Chain, ask, service
from lab.debian import LONG, ROOT, Machine, own_cgroup
from lab.systemd import Systemd
from releases.conffiles import digests_below

from keepalive_py.lab.waiting import equal, eventually

HOME = "/usr/lib/keepalive-py"
CONFIG = "/etc/keepalived/keepalived.conf"
VRRP = """vrrp_instance a {
    interface up\n virtual_router_id 1\n version 3\n advert_int 0.5\n virtual_ipaddress {\n 10.2.0.9\n }
}
"""
LEFT = "find /etc /usr /var /run -name '*keepalive[-_]py*' ! -name '*.rpmsave'; ! grep keepalive /etc/group"
RPM = "/usr/bin/rpm --nodeps --force-debian"  # the files that it requires are there, but belong to no package


class Node(Systemd):
    LOCAL_UNITS = tuple(f"{each}/systemd/system" for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib"))

    def __init__(self, directory):
        self.chain = Chain(directory, "nftables")
        self._cgroup = own_cgroup() / f"packages-{os.getpid()}"
        super().__init__(self.chain.node, directory, self._cgroup)

    def shell(self, script):
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--pid", "--net", "--uts", "--root", "--wd"]
        done = subprocess.run(
            [*enter, "/bin/sh", "-ec", script], env={"PATH": "/usr/sbin:/usr/bin", "HOME": "/root"},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600,
        )  # fmt: skip
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{self.log.read_text()[-3000:]}"
        return done.stdout.strip()

    def put(self, file):
        shutil.copy(file, self.path("/root"))
        return f"/root/{file.name}"

    def main_pid(self):
        return self.shell("systemctl show --property=MainPID keepalive-py")

    @contextlib.contextmanager
    def under_traffic(self):
        """No new connection may fail, and an open one must keep its server."""
        done = threading.Event()

        def send():
            lasting = self.chain.connect()
            server, count = ask(lasting)[0], 0
            while not done.wait(0.05):
                with self.chain.connect() as new:
                    assert ask(new)
                assert ask(lasting)[0] == server
                count += 1
            return count

        with ThreadPoolExecutor(1) as pool:
            clients = pool.submit(send)
            try:
                yield
            finally:
                done.set()
        assert clients.result() > 0

    def close(self):
        super().close()
        self.chain.close()
        eventually(self._remove_cgroup, within=LONG, what="the end of the node")

    _remove_cgroup = Machine._remove_cgroup


@pytest.fixture
def node(old_root, tmp_path, monkeypatch):
    monkeypatch.setenv("KEEPALIVE_ROOT", str(old_root))
    with contextlib.closing(Node(tmp_path)) as started:
        assert "version 2.17" in started.shell("/lib64/libc.so.6")
        assert started.shell("find /usr/bin /usr/sbin -name 'python*'") == ""
        yield started


@pytest.fixture(scope="module")
def newer(built, tmp_path_factory):
    """The same with another version."""
    directory = tmp_path_factory.mktemp("newer")
    (archive,) = built.glob("*.tar.gz")
    subprocess.run(
        ["tar", "-xf", archive, "--strip-components=1", "--one-top-level=tree"], cwd=directory, check=True
    )
    (package,) = (directory / f"tree{HOME}").glob("lib/python3.*[0-9][0-9]/site-packages/keepalive_py")
    (package / "_version.py").write_text("__version__ = '9.9'\n")
    subprocess.run(["tar", "-I", "gzip -1", "-cf", "newer.tar.gz", "tree"], cwd=directory, check=True)
    # The scriptlets are those of the built package.
    (rpm,) = built.glob("keepalive-py-[0-9]*.rpm")
    sections = "".join(f"%%{name}\n%{{{name}}}\n" for name in ("posttrans", "preun", "postun"))
    scripts = subprocess.check_output(["rpm", "-qp", "--queryformat", sections, rpm], text=True)
    files = subprocess.check_output(
        ["rpm", "-qp", "--queryformat", "[%{filemodes:perms} %{filenames}\n]", rpm], text=True
    )
    listed = re.sub(r"(?m)^(.)\S+ (.*)", lambda m: f'{"%dir " * (m[1] == "d")}"{m[2]}"', files)
    listed = re.sub('(?m)^"/etc', '%config(noreplace) "/etc', listed)
    (directory / "newer.spec").write_text(
        "%global __os_install_post %{nil}\n%global _build_id_links none\n%global _binary_payload w0.ufdio\n"
        "%global _unpackaged_files_terminate_build 0\nName: keepalive-py\nVersion: 9.9\nRelease: 1\n"
        "Summary: newer\nLicense: none\nAutoReqProv: no\n%description\n"
        f"%install\ncp -al {directory}/tree/. %{{buildroot}}\n{scripts}%files\n{listed}"
    )
    return {"rpm": rpmbuild(directory / "newer.spec", directory), "archive": directory / "newer.tar.gz"}


def rpmbuild(spec, directory, *options):
    subprocess.run(
        ["rpmbuild", "--quiet", "-bb", f"--define=_topdir {directory}", *options, spec], check=True
    )
    (package,) = directory.glob("RPMS/*/*.rpm")
    return package


def install(node, file):
    name = node.put(file)
    if file.suffix == ".rpm":
        return node.shell(f"{RPM} -U {name}")
    return node.shell(f"mkdir /root/a; cd /root/a; tar -xzf {name}; ./*/install; rm -r /root/a {name}")


def rpm_of(built):
    (package,) = built.glob("keepalive-py-[0-9]*.rpm")
    return package


@pytest.mark.parametrize("kind", ["rpm", "archive"])
def test_it_is_installed_upgraded_under_traffic_and_removed(node, built, newer, kind):
    assert install(node, rpm_of(built) if kind == "rpm" else next(built.glob("*.tar.gz"))) == ""
    assert node.main_pid() == "MainPID=0"
    assert not re.search("stale|could not create", node.shell(f"{HOME}/bin/python -v -m keepalive_py -v"))

    node.write(CONFIG, VRRP + POOLS + service(each=CHECK))
    node.shell("echo '# mine' >>/etc/default/keepalive-py; systemctl enable --now keepalive-py")
    eventually(lambda: "10.2.0.9" in node.chain.node.addresses("up"), within=LONG, what="the address")
    with node.under_traffic():
        node.shell("keepalive-ctl drain 10.4.0.13:7000; systemctl reload keepalive-py")
        node.shell("systemctl restart keepalive-py")
        eventually(lambda: "10.2.0.9" in node.chain.node.addresses("up"), within=LONG, what="the address")
        before = node.main_pid()
        assert install(node, newer[kind]) == ""
        assert node.shell("keepalive-ctl version").split() == ["installed", "9.9", "running", "9.9"]
    assert node.main_pid() == before
    assert "10.2.0.9" in node.chain.node.addresses("up")
    assert "10.4.0.13" in node.shell("keepalive-ctl overrides")
    assert "# mine" in node.shell("cat /etc/default/keepalive-py")

    node.shell(f"{RPM} -e keepalive-py" if kind == "rpm" else "/usr/share/keepalive-py/uninstall")
    assert node.shell(LEFT) == ""
    assert node.path(CONFIG).exists()
    with pytest.raises(ConnectionRefusedError):
        node.chain.connect(VIP[4])


def test_the_demo_runs_with_the_address_of_the_client(node, built):
    install(node, rpm_of(built))
    output = node.shell(f"{HOME}/bin/python /usr/share/doc/keepalive-py/examples/demo/demo.py")
    assert "reads the client 198.51.100.7:" in output
    assert "Demo finished." in output


def test_it_has_all_libraries_and_trusts_the_authorities_of_the_host(node, built, tmp_path):
    install(node, rpm_of(built))
    node.shell(
        f"{HOME}/bin/python -c 'import cryptography.hazmat.primitives.serialization, dbus_fast, lzma,"
        " pyroute2, sqlite3; from keepalive_py.python_checks.clients import grpc, ldap, mysql, pgsql'\n"
        f"{HOME}/bin/python -m venv /root/kit; /root/kit/bin/pip --version"
    )
    pem = tmp_path / "server.pem"
    subprocess.run(
        f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=lab -keyout {pem} -out {pem}".split(),
        check=True, capture_output=True,
    )  # fmt: skip
    digest = subprocess.check_output(["openssl", "x509", "-noout", "-hash", "-in", pem], text=True).strip()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    node.write("/root/try.py", TRY_TLS)
    with (
        node.namespace.call(socket.create_server, ("127.0.0.1", 4433)) as listener,
        ThreadPoolExecutor(1) as pool,
    ):
        listener.settimeout(LONG)

        def is_trusted():
            pool.submit(lambda: context.wrap_socket(listener.accept()[0], server_side=True).close())
            return node.shell(f"{HOME}/bin/python /root/try.py") == "trusted"

        assert not is_trusted()
        for place in ("/etc/pki/tls/cert.pem", f"/etc/ssl/certs/{digest}.0"):  # RHEL, and the others
            node.write(place, pem.read_text())
            assert is_trusted()
            node.path(place).unlink()


TRY_TLS = """
import socket, ssl
try:
    connection = socket.create_connection(("127.0.0.1", 4433))
    ssl.create_default_context().wrap_socket(connection, server_hostname="lab")
    print("trusted")
except ssl.SSLCertVerificationError as error:
    print(error)
"""


@pytest.fixture(scope="module")
def keepalived(old_root, tmp_path_factory):
    spec = Path(__file__).with_name("keepalived.spec")
    return rpmbuild(spec, tmp_path_factory.mktemp("rpm"), f"--define=program {old_root}/root/keepalived")


def describe_settings(node):
    """Return the names in keepalived's directory, and kind, mode, owner and content of its two files."""
    files = f"{CONFIG} /etc/sysconfig/keepalived"
    return node.shell(f"ls -A /etc/keepalived /etc/sysconfig; stat -c '%F %a %u:%g %h' {files}; cat {files}")


@pytest.mark.parametrize(
    "edit", ["true", f"echo '# mine' >/root/lb.conf; ln -sf /root/lb.conf {CONFIG}"], ids=["none", "link"]
)
def test_the_files_of_keepalived_outlast_its_removal_before_a_takeover(node, built, keepalived, edit):
    install(node, keepalived)
    install(node, rpm_of(built))
    node.shell(edit)
    settings = describe_settings(node)
    node.shell(f"{RPM} -e keepalived")
    assert describe_settings(node) == settings


@pytest.mark.parametrize("with_links", [False, True])
def test_it_replaces_keepalived_and_outlasts_its_removal(node, built, keepalived, with_links):
    install(node, keepalived)
    install(node, rpm_of(built))
    node.write(CONFIG, VRRP)
    node.shell(f"chown 0:99 {CONFIG}; chmod 640 {CONFIG}; echo '# mine' >>/etc/sysconfig/keepalived")
    settings = describe_settings(node)
    node.shell("systemctl enable --now keepalived")
    eventually(
        lambda: "10.2.0.9" in node.chain.node.addresses("up"), within=LONG, what="keepalived's address"
    )
    assert "options: --log-detail --vrrp" in node.shell("keepalive-ctl takeover")

    before = node.main_pid()
    node.shell(f"{RPM} -e keepalived")
    if with_links:
        install(node, next(built.glob("keepalive-py-keepalived-*.rpm")))
    assert node.main_pid() == before != "MainPID=0"
    assert "10.2.0.9" in node.chain.node.addresses("up")
    assert node.shell("systemctl is-enabled keepalive-py") == "enabled"
    assert describe_settings(node) == settings
    node.shell("keepalive-ctl reload; systemctl stop keepalive-py")
    assert "10.2.0.9" not in node.chain.node.addresses("up")
    node.shell("systemctl restart keepalive-py")
    eventually(lambda: "10.2.0.9" in node.chain.node.addresses("up"), within=LONG, what="the address")
    node.shell("systemctl stop keepalived")
    equal(node.main_pid, "MainPID=0", within=LONG, what="the stop")
    if with_links:
        assert node.shell("keepalived --version").startswith("Keepalived v2.")
        node.shell("systemctl start keepalived; keepalive-ctl status")
    node.shell(f"{RPM} -e keepalive-py" + " keepalive-py-keepalived" * with_links)
    assert node.shell(f"find /etc /usr -name 'keepalived.service*'; {LEFT}") == ""
    assert node.path(CONFIG).read_text() == VRRP


def test_the_rpm_needs_nothing_that_the_rpm_of_rhel_7_lacks(built):
    for package in built.glob("*.rpm"):
        needs = subprocess.check_output(["rpm", "-qp", "--requires", package], text=True)
        assert set(re.findall(r"rpmlib\((\w+)", needs)) <= {
            "CompressedFileNames", "FileDigests", "PayloadFilesHavePrefix", "PartialHardlinkSets",
            "TildeInVersions",  # for ~dev; rpm has it since 4.10, and RHEL 7 has 4.11
        }  # fmt: skip


def test_the_configuration_files_of_the_rpms_are_marked_as_such(built):
    query = ["rpm", "-qp", "--queryformat", "[%{fileflags:fflags}|%{filenames}|%{filedigests}\n]"]
    listed = subprocess.check_output([*query, *built.glob("*.rpm")], text=True)
    rows = (line.split("|") for line in listed.splitlines())
    kept = {name: digest for flags, name, digest in rows if "c" in flags and "n" in flags}  # noreplace
    assert kept == digests_below(ROOT / "packaging/files")


def test_the_contents_are_the_pinned_ones_and_run_on_glibc_2_17(built, newer):
    tree = newer["archive"].with_name("tree")
    documents = tree / "usr/share/doc/keepalive-py"
    listed = {name: rest for name, *rest in map(str.split, (documents / "CONTENTS").read_text().splitlines())}
    pins = ROOT / "packaging/pins" / os.uname().machine
    pinned = re.findall(
        r"(?m)^(\S+?)==([^= ]+)", (pins / "python.txt").read_text() + (pins / "wheels.txt").read_text()
    )
    assert {(name, rest[0]) for name, rest in listed.items() if name not in ("pip", "keepalive_py")} == {
        each for each in pinned if each[0] != "pip"
    }
    assert all(rest[1:] for rest in listed.values())
    assert {name for name in listed if not (documents / "licenses" / name).exists()} <= {"pip", "libsqlite"}
    for path in (tree / HOME[1:]).rglob("*"):
        if path.is_file() and not path.is_symlink() and (content := path.read_bytes()).startswith(b"\x7fELF"):
            assert max(map(int, re.findall(rb"\0GLIBC_2\.(\d+)", content)), default=0) <= 17, path
