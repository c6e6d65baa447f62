"""The real firewalld and ufw in a network namespace, with their default rules and with files of their own."""

import contextlib
import os
import shlex
import shutil
import subprocess

from keepalive_py.lab.waiting import eventually

PATIENCE = 120.0  # s
BUS = """<busconfig><type>system</type><listen>unix:path={path}</listen><auth>EXTERNAL</auth>
<policy context="default"><allow user="*"/><allow own="*"/>
<allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>"""


class Firewall(contextlib.ExitStack):
    def __init__(self, host, directory):
        super().__init__()
        self.host, self.directory = host, directory
        directory.mkdir()

    def run(self, *command, check=True):
        done = self.host.call(
            subprocess.Popen, command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        output, _ = done.communicate(timeout=PATIENCE)
        assert not (check and done.returncode), f"{command}: {output}"
        return output


class Firewalld(Firewall):
    def start(self):
        socket, settings = self.directory / "bus", self.directory / "etc"
        settings.mkdir()
        shutil.copy("/etc/firewalld/firewalld.conf", settings)
        (self.directory / "bus.conf").write_text(BUS.format(path=socket))
        self.environment = ("env", f"DBUS_SYSTEM_BUS_ADDRESS=unix:path={socket}")
        self.spawn("dbus-daemon", "--nofork", "--nosyslog", f"--config-file={self.directory}/bus.conf")
        eventually(socket.exists, within=PATIENCE, what="the bus")
        self.spawn("firewalld", "--nofork", "--nopid", f"--system-config={settings}", "--log-target=console")

        def is_running():
            return self.run(*self.environment, "firewall-cmd", "--state", check=False).strip() == "running"

        eventually(is_running, within=PATIENCE, every=1, what=(self.directory / "firewalld.log").read_text)
        return self

    def spawn(self, *command):
        with open(self.directory / f"{command[0]}.log", "w") as log:
            process = self.host.call(subprocess.Popen, [*self.environment, *command], stdout=log, stderr=log)
        self.callback(self.enter_context(process).kill)

    def shell(self, commands):
        self.run(*self.environment, "sh", "-ec", commands)

    def reload(self):
        self.shell("firewall-cmd --reload")


class Ufw(Firewall):
    def start(self):
        shutil.copytree("/etc/ufw", self.directory / "etc")
        settings = shutil.copy("/etc/default/ufw", self.directory / "default")
        if "KEEPALIVE_BOOTED" in os.environ:  # that kernel lacks the matches `hl` and `rt` of ip6tables
            settings.write_text(settings.read_text().replace("IPV6=yes", "IPV6=no"))
        self.shell("ufw --force enable")
        return self

    def shell(self, commands):
        own = shlex.quote(os.fspath(self.directory))
        mounts = f"mount --bind {own}/etc /etc/ufw; mount --bind {own}/default /etc/default/ufw"
        self.run("unshare", "--mount", "sh", "-ec", f"{mounts}; {commands}")

    def reload(self):
        self.shell("ufw reload")


FIREWALLS = {"firewalld": Firewalld, "ufw": Ufw}
