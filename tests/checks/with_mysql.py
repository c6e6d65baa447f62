"""MYSQL_CHECK against MySQL 8.4: `MYSQL_BIN=DIRECTORY pytest tests/checks/with_mysql.py`."""

import os
import signal

import pymysql
import pytest
from lab.check_site import LIMIT, SECURE, check, service

from keepalive_py.lab.waiting import equal, eventually

PRIMARY, SECONDARY = 3306, 3307
SESSIONS = "SELECT count(*) FROM information_schema.processlist WHERE user = 'lb'"


def mysql(*lines):
    return check("MYSQL_CHECK", "username lb", "password Xyzzy", *lines)


def connect(port):
    return pymysql.connect(host="127.0.0.1", port=port, user="root", autocommit=True)


def sql(port, *statements):
    with connect(port) as session:
        cursor = session.cursor()
        for statement in statements:
            cursor.execute(statement)
        return (cursor.fetchone() or [None])[0]


def wait_until(port, query, value):
    equal(lambda: sql(port, query), value, within=LIMIT, what=query)


@pytest.fixture(scope="module", autouse=True)
def servers(site):
    running = {}
    for port in (PRIMARY, SECONDARY):
        home = site.directory / str(port)
        command = (f"{os.environ['MYSQL_BIN']}/mysqld", "--no-defaults", "--user=root", f"--datadir={home}")
        site.call(*command, "--initialize-insecure")
        running[port] = site.start(
            port, *command, f"--port={port}", f"--socket={home}/socket", "--loose-mysqlx=0",
            f"--server-id={port}", "--bind-address=127.0.0.1", "--report-host=127.0.0.1", "--gtid-mode=ON",
            "--enforce-gtid-consistency",
        )  # fmt: skip
    sql(
        PRIMARY, "CREATE USER lb IDENTIFIED BY 'Xyzzy'", "GRANT REPLICATION CLIENT ON *.* TO lb",
        "CREATE DATABASE shop", "CREATE TABLE shop.t (a int PRIMARY KEY)", "GRANT SELECT ON shop.* TO lb",
    )  # fmt: skip
    return running


@pytest.mark.parametrize("query", ["SELECT * FROM shop.t", "DO BENCHMARK(2e9, MD5(1))"])
def test_a_run_that_times_out_leaves_no_session(site, query):
    with connect(PRIMARY) as session:
        session.query("LOCK TABLES shop.t WRITE")
        site.expect(PRIMARY, [(mysql(f'query "{query}"'), "failed timeout")] * 3, timeout=1)
        wait_until(PRIMARY, SESSIONS, 0)


def test_a_killed_daemon_leaves_no_session(site):
    with connect(PRIMARY) as session:
        session.query("LOCK TABLES shop.t WRITE")
        node = site.create_node()
        node.run(
            SECURE + service(1, {f"127.0.0.1 {PRIMARY}": mysql('query "TABLE shop.t"', "connect_timeout 3")})
        )
        wait_until(PRIMARY, f"{SESSIONS} AND state LIKE '%lock'", 1)
        node.kill()
        wait_until(PRIMARY, SESSIONS, 0)


def test_the_state_and_lag_of_a_member_of_a_group(site, servers):
    def join(port):
        sql(port, "START GROUP_REPLICATION USER='root'")
        wait_until(port, f"{members} <> 'ONLINE'", 0)

    members = "SELECT count(*) FROM performance_schema.replication_group_members WHERE member_state"
    for port in (PRIMARY, SECONDARY):
        settings = {
            "group_name": "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa",
            "local_address": f"127.0.0.1:1{port}",
            "group_seeds": f"127.0.0.1:1{PRIMARY}",
            "bootstrap_group": int(port == PRIMARY),
        }
        sql(port, "INSTALL PLUGIN group_replication SONAME 'group_replication.so'")
        sql(port, *(f"SET GLOBAL group_replication_{name} = {value!r}" for name, value in settings.items()))
        join(port)
    primary, replica, prompt = (
        mysql("role primary"),
        mysql("role replica"),
        mysql("role replica", "max_lag 1"),
    )
    sql(PRIMARY, "CREATE USER plain IDENTIFIED BY 'Xyzzy'")
    unprivileged = mysql("role replica", "username plain")
    sql(PRIMARY, "GRANT SELECT ON performance_schema.* TO lb")
    wait_until(SECONDARY, "SELECT count(*) FROM mysql.db WHERE user = 'lb'", 2)
    site.expect(PRIMARY, [(primary, "passed")])
    site.expect(SECONDARY, [(replica, "passed"), (unprivileged, "passed"), (prompt, "passed")])

    with connect(SECONDARY) as session:
        session.query("LOCK TABLES shop.t READ")
        sql(PRIMARY, "INSERT INTO shop.t VALUES (1)")
        eventually(lambda: "the lag is" in site.verdicts(SECONDARY, prompt)[0], within=LIMIT, what="a lag")
    wait_until(SECONDARY, "SELECT count(*) FROM shop.t", 1)
    site.expect(SECONDARY, [(prompt, "passed")])

    sql(SECONDARY, "STOP GROUP_REPLICATION")
    failed = "failed bad-answer: the member of the group is"
    site.expect(SECONDARY, [(each, f"{failed} OFFLINE") for each in (replica, prompt, unprivileged)])

    join(SECONDARY)
    servers[SECONDARY].send(signal.SIGKILL)
    wait_until(PRIMARY, f"{members} = 'UNREACHABLE'", 1)
    site.expect(PRIMARY, [(primary, f"{failed} cut off"), (mysql("role primary", "username plain"), failed)])
