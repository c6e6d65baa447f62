"""MYSQL_CHECK against a primary and a replica of MariaDB, and a Galera node."""

import shutil

import pymysql
import pytest
from lab.check_site import LIMIT, PASSWORD, SECURE, WRONG, check, service

from keepalive_py.lab.waiting import equal, eventually

PRIMARY, REPLICA, GALERA = 3306, 3307, 3308
SMALL = ("--no-defaults", "--user=root", "--skip-name-resolve", "--innodb-log-file-size=4M")


def mysql(*lines, password=PASSWORD):
    return check("MYSQL_CHECK", "username lb", f"password {password}", *lines)


class Servers:
    def __init__(self, site):
        self.site, self.running = site, {}
        site.create_certificate()
        site.call(
            "mariadb-install-db", *SMALL, f"--datadir={site.directory}/empty", "--skip-test-db", "--force",
            "--auth-root-authentication-method=normal",
        )  # fmt: skip

    def start(self, port, *options):
        home = shutil.copytree(self.site.directory / "empty", self.site.directory / str(port))
        self.running[port] = self.site.start(
            port, "mariadbd", *SMALL, f"--datadir={home}", f"--socket={home}/socket", f"--port={port}",
            "--bind-address=127.0.0.1", f"--server-id={port}", *options,
        )  # fmt: skip
        log = self.running[port].log  # it listens before it is ready
        eventually(lambda: "ready for connections" in log.read_text(), within=LIMIT, what=log.read_text)
        if "--wsrep-on" in options:
            self.wait_galera(port, "Synced")
        self.sql(
            port, "SET sql_log_bin = 0", f"CREATE USER lb IDENTIFIED BY '{PASSWORD}'",
            "GRANT SLAVE MONITOR, REPLICATION SLAVE ON *.* TO lb",
        )  # fmt: skip

    def wait_galera(self, port, state):
        def status():
            found = dict(self.sql(port, "SHOW GLOBAL STATUS LIKE 'wsrep%'"))
            return found.get("wsrep_ready"), found.get("wsrep_local_state_comment")

        equal(status, ("ON", state), within=LIMIT, what="the state of Galera")

    def sql(self, port, *statements):
        socket = f"{self.site.directory}/{port}/socket"
        with pymysql.connect(unix_socket=socket, user="root", autocommit=True, ssl_disabled=True) as session:
            cursor = session.cursor()
            for statement in statements:
                cursor.execute(statement)
            return cursor.fetchall()

    def counters(self, pattern):
        return dict(self.sql(PRIMARY, f"SHOW GLOBAL STATUS LIKE '{pattern}'"))


@pytest.fixture(scope="module")
def servers(site):
    built = Servers(site)
    built.start(PRIMARY, "--log-bin", f"--ssl-cert={site.certificate}", f"--ssl-key={site.key}")
    built.start(REPLICA, "--read-only")
    return built


def test_a_thousand_checks_abort_no_connection(site, servers, node):
    """Half of them fail after the login, and a reload and the stop come in between."""
    kinds = ((), ("tls",), ("role replica",), ('query "SELECT nonsense"',))
    checks = "\n".join(mysql(*lines, f"connect_timeout {20 + n}") for n in range(2) for lines in kinds)
    text = SECURE + service(1, {f"127.0.0.1 {PRIMARY}": checks}, "delay_loop 0.01\ndelay_before_retry 0.01")

    def connections():
        """Each of the test's own has made one SHOW STATUS."""
        counters = servers.counters("Co%")
        return int(counters["Connections"]) - int(counters["Com_show_status"])

    for total in (500, 1000):
        node.run(text)
        eventually(lambda total=total: connections() > total + 10, within=LIMIT, what=node.tail)
    node.stop()

    assert set(servers.counters("Aborted_c%").values()) == {"0"}


def test_no_message_has_a_piece_of_a_wrong_query(servers, node):
    check = mysql("query \"SELECT 1 FORM t WHERE k = 'Xyzzy'\"")
    node.run(SECURE + service(1, {f"127.0.0.1 {PRIMARY}": check}, "delay_loop 0.1"))
    node.wait_for("127.0.0.1", "failed", "error 1064")
    explanation = node.ctl("why", "127.0.0.1")
    assert "near '********" in explanation
    assert "Xyzzy" not in explanation + node.tail()


