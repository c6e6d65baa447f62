"""What scripts and units around keepalived notice of a takeover. keepalived itself is the control."""

import json

import pytest
from lab.migrations.setups import TRACK, instance, tracked
from lab.migrations.site import ETC, FILE, VIP, Site

FILES = "find /etc/systemd/system /run/systemd/system /usr/local/lib/systemd/system ! -type d | sort"
MASTER = f"ip address show dev eth0 | grep {VIP}"
# One line for each kind of thing that public check and notify scripts do.
NEEDS = (
    "setsid sleep 1000 &",
    "systemctl restart other",
    "service other status",
    "killall -0 sleep",
    "ps -C sleep",
    "sudo -u nobody sudo -n true",
    "su -s /bin/true nobody",
    "mount -t tmpfs none /mnt && grep ' /mnt ' /proc/1/mounts && umount /mnt",
    "ip netns add one && ip netns exec one true && ip netns delete one",
    "date >>/var/log/states",
    f"date >>{ETC}/states",
    "sed -i s/a/a/ /etc/issue",
    "date >/opt/state",
    "cp /etc/issue /usr/local/state",
    "touch /root/state",
    "/opt/server/sbin/start",
    "install -o nobody -m 644 /etc/issue /run/theirs",
    "touch /run/given && chown nobody /run/given && chmod 644 /run/given && rm /run/given",
    "echo >>/proc/1/fd/1",
    "ip address replace 10.9.0.1/32 dev lo",
    "nft add table ip own",
    "sysctl -w net.ipv4.ip_nonlocal_bind=1",
    "ss -Hlxp | grep systemd-journal",
    "netstat -na | grep -q LISTEN",
    "sudo netstat -anp | grep -q systemd-journal",
    "ifconfig lo",
    "mkdir -p /var/own",
    "date &>>/srv/log",
    "date | tee -a /srv/copy 2>&1",
    "echo MASTER >/tmp/state",
    "date | logger -u /run/systemd/journal/dev-log",
    "ip rule add from 10.9.0.1 table 9 && ip rule del from 10.9.0.1 table 9",
    "iptables -t nat -F",
    "conntrack -F",
    "mountpoint -q /run",
    "ls ~root/",
    "date | mutt -s state root",
    "nginx -p /run -e errors -c /etc/page.conf && curl -fs 127.0.0.1:81 && killall -w nginx",
    "kill -USR2 $(cat /run/keepalived.pid)",
    "sudo pkill -0 keepalived",
    "systemctl is-active keepalived.service",
    "kill -0 $(cat /run/keepalived.pid)",
    "killall -0 keepalived",
    "pkill -0 keepalived",
    "pidof keepalived",
    "ps -ef | grep /usr/sbin/[k]eepalived",
    "systemctl is-active keepalived",
    "service keepalived status",
    "/etc/init.d/keepalived status",
)
RHEL_UNIT = """[Service]
Type=forking
PIDFile=/run/keepalived.pid
KillMode=process
EnvironmentFile=-/etc/sysconfig/keepalived
ExecStart=/usr/sbin/keepalived $KEEPALIVED_OPTIONS
ExecStartPre=/bin/sh -c 'echo start >>/run/hooks; systemctl show -p WatchdogUSec keepalive-py >/run/watchdog'
[Install]
WantedBy=multi-user.target
"""
OVERRIDE = """[Service]
Environment=ROLE=first
ExecStart=
ExecStart=/usr/sbin/keepalived -D $KEEPALIVED_OPTIONS
ExecStopPost=/bin/sh -c 'echo stop >>/run/hooks'
"""
SLOPPY = "nonsense 1; authentication { auth_type PASS; auth_pass longer-than-eight }"
OTHER = "[Service]\nExecStart=/bin/sleep 1000\n"


@pytest.fixture
def node(tmp_path):
    with Site(tmp_path) as site:
        yield site.add_node(1)


def problems(node):
    return json.loads(node.call("keepalive-ctl status --json")[1])["problems"]


