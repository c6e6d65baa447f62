"""An etcd that wants a certificate and a password."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from lab.cluster_nodes import Nodes
from lab.etcd import Etcd
from until import until

from keepalive_py.cluster.etcd import EtcdClient, EtcdError
from keepalive_py.cluster.gateway import Gateway
from keepalive_py.config.blocks.cluster import Cluster

PASSWORD = "secret"


def issue(file: Path) -> None:
    subprocess.run(
        [
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
            "-subj", "/O=node", "-addext", "subjectAltName=IP:127.0.0.1",
            "-addext", "extendedKeyUsage=serverAuth,clientAuth",
            "-keyout", file.with_suffix(".key"), "-out", file,
        ],
        check=True, capture_output=True,
    )  # fmt: skip


@pytest.fixture
def block(tmp_path: Path) -> Iterator[Cluster]:
    file = tmp_path / "node.pem"
    issue(file)
    (tmp_path / "password").write_text(f"{PASSWORD}\n")
    etcd = Etcd(tmp_path, certificate=file)
    etcd.start()
    try:
        etcd.wait_ready()
        for words in (
            ["user", "add", f"root:{PASSWORD}"],
            ["user", "grant-role", "root", "root"],
            ["auth", "enable"],
        ):
            etcd.control(*words).check_returncode()
        yield Cluster(
            endpoints=tuple(etcd.urls), authority=str(file), certificate=str(file),
            key=str(file.with_suffix(".key")),
            user="root", password_file=str(tmp_path / "password"),
        )  # fmt: skip
    finally:
        etcd.stop()


async def put(block: Cluster) -> str | None:
    """Write a key and return what a watch says about it."""
    gateway = Gateway(block)
    client = EtcdClient(gateway, "/test/")
    try:
        revision = await client.put("a", "1")
        async for _, changes in client.watch(revision):
            if changes:
                return changes["a"].value
        return None
    finally:
        await gateway.close()


async def test_access_with_certificate_and_password(block: Cluster, tmp_path: Path) -> None:
    assert await put(block) == "1"
    with pytest.raises(EtcdError, match="permission denied|user name is empty|invalid auth"):
        await put(replace(block, user="", password_file=""))
    with pytest.raises(EtcdError, match="certificate"):
        await put(replace(block, authority=""))
    with pytest.raises(EtcdError, match="missing.pem: No such file"):
        await put(replace(block, authority=str(tmp_path / "missing.pem")))
    (tmp_path / "password").write_text("wrong")
    with pytest.raises(EtcdError, match="authentication failed"):
        await put(block)


async def test_a_reload_reads_renewed_certificates(tmp_path):
    file = tmp_path / "node.pem"
    issue(file)
    etcd = Etcd(tmp_path, certificate=file)
    nodes = Nodes(tmp_path, etcd)
    etcd.start()
    try:
        etcd.wait_ready()
        copy = tmp_path / "copy.pem"  # etcd reads its own file for each new connection
        copy.write_text(file.read_text())
        node = await nodes.start(
            "lvs1", more=f"ca {copy}\ncertificate {copy}\nkey {file.with_suffix('.key')}\n"
        )
        copy.write_text("half written")
        assert await node.ctl("reload") == await node.ctl("drain", "10.0.0.1") == 0
        etcd.stop()
        issue(file)
        copy.write_text(file.read_text())
        etcd.start()
        etcd.wait_ready()
        assert await node.ctl("reload") == await node.ctl("undrain", "10.0.0.1") == 0
        await until(lambda: not node.membership.status()["error"])
    finally:
        await nodes.stop()
        etcd.stop()


async def test_renewed_certificates_end_an_open_watch(block: Cluster, tmp_path: Path) -> None:
    """The follower reconnects only when its watch ends."""
    authority = tmp_path / "ca.pem"
    authority.write_text((tmp_path / "node.pem").read_text())
    gateway = Gateway(replace(block, authority=str(authority)))
    client = EtcdClient(gateway, "/test/")
    try:
        watch = client.watch(await client.put("a", "1") + 1)
        await anext(watch)  # etcd confirms the watch
        waiting = asyncio.ensure_future(anext(watch))
        authority.write_text(authority.read_text() * 2)
        await gateway.renew_certificates()
        with pytest.raises(EtcdError, match="connection closed"):
            await asyncio.wait_for(waiting, 10)
        await client.put("a", "2")
    finally:
        await gateway.close()


async def test_a_jwt_is_renewed_when_roles_change_and_register_needs_only_its_pool(tmp_path, monkeypatch):
    issue(tmp_path / "jwt.pem")
    token = f"jwt,pub-key={tmp_path}/jwt.pem,priv-key={tmp_path}/jwt.key,sign-method=ES256"
    monkeypatch.setenv("ETCD_AUTH_TOKEN", token)
    monkeypatch.setenv("ETCD_BCRYPT_COST", "4")
    (tmp_path / "password").write_text(PASSWORD)
    (tmp_path / "password").chmod(0o600)
    etcd, root = Etcd(tmp_path), f"--user=root:{PASSWORD}"
    block = Cluster(endpoints=tuple(etcd.urls), user="root", password_file=str(tmp_path / "password"))
    gateway = Gateway(block)
    etcd.start()
    try:
        etcd.wait_ready()
        for line in (
            f"user add root:{PASSWORD}", "user grant-role root root", f"user add shop:{PASSWORD}",
            "role add shop",
            "role grant-permission shop --prefix readwrite /keepalive_py/default/servers/shop/",
            "user grant-role shop shop", "auth enable",
        ):  # fmt: skip
            etcd.control(*line.split()).check_returncode()
        client = EtcdClient(gateway, "/test/")
        await client.put("a", "1")
        etcd.control(root, "role", "add", "another").check_returncode()
        await client.put("a", "2")
        assert register(block, "shop") == "registered as shop/10.0.0.9:80\n"
        assert "permission denied" in register(block, "other")
    finally:
        await gateway.close()
        etcd.stop()


def register(block, pool):
    """Return the first line of the command."""
    words = f"register {pool} 10.0.0.9:80 --endpoint {block.endpoints[0]} --user shop --password-file"
    command = [sys.executable, "-m", "keepalive_py.cli.ctl", *words.split(), block.password_file]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        line = process.stdout.readline()
        process.terminate()
    return line


async def test_a_password_file_as_editors_save_it(block: Cluster, tmp_path: Path) -> None:
    (tmp_path / "password").write_text(f"\ufeff{PASSWORD}\r\n")
    await put(block)
    (tmp_path / "password").write_text(f"{PASSWORD} \n")
    with pytest.raises(EtcdError, match="ends with a blank"):
        await put(block)


def sign(file: Path, key: str, issuer: Path | None, *extensions: str) -> None:
    """Make a certificate as a plain `openssl req` does, which writes no keyUsage."""
    command = ["openssl", "req", "-x509", "-newkey", key, "-nodes", "-subj", f"/O={file.stem}"]
    command += ["-keyout", str(file.with_suffix(".key")), "-out", str(file)]
    if issuer is not None:
        command += ["-CA", str(issuer), "-CAkey", str(issuer.with_suffix(".key"))]
    for extension in extensions:
        command += ["-addext", extension]
    subprocess.run(command, check=True, capture_output=True)


@pytest.mark.parametrize("key", ["rsa:2048", "rsa:1024"])
async def test_a_node_trusts_the_authorities_that_etcdctl_trusts(tmp_path: Path, key: str) -> None:
    root, issuer, foreign, file = (tmp_path / f"{name}.pem" for name in ("root", "issuer", "foreign", "node"))
    sign(root, key, None)
    sign(foreign, key, None)
    sign(issuer, key, root)
    sign(file, key, issuer, "subjectAltName=IP:127.0.0.1", "basicConstraints=CA:FALSE")
    file.write_text(file.read_text() + issuer.read_text())
    etcd = Etcd(tmp_path, certificate=file)
    etcd.start()
    try:
        etcd.wait_ready()
        block = Cluster(endpoints=tuple(etcd.urls), certificate=str(file), key=str(file.with_suffix(".key")))
        for authority in (root, issuer):
            assert etcd.control("--cacert", str(authority), "endpoint", "health").returncode == 0
            assert await put(replace(block, authority=str(authority))) == "1"
        with pytest.raises(EtcdError, match="certificate verify failed"):
            await put(replace(block, authority=str(foreign)))
        other_name = etcd.urls[0].replace("127.0.0.1", "localhost")
        with pytest.raises(EtcdError, match="mismatch"):
            await put(replace(block, authority=str(root), endpoints=(other_name,)))
    finally:
        etcd.stop()