def test_login_query_and_tls(site, servers):
    file = site.write("password", f"{PASSWORD}\n", 0o600)
    cipher = "query \"SELECT variable_value > '' FROM information_schema.session_status"
    cipher += " WHERE variable_name = 'Ssl_cipher'\""
    site.expect(PRIMARY, [
        (mysql(), "passed"),
        (check("MYSQL_CHECK", "username lb", f"password_file {file}"), "passed"),
        (mysql(password=WRONG), "failed bad-answer: error 1045: Access denied for user 'lb'"),
        (mysql("database shop"), "failed bad-answer: error 1044"),
        (mysql('query "SELECT 6 * 7"', "expect 42"), "passed"),
        (mysql("query \"SELECT '5%'\"", "expect 42"), "failed bad-answer: the query returned 5%,"),
        (mysql('query "SELECT 1 LIMIT 0"', "expect 1"), "failed bad-answer: the query returned no row"),
        (mysql('query "SELECT SLEEP(2)"', "connect_timeout 0.3"), "failed timeout"),
        (mysql('query "SELECT 1e0"', "expect 1"), "passed"),
        (mysql('query "SELECT 1e0"', "expect 1.0"), "passed"),
        (mysql('query "SELECT 0.00000001"', "expect 0.00000001"), "passed"),
        (mysql('query "SELECT SEC_TO_TIME(90000)"', "expect 25:00:00"), "passed"),
        (mysql("tls", "sni_name 127.0.0.9"), "passed"),
        (mysql(site.tls, "sni_name 127.0.0.9"), "failed tls"),
        (mysql(cipher, "expect 0"), "passed"),
        (mysql(cipher, "expect 1", "tls"), "passed"),
        (mysql(cipher, "expect 1", site.tls), "passed"),
        (mysql(site.tls, "sni_name other.test"), "failed tls"),
        (mysql(f"connect_port {REPLICA}", "tls"), "failed tls: SSLError: the server does not offer TLS"),
        (mysql('query "SELECT user()"', "expect lb@127.0.0.7", "bindto 127.0.0.7"), "passed"),
        (mysql("bindto 192.0.2.7"), "unknown local-address"),
        (mysql("role galera"), "failed bad-answer: wsrep_ready is OFF"),
    ])  # fmt: skip


def test_a_run_that_times_out_kills_its_session(site, servers):
    before = int(servers.counters("Com_kill")["Com_kill"])
    site.expect(PRIMARY, [(mysql('query "SELECT SLEEP(600)"'), "failed timeout")], timeout=1)
    assert int(servers.counters("Com_kill")["Com_kill"]) == before + 1


def test_the_lag_of_a_replica(site, servers):
    def lag():
        return servers.sql(REPLICA, "SHOW SLAVE STATUS")[0][32]

    stopped = [(mysql("role replica", "max_lag 5"), "failed bad-answer: the replication is not running")]
    site.expect(REPLICA, [*stopped, (mysql("role replica"), "passed")])
    source = f"master_host='127.0.0.1', master_port={PRIMARY}, master_user='root', master_delay=3600"
    servers.sql(REPLICA, f"CHANGE MASTER TO {source}", "START SLAVE")
    servers.sql(PRIMARY, "SET timestamp = UNIX_TIMESTAMP() - 100", "CREATE DATABASE late")
    eventually(lambda: (lag() or 0) > 50, within=LIMIT, what="the lag")
    site.expect(REPLICA, [
        (mysql("role replica", "max_lag 5"), "failed bad-answer: the lag is 1"),
        (mysql("role replica", "max_lag 500"), "passed"),
    ])  # fmt: skip
    servers.sql(REPLICA, "STOP SLAVE")
    site.expect(REPLICA, stopped)


def test_the_pools_follow_read_only_and_show_no_password(servers, node):
    def pool(number, role):
        return service(number, {f"127.0.0.1 {port}": mysql(f"role {role}") for port in (PRIMARY, REPLICA)})

    wrong = service(3, {f"127.0.0.1 {PRIMARY}": mysql(password=WRONG)})
    node.run(SECURE + pool(1, "primary") + pool(2, "replica") + wrong)
    node.wait_pools({1: {PRIMARY}, 2: {REPLICA}, 3: set()})
    servers.sql(PRIMARY, "SET GLOBAL read_only = ON")
    node.wait_pools({1: set(), 2: {PRIMARY, REPLICA}, 3: set()})
    servers.sql(REPLICA, "SET GLOBAL read_only = OFF")
    node.run(node.config.read_text().replace(WRONG, PASSWORD))
    node.wait_pools({1: {REPLICA}, 2: {PRIMARY}, 3: {PRIMARY}})

    output = node.all_output()
    assert "the server is read-only, expected a primary" in output
    assert "password ******** -> ********" in output
    assert "Xyzzy" not in output


def test_a_galera_node_that_accepts_connections_and_does_not_serve(site, servers):
    servers.start(
        GALERA, "--wsrep-on", "--wsrep-provider=/usr/lib/galera/libgalera_smm.so", "--binlog-format=ROW",
        "--wsrep-cluster-address=gcomm://", "--wsrep-node-address=127.0.0.1",
        "--wsrep-provider-options=gcache.size=1M;gmcast.listen_addr=tcp://127.0.0.1:4567",
    )  # fmt: skip
    in_sync = mysql("role galera")
    site.expect(GALERA, [(in_sync, "passed")])
    servers.sql(GALERA, "SET GLOBAL wsrep_desync = ON")
    servers.wait_galera(GALERA, "Donor/Desynced")
    site.expect(GALERA, [(in_sync, "failed bad-answer: wsrep_local_state_comment is Donor/Desynced")])
    servers.sql(GALERA, "SET GLOBAL wsrep_desync = OFF")
    servers.wait_galera(GALERA, "Synced")
    servers.sql(GALERA, "SET GLOBAL wsrep_reject_queries = ALL")
    site.expect(GALERA, [
        (in_sync, "failed bad-answer: wsrep_reject_queries is ALL"),
        (mysql('query "SELECT * FROM mysql.user"'), "failed bad-answer: error 1047"),
        (check("TCP_CHECK"), "passed"),
    ])  # fmt: skip


def test_hung_and_dead(site, servers):
    site.expect_hung_then_dead(servers.running[PRIMARY], mysql(), mysql("tls"))
