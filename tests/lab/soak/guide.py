"""The commands of docs/first-cluster.md, on machines with a systemd of their own.

`ssh` prints what its command prints on node1, and the files of `scp` are copied afterwards. With
KEEPALIVE_PRINT=1, each output that differs from the page is printed instead of failing.
"""

import os
import re
import shutil
import textwrap
import time

from keepalive_py.lab.namespace import link
from lab.debian import ROOT

NODES, SWITCHES, SERVERS = (1, 2, 3), (1, 2), (1, 2, 3)  # the guide names only two servers
GUIDE = (ROOT / "docs/first-cluster.md").read_text()
STEPS = range(1, 8)  # `lab.incidents` adds the monitoring
GROUPS = {
    "real servers": [f"server{number}" for number in SERVERS],
    "nodes": [f"node{number}" for number in NODES],
    "switches": [f"switch{number}" for number in SWITCHES],
    "client": ["client"],
}
NAMES = [name for names in GROUPS.values() for name in names]
EXAMPLE = re.compile(r"(?m)^(\w+)# (.*)\n((?:(?!\w+# ).*\n)*)")
# What differs in each run: version, times, generations and numbers of connections.
VARIABLE = re.compile(
    r"(?<= )\d+\.\d+\.\d+(\.dev\S+)?(?= )|since \S+ \d\d:\d\d|\d+(?= connection| +shared)|(?<=connection)s"
)
# A drain prints a line for each state that it finds, and a slow routing daemon shows it more of them.
PROGRESS = re.compile(r"(?m)^(still announced: \S+).*(?:\n\1(?: \(.*\))?$)*")
PATIENCE = 90.0  # s until an output is as on the page


def wire(machines, bridge):
    """Plug in the cables of the drawing. The links are down, as on a new machine."""
    cables = [("switch1", "eth4", "switch2", "eth4")]
    for s in SWITCHES:
        cables.append(("client", f"eth{s}", f"switch{s}", "eth0"))
        cables += [(f"switch{s}", f"eth{n}", f"node{n}", f"eth{s}") for n in NODES]
    for one, its_port, other, other_port in cables:
        link(machines[one].namespace, its_port, machines[other].namespace, other_port)
        machines[one].namespace.ip(f"link set {its_port} down")
        machines[other].namespace.ip(f"link set {other_port} down")
    bridge.ip("link add bridge up type bridge forward_delay 0")
    for group, port in (("nodes", "eth3"), ("real servers", "eth0"), ("switches", "eth5")):
        for name in GROUPS[group]:
            link(bridge, name, machines[name].namespace, port)
            bridge.ip(f"link set {name} master bridge")
            machines[name].namespace.ip(f"link set {port} down")


def follow(machines, adapt=lambda script: script, steps=STEPS):
    """Run the sections of the steps with these numbers. `adapt` may change each script."""
    chosen = "".join(step for step in re.split(r"(?m)^(?=## )", GUIDE)[1:] if int(step[3]) in steps)
    follow_sections(machines, chosen, adapt)


def follow_sections(machines, chosen, adapt=lambda script: script):
    """Run the sections of a text that is written like the guide."""
    for title, text in re.findall(r"(?ms)^##+ (?:\d\. |On the |On )?([^\n]*)\n(.*?)(?=^##|\Z)", chosen):
        prose_and_commands = re.sub(r"(?ms)^```.*?^```", "", text)
        script = textwrap.dedent("".join(re.findall(r"(?m)^    .*\n", prose_and_commands)))
        if title == "Check it":
            for name, command, expected in EXAMPLE.findall(script):
                expect(machines[name], command, expected)
        elif script:
            for number, name in enumerate(GROUPS.get(title.lower(), [title]), 1):
                run(machines, machines[name], adapt(re.sub(r"\A(\w)=1 ", rf"\1={number} ", script)))


def run(machines, machine, script):
    if remote := re.search(r"(?ms)^ssh \S+ (.*?) >", script):
        machine.write("/run/answer", machines["node1"].shell(f"{script.splitlines()[0]}\n{remote[1]}"))
        machine.write("/usr/local/bin/ssh", "#!/bin/sh\ncat /run/answer\n", 0o755)
    machine.write("/run/copies", "")
    machine.write("/usr/local/bin/scp", '#!/bin/sh\necho "$@" >>/run/copies\n', 0o755)
    machine.shell(script)
    for *files, target in map(str.split, machine.path("/run/copies").read_text().splitlines()):
        address, _, directory = target.partition(":")
        for file in files:
            receiver = machines.get(address) or machines[f"node{address[-1]}"]
            shutil.copy(machine.path(file), receiver.path(directory))


def words(output):
    return VARIABLE.sub("", PROGRESS.sub(r"\1", output)).split()


def expect(machine, command, expected):
    """Routes and copies take their time, so commands that only look are repeated."""
    is_printed, is_change = "KEEPALIVE_PRINT" in os.environ, re.search("put|drain", command)
    end = time.monotonic() + (0 if is_change else 12 if is_printed else PATIENCE)
    while words(output := machine.shell(f"({command}) 2>&1 || true")) != words(expected):
        if time.monotonic() < end:
            time.sleep(0.5)
        elif is_printed:
            return print(f"{machine.name}# {command}\n{output}", flush=True)
        else:
            raise AssertionError(f"{machine.name}# {command}\n{output}\nbut the guide has:\n{expected}")
    return None
