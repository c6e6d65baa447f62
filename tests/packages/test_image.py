"""A pair of nodes from the image. crun runs each with what the example manifest asks of Kubernetes."""

import contextlib
import json
import subprocess
from pathlib import Path

import pytest
import yaml

from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import eventually

POD = yaml.safe_load((Path(__file__).parents[2] / "examples/kubernetes/keepalive-py.yaml").read_text())[
    "spec"
]
(CONTAINER,) = POD["containers"]
VIP, LONG = "10.0.0.100", 90.0
CONFIG = f"""
global_defs {{\n script_user root\n enable_script_security\n }}
vrrp_script works {{\n script /etc/keepalived/check\n interval 1\n }}
vrrp_instance api {{
    interface eth0\n virtual_router_id 51\n priority PRIORITY
    track_script {{\n works\n }}
    virtual_ipaddress {{\n {VIP}/24\n }}
}}
"""
CHECK = "#!/bin/sh\ncat /etc/keepalived/health | grep -q ok\n"
# crun refuses a host that has both versions of control groups.
CRUN = 'mount -t cgroup2 none /sys/fs/cgroup && exec crun --cgroup-manager=disabled --root="$0" "$@"'


@pytest.fixture(scope="module")
def bundle(built, tmp_path_factory):
    directory = tmp_path_factory.mktemp("image")
    subprocess.run(
        ["tar", "-xf", next(built.glob("*.oci.tar")), "--one-top-level=layout"], cwd=directory, check=True
    )
    name = subprocess.check_output(["umoci", "list", "--layout", "layout"], cwd=directory, text=True).strip()
    assert name.partition(":")[0] == CONTAINER["image"].partition(":")[0]
    subprocess.run(["umoci", "unpack", "--image", f"layout:{name}", "bundle"], cwd=directory, check=True)
    return directory / "bundle"


class Pod:
    def __init__(self, bundle, directory, host, priority):
        self.directory, self.host, self.files = directory, host, directory / "configuration"
        spec = json.loads((bundle / "config.json").read_text())
        rights = CONTAINER["securityContext"]
        assert rights["capabilities"]["drop"] == ["ALL"]
        capabilities = [f"CAP_{name}" for name in rights["capabilities"]["add"]]
        spec["root"] = {"path": str(bundle / "rootfs"), "readonly": rights["readOnlyRootFilesystem"]}
        spec["process"] |= {
            "terminal": False,
            "args": [spec["process"]["args"][0], *CONTAINER["args"]],
            "noNewPrivileges": not rights["allowPrivilegeEscalation"],
            "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), capabilities),
        }
        spec["linux"] |= {"namespaces": [{"type": each} for each in ("pid", "ipc", "uts", "mount")]}
        spec["linux"].pop("resources", None)
        assert "/proc/sys" in spec["linux"]["readonlyPaths"]
        volumes = {each["name"]: each for each in POD["volumes"]}
        for mount in CONTAINER["volumeMounts"]:
            volume, source = volumes[mount["name"]], directory / mount["name"]
            source.mkdir(parents=True)
            if "emptyDir" in volume:
                source.chmod(0o777)  # as the kubelet does
            elif volume["hostPath"]["type"] == "File":
                source = Path(volume["hostPath"]["path"])
            options = ["rbind", "ro" if mount.get("readOnly") else "rw"]
            spec["mounts"].append(
                {"destination": mount["mountPath"], "source": str(source), "options": options}
            )
        (directory / "config.json").write_text(json.dumps(spec))
        (self.files / "keepalived.conf").write_text(CONFIG.replace("PRIORITY", str(priority)))
        (self.files / "health").write_text("ok")
        (self.files / "check").write_text(CHECK)
        (self.files / "check").chmod(0o755)
        with (directory / "log").open("w") as log:
            command = self.crun("run", "--bundle", directory, "pod")
            self.child = host.call(
                subprocess.Popen, command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def crun(self, *words):
        return ["unshare", "--mount", "sh", "-c", CRUN, self.directory / "runtime", *words]

    def run(self, *words):
        return self.host.call(subprocess.run, self.crun(*words), capture_output=True, text=True, timeout=LONG)

    def is_live(self):
        return self.run("exec", "pod", *CONTAINER["livenessProbe"]["exec"]["command"]).returncode == 0

    def log(self):
        return (self.directory / "log").read_text()

    def close(self):
        self.run("delete", "--force", "pod")
        self.child.wait(LONG)


def test_a_pair_moves_its_address_and_the_probe_finds_a_daemon_that_hangs(bundle, tmp_path):
    with contextlib.ExitStack() as stack:
        hosts = [stack.enter_context(contextlib.closing(Host(name))) for name in "ab"]
        hosts[0].connect("eth0", hosts[1], "eth0")
        pods = []
        for number, host in enumerate(hosts, 1):
            host.add_addresses("eth0", f"10.0.0.{number}/24")
            pods.append(
                stack.enter_context(contextlib.closing(Pod(bundle, tmp_path / host.name, host, 200 - number)))
            )
        first, second = pods

        def expect(*masters):
            eventually(
                lambda: [pod for pod in pods if VIP in pod.host.addresses("eth0")] == list(masters),
                within=LONG,
                what=lambda: first.log() + second.log(),
            )

        expect(first)
        for pod in pods:
            eventually(pod.is_live, within=LONG, what=pod.log)
            assert (
                json.loads(pod.run("exec", "pod", "keepalive-ctl", "status", "--json").stdout)["problems"]
                == []
            )
        assert "Read-only" in first.run("exec", "pod", "touch", "/usr/x").stderr

        (first.files / "health").write_text("failed")
        expect(second)
        assert first.is_live()
        (first.files / "health").write_text("ok")
        expect(first)

        first.run("kill", "pod", "TERM")
        assert first.child.wait(LONG) == 0
        expect(second)
        second.run("kill", "pod", "STOP")
        assert not second.is_live()
        assert "Traceback" not in first.log() + second.log()


@pytest.mark.parametrize("command", ["keepalived", "/usr/sbin/keepalived"])
def test_the_image_has_keepalived_s_command(bundle, command):
    run = ["/usr/sbin/chroot", bundle / "rootfs", command, "--version"]
    done = subprocess.run(run, env={"PATH": "/usr/bin"}, capture_output=True, text=True, timeout=LONG)
    assert done.stderr.startswith("Keepalived v2."), done.stderr
