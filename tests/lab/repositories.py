"""A git repository with a file for each team, and the configuration of the nodes that share these files."""

import os
import subprocess

MAIN = "include teams/*.conf\n"
SIDE = """\
cluster {
    endpoint http://127.0.0.1:1
    config_file /etc/keepalived/keepalived.conf
    config_file /etc/keepalived/teams/*.conf
    settle_time 1
}
"""
ADDRESSES = {"shop": "192.0.2.10", "blog": "192.0.2.11", "wiki": "192.0.2.12"}
BROKEN_PORT = 81  # no server answers there
ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "GIT_CONFIG_NOSYSTEM": "1",
    **{f"GIT_{who}_{what}": "test" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")},
}


def team_text(team, weight=1, servers=(1, 2), check_port=80):
    check = f"        TCP_CHECK {{\n            connect_port {check_port}\n            retry 0\n        }}\n"
    blocks = "".join(
        f"    real_server 10.0.0.{n} 80 {{\n        weight {weight}\n{check}    }}\n" for n in servers
    )
    lines = "    protocol TCP\n    lb_kind DR\n    lb_algo wrr\n    delay_loop 2\n"
    return f"virtual_server {ADDRESSES[team]} 80 {{\n{lines}{blocks}}}\n"


def write_teams(directory, **texts):
    """A team without a text loses its file."""
    (directory / "teams").mkdir(parents=True, exist_ok=True)
    for team, text in texts.items():
        path = directory / f"teams/{team}.conf"
        if text is None:
            path.unlink()
        else:
            path.write_text(text)


def write_installation(directory, side=SIDE):
    """Write the files of a node, and return the main one."""
    write_teams(directory, shop=team_text("shop"), blog=team_text("blog"))
    (directory / "keepalive_py.conf").write_text(side)
    (directory / "keepalived.conf").write_text(MAIN)
    return directory / "keepalived.conf"


class Repository:
    def __init__(self, path):
        self.path = path

    def __str__(self):
        return str(self.path)

    @classmethod
    def create(cls, path):
        """Its first commit has the shared files of `write_installation`."""
        write_installation(path).with_name("keepalive_py.conf").unlink()
        repository = cls(path)
        repository.git("init", "-q", "-b", "main")
        repository.commit()
        return repository

    def git(self, *words):
        command = ["git", "-C", self.path, *words]
        done = subprocess.run(
            command, env=ENVIRONMENT, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done
        return done.stdout.strip()

    def commit(self, **texts):
        write_teams(self.path, **texts)
        self.git("add", "-A")
        self.git("commit", "-q", "--allow-empty", "-m", " ".join(texts) or "other")
        return self.git("rev-parse", "HEAD")

    def clone(self, name, *options):
        self.git("clone", "-q", *options, f"file://{self.path}", self.path.with_name(name))
        return Repository(self.path.with_name(name))
