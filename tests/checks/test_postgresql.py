"""PGSQL_CHECK against a primary and a replica of PostgreSQL."""

import subprocess
from pathlib import Path

import pytest
from lab.check_site import LIMIT, PASSWORD, SECURE, WRONG, check, service

from keepalive_py.lab.waiting import eventually

PRIMARY, REPLICA, STARTING = 5432, 5433, 5434
OWNER = "postgres"


def pgsql(*lines, password=PASSWORD):
    return check("PGSQL_CHECK", "username lb", f"password {password}", *lines)


class Servers:
    def __init__(self, site):
        self.site, self.running = site, {}
        self.programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        self.home = site.create_directory("data", OWNER)
        site.create_certificate()
        key = site.write("own.key", site.key.read_text(), 0o600, OWNER)
        self.call(
            "initdb", "--no-sync", "-E", "UTF8", "--locale=C", "--auth-host=scram-sha-256", self.home / "5432"
        )
        self.start(PRIMARY, "--ssl=on", f"--ssl_cert_file={site.certificate}", f"--ssl_key_file={key}")
        self.wait_accepting(PRIMARY)
        self.sql(PRIMARY, f"CREATE USER lb PASSWORD '{PASSWORD}'")
        self.start_replica(REPLICA)
        self.wait_accepting(REPLICA)

    def call(self, program, *words):
        return self.site.call(self.programs / program, *words, user=OWNER)

    def start(self, port, *options):
        self.running[port] = self.site.start(
            port, self.programs / "postgres", "-D", self.home / str(port), "-p", port, "-h", "127.0.0.1",
            "-k", self.home, "-F", "--shared_memory_type=mmap", "--dynamic_shared_memory_type=mmap", *options,
            user=OWNER,
        )  # fmt: skip

    def start_replica(self, port, *options):
        self.call("pg_basebackup", "-h", self.home, "-D", self.home / str(port), "-R", "-N", "-c", "fast")
        self.start(port, *options)

    def wait_accepting(self, port):
        log = self.running[port].log
        eventually(lambda: "is ready to accept" in log.read_text(), within=LIMIT, what=log.read_text)

    def sql(self, port, statement):
        return self.call("psql", "-h", self.home, "-p", port, "-Atc", statement)


@pytest.fixture(scope="module")
def servers(site):
    return Servers(site)


def test_login_query_and_tls(site, servers):
    is_encrypted = 'query "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"'
    site.expect(PRIMARY, [
        (pgsql(), "passed"),
        (pgsql(password=WRONG), "failed bad-answer: error 28P01: password authentication failed"),
        (check("PGSQL_CHECK", "username lb"), "failed bad-answer: error 28P01"),
        (pgsql("database shop"), "failed bad-answer: error 3D000"),
        (pgsql('query "SELECT 6 * 7"', "expect 42"), "passed"),
        (pgsql('query "SELECT NULL"', "expect 42"), "failed bad-answer: the query returned NULL,"),
        (pgsql('query "SELECT nonsense"'), "failed bad-answer: error 42703"),
        (pgsql(is_encrypted, "expect f"), "passed"),
        (pgsql(is_encrypted, "expect t", "tls"), "passed"),
        (pgsql(is_encrypted, "expect true", site.tls), "passed"),
        (pgsql(site.tls, "sni_name other.test"), "failed tls"),
        (pgsql(f"connect_port {REPLICA}", "tls"), "failed fault: ConnectionError: PostgreSQL server at"),
        (pgsql("bindto 127.0.0.7"), 'failed bad-answer: error 28000: no pg_hba.conf entry'),
    ])  # fmt: skip
    assert servers.sql(PRIMARY, "SELECT sum(sessions_abandoned) FROM pg_stat_database") == "0"