@pytest.mark.release  # too long for CI
def test_each_need_of_a_script_is_met_after_a_takeover_and_named_without_one(node):
    def failed():
        node.wait("rm /run/done")
        return {NEEDS[int(line) - 2] for line in node.shell("touch /run/no; cat /run/no; rm /run/no").split()}

    node.write("/etc/systemd/system/other.service", OTHER)
    node.write("/etc/sudoers.d/test", "Defaults !fqdn\nnobody ALL=NOPASSWD: ALL\n", 0o440)
    node.write("/etc/hosts", "127.0.0.1 localhost node1\n")
    node.write("/opt/server/sbin/start", '#!/bin/sh\ncd "${0%/*}" && date >log\n', 0o755)
    node.write("/usr/bin/mutt", "#!/bin/sh\ncat >>~root/sent\n", 0o755)  # as it keeps a copy of each mail
    node.write(
        "/etc/page.conf", "pid pid; events {} http { access_log off; server { listen 81; return 200; } }"
    )
    lines = (f"( {need} ) || echo $LINENO >>/run/no" for need in NEEDS)
    node.script("notify", "\n".join((*lines, "touch /run/done")))
    node.configure(instance(255, f"notify_master {ETC}/notify"))

    node.shell("systemctl start keepalived")
    assert failed() == set()
    node.shell("keepalive-ctl takeover")
    assert failed() == set()
    node.shell("systemctl restart keepalived")
    assert failed() == set()
    assert problems(node) == []
    node.shell(
        "chmod -x /etc/init.d/keepalived; systemctl reload keepalived; chmod +x /etc/init.d/keepalived"
    )
    assert [each["evidence"] for each in problems(node)] == [f"{ETC}/notify:{len(NEEDS) + 1}"]

    node.shell("keepalive-ctl takeover --back")
    assert failed() == set()
    node.script("check", "cd /opt && date >state")
    node.configure(tracked("weight 1") + instance(200, f"notify_backup {ETC}/notify; {TRACK}"))
    node.shell("systemctl stop keepalived; systemctl start keepalive-py")
    unmet = failed()
    node.wait("keepalive-ctl status --json | grep 'vrrp_script app'")
    places = ", ".join(each["evidence"] for each in problems(node)).split(", ")
    named = {need for line, need in enumerate(NEEDS, 2) if f"{ETC}/notify:{line}" in places}
    print(f"hardened: {len(NEEDS) - len(unmet)} work, {len(unmet & named)} fail and are named: {unmet}")
    assert unmet - named == set()
    assert unmet >= {"date >/opt/state", "pidof keepalived"}
    assert named.isdisjoint(NEEDS[:5])
    assert any(
        each["where"] == "vrrp_script app" and "script-rights" in each["remedy"] for each in problems(node)
    )


@pytest.mark.release  # too long for CI
def test_options_environment_hooks_and_bound_units_of_a_unit_like_that_of_rhel(node):
    node.write("/etc/systemd/system/keepalived.service", RHEL_UNIT)
    node.write("/etc/systemd/system/keepalived.service.d/override.conf", OVERRIDE)
    bound = "[Unit]\nBindsTo=keepalived.service\nAfter=keepalived.service\n"
    node.write("/etc/systemd/system/other.service", bound + OTHER)
    node.write(
        "/etc/sysconfig/keepalived", "KEEPALIVED_OPTIONS='-P -f /opt/lb.conf -i 5%z'\nKEY='a \"$b\" \\ %c'\n"
    )
    node.script("check", """[ "$KEY $ROLE" = 'a "$b" \\ %c first' ]""")
    node.script("reader", "while read line <$1; do :; done")
    fifo = f"global_defs {{ vrrp_notify_fifo /run/fifo; vrrp_notify_fifo_script {ETC}/reader }}; "
    node.configure(fifo + tracked() + instance(100, f"{TRACK}; {SLOPPY}"))
    node.shell(f"mv {FILE} /opt/lb.conf; systemctl daemon-reload; systemctl enable keepalived")
    node.shell("systemctl start other")
    node.wait(MASTER)
    files, other = node.shell(FILES), node.shell("systemctl show -p MainPID other")

    listed = node.shell("keepalive-ctl takeover --dry-run")
    assert "--log-detail --vrrp --use-file=/opt/lb.conf --config-id=5%z" in listed
    assert "gets KEY, ROLE" in listed
    assert (node.shell(FILES), node.runs_ours()) == (files, False)

    node.shell("keepalive-ctl takeover")
    assert node.runs_ours()
    assert node.shell("systemctl show -p MainPID other") == other
    assert node.shell("cat /run/hooks; pgrep -cx reader").split() == ["start", "1"]
    node.shell("systemctl enable keepalived; systemctl reload keepalived; systemctl restart keepalived")
    node.wait(MASTER)
    assert node.runs_ours()
    assert node.shell("cat /run/hooks").split() == ["start", "stop", "start"]

    node.shell("keepalive-ctl takeover --back")
    assert node.shell("cat /run/watchdog") == "WatchdogUSec=20min"
    assert (node.shell(FILES), node.runs_ours()) == (files, False)
    node.wait("systemctl is-active other")
    assert node.shell("pgrep -cx reader; systemctl --failed --no-legend") == "1"


