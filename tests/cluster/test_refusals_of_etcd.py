"""An etcd that is healthy, but does not serve this node: the status names the cause."""

import pytest
from lab.cluster_nodes import SERVERS, cluster_block
from lab.etcd import Etcd
from until import until

from keepalive_py.daemon.options import Options
from keepalive_py.testing import run_daemon


class EtcdWithFile(Etcd):
    def _command(self, number):
        words = [word for word in super()._command(number)[1:] if word != "--unsafe-no-fsync"]
        file = self.directory / "etcd.yml"
        lines = [f"{name[2:]}: {value}\n" for name, value in zip(words[::2], words[1::2], strict=True)]
        file.write_text("".join(lines) + "enable-grpc-gateway: false\n")  # the default of etcd 3.4
        return ["etcd", "--config-file", str(file)]


USERS = ("user add root:secret", "user grant-role root root", "user add guest:secret", "auth enable")


@pytest.mark.parametrize(
    ("kind", "commands", "user", "password", "cause"),
    [
        (EtcdWithFile, (), "", "", "etcd has no JSON gateway"),
        (Etcd, (), "root", "secret", "etcd has no authentication"),
        (Etcd, USERS, "root", "wrong", "etcd refuses the password"),
        (Etcd, USERS, "", "", "etcd wants a user"),
        (Etcd, USERS, "guest", "secret", "etcd denies this user"),
    ],
)
async def test_the_cause_is_named(tmp_path, kind, commands, user, password, cause):
    etcd = kind(tmp_path)
    etcd.start()
    try:
        etcd.wait_ready()
        for command in commands:
            etcd.control(*command.split()).check_returncode()
        (tmp_path / "password").write_text(password)
        (tmp_path / "password").chmod(0o600)
        access = f"user {user}\npassword_file {tmp_path}/password\n" if user else ""
        options = Options(state_directory=str(tmp_path / "state"))
        config = SERVERS + cluster_block(etcd, "lvs1", access)
        async with run_daemon(config, options=options, reach=["127.0.0.1/32"]) as daemon:
            problems = daemon.runtime.components.problems
            await until(lambda: any(each.what.startswith(cause) for each in problems()))
    finally:
        etcd.stop()