def test_values_compare_as_psql_prints_them_whatever_the_environment(site, servers, monkeypatch):
    values = [
        "1::float8", "0.1::float4", "sum(10000::bigint)", "ARRAY[1,2]", "interval '1 month 2 s'", "(1, 2)",
        "to_timestamp(0)", "'10.0.0.1'::inet", "'pg_class'::regclass", "'1/A'::pg_lsn", "B'101'", "1.50, 2",
        "int4range(1, 3)", "'[1,  2]'::jsonb", "2.5; -- why", "generate_series(1.0, 3)", "'infinity'::date",
    ]  # fmt: skip
    queries = ["SHOW port", *(f"SELECT {each}" for each in values)]
    printed = {each: servers.sql(PRIMARY, each).splitlines()[0].partition("|")[0] for each in queries}
    monkeypatch.setenv("PGTARGETSESSIONATTRS", "standby")
    monkeypatch.setenv("PGSSLNEGOTIATION", "direct")
    site.expect(PRIMARY, [
        *((pgsql(f'query "{query}"', f'expect "{text}"'), "passed") for query, text in printed.items()),
        *((pgsql(f'query "{query}"', "expect no"), f"failed bad-answer: the query returned {text},")
          for query, text in printed.items()),
        (pgsql('query "SELECT 1::float8"', "expect 1.0"), "passed"),
        (pgsql('query "SELECT NULL::float8"', "expect NULL"), "passed"),
        (pgsql('query "SELECT 1.0 LIMIT 0"', "expect 1.0"), "failed bad-answer: the query returned no row"),
        (pgsql("tls", "sni_name 127.0.0.9"), "passed"),
        (pgsql(site.tls, "sni_name 127.0.0.9"), "failed tls"),
    ])  # fmt: skip


def test_a_slow_query_is_cancelled(site, servers):
    slow, meanwhile = (pgsql(f'query "SELECT pg_sleep({seconds})"') for seconds in (600, 0.8))
    site.expect(PRIMARY, [(slow, "failed timeout"), (meanwhile, "passed")], timeout=3)
    sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'lb'"
    eventually(lambda: servers.sql(PRIMARY, sessions) == "0", within=LIMIT, what="the end of the slow query")


def test_a_server_that_is_starting(site, servers):
    servers.start_replica(STARTING, "--hot_standby=off")
    site.expect(STARTING, [(pgsql(), "failed bad-answer: error 57P03"), (check("TCP_CHECK"), "passed")])
    servers.running[STARTING].kill()


def test_a_replica_has_a_lag_only_while_it_is_behind(site, servers):
    def wait_until(statement):
        eventually(lambda: servers.sql(REPLICA, statement) == "t", within=LIMIT, what=statement)

    strict, lenient = pgsql("role replica", "max_lag 0.01"), pgsql("role replica", "max_lag 500")
    servers.sql(PRIMARY, "CREATE TABLE one ()")
    wait_until("SELECT to_regclass('one') IS NOT NULL")
    site.expect(REPLICA, [(strict, "passed")])
    servers.sql(REPLICA, "SELECT pg_wal_replay_pause()")
    servers.sql(PRIMARY, "CREATE TABLE two ()")
    wait_until("SELECT pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()")
    site.expect(REPLICA, [(strict, "failed bad-answer: the lag is"), (lenient, "passed")])
    servers.sql(REPLICA, "SELECT pg_wal_replay_resume()")


def test_an_open_transaction_is_no_lag(site, servers):
    command = [servers.programs / "psql", "-q", "-h", servers.home]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, user=OWNER, cwd="/") as session:
        session.stdin.write(b"BEGIN; CREATE TABLE import (a text);\n")

        def has_part_of_a_record():
            session.stdin.write(b"INSERT INTO import SELECT repeat('x', 999) FROM generate_series(1, 9);\n")
            is_behind = "pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn() BETWEEN 1 AND 1100"
            return servers.sql(REPLICA, f"SELECT {is_behind}") == "t"

        eventually(has_part_of_a_record, within=LIMIT, what="the import")
        site.expect(REPLICA, [(pgsql("role replica", "max_lag 0.01"), "passed")])


def test_the_pools_follow_a_promotion_and_show_no_password(site, servers, node):
    def pool(number, role):
        return service(number, {f"127.0.0.1 {port}": pgsql(f"role {role}") for port in (PRIMARY, REPLICA)})

    node.run(SECURE + pool(1, "primary") + pool(2, "replica"))
    node.wait_pools({1: {PRIMARY}, 2: {REPLICA}})
    site.expect_hung_then_dead(servers.running[PRIMARY], pgsql(), pgsql("tls"))
    node.wait_pools({1: set(), 2: {REPLICA}})
    servers.sql(REPLICA, "SELECT pg_promote()")
    node.wait_pools({1: {REPLICA}, 2: set()})

    output = node.all_output()
    assert "the server is a primary, expected a replica" in output
    assert "Xyzzy" not in output