def test_a_takeover_that_would_change_the_node_goes_back(node):
    node.script("check", '[ -z "$BROKEN" ]')
    node.script("notify", "echo $3 >>/run/states")
    node.configure(tracked() + instance(100, f"{TRACK}; notify {ETC}/notify"))
    node.shell("systemctl enable --now keepalived")
    node.wait(MASTER)
    state = f"{FILES}; cat /run/keepalived.pid; ip -4 -br address; systemctl --failed"
    before = node.shell(state)

    for defaults, reason in (
        ("BROKEN=1", "vrrp_script app is BAD, and was GOOD"),
        ("DAEMON_ARGS=--log-file=/nowhere/log", "systemctl start keepalive-py.service: status 1"),
        ("DAEMON_ARGS=--nonsense", "Unknown option --nonsense"),
        ("DAEMON_ARGS='-f /run/edited.conf'", f"would lack address {VIP}"),
    ):
        node.shell(f"sed s/{VIP}/10.0.0.99/ {FILE} >/run/edited.conf")
        node.write("/etc/default/keepalive-py", defaults)
        status, output = node.call("keepalive-ctl takeover")
        assert (status, reason in output) == (1, True), output
        assert (node.shell(state), node.runs_ours()) == (before, False)
    assert "FAULT" not in node.shell("cat /run/states")

    node.write("/etc/default/keepalive-py", "BROKEN=1")
    node.shell("keepalive-ctl takeover --force")
    node.wait("grep FAULT /run/states")

    files = node.shell(FILES)
    node.write("/etc/default/keepalived", "DAEMON_ARGS=--use-file=/nowhere")
    assert node.call("keepalive-ctl takeover --back")[0] == 1
    assert (node.shell(FILES), node.runs_ours()) == (files, True)
    assert node.shell("systemctl show -p WatchdogUSec keepalived") == "WatchdogUSec=30s"
    node.configure(instance(100, "notify_retry 3"))
    assert "Unknown keyword 'notify_retry'" in node.call("keepalive-ctl takeover --back --dry-run")[1]


STOPS = (
    "killall keepalived",
    "pkill -9 keepalived",
    "service keepalived stop",
    "/etc/init.d/keepalived stop",
)


@pytest.mark.release(but=["pkill -9 keepalived"])
@pytest.mark.parametrize("stop", STOPS)
def test_a_daemon_that_its_script_has_ended_stays_off(node, stop):
    node.script("check", f"if rm /run/dead; then {stop}; fi")
    node.configure(tracked() + instance(100, TRACK))
    node.shell("systemctl start keepalived")
    node.wait(MASTER)
    node.shell("keepalive-ctl takeover; touch /run/dead")
    node.wait("systemctl is-active keepalived | grep -E 'inactive|failed'")
    node.wait("! pgrep keepalived")
    assert node.shell("systemctl show -p NRestarts keepalived") == "NRestarts=0"
    assert "-9" in stop or not node.has_address()
