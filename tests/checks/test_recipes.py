"""The recipes of docs/checks.md for EXPECT_CHECK, against Dovecot and memcached."""

import contextlib
import re
import socket
from pathlib import Path

import pytest
from lab.check_site import PASSWORD, WRONG, check

PAGE = (Path(__file__).parents[2] / "docs/checks.md").read_text()
RECIPES = dict(re.findall(r"(?ms)^EXPECT_CHECK \{ +# ([^\n]+)\n(.*?)^\}", PAGE))
IMAP, IMAPS, POP3, MEMCACHED, GUARDED = 143, 993, 110, 11211, 11212
IMAP_LOGIN, POP3_LOGIN = "IMAP with a login after STARTTLS", "POP3 with a login over TLS"
DOVECOT = """
base_dir = {site.directory}/dovecot
state_dir = {site.directory}/dovecot
log_path = /dev/stderr
listen = 127.0.0.1
protocols = imap pop3
ssl_cert = <{site.certificate}
ssl_key = <{site.key}
mail_location = maildir:{site.directory}/mail/%u
auth_failure_delay = 0
service anvil {{
  unix_listener anvil-auth-penalty {{
    mode = 0
  }}
}}
passdb {{
  driver = passwd-file
  args = {site.directory}/users
}}
userdb {{
  driver = static
  args = uid=nobody gid=nogroup
}}
"""


def recipe(name, *lines, password=PASSWORD):
    return check("EXPECT_CHECK", RECIPES[name].replace("secret", password), *lines)


@pytest.fixture(scope="module")
def dovecot(site):
    site.create_certificate()
    site.create_directory("mail", "nobody")
    site.write("users", f"check:{{PLAIN}}{PASSWORD}::::::nodelay=y\n")
    return site.start(IMAP, "dovecot", "-F", "-c", site.write("dovecot.conf", DOVECOT.format(site=site)))


def test_imap_and_pop3(site, dovecot):
    imaps, pop3 = f"connect_port {IMAPS}", f"connect_port {POP3}"
    site.expect(IMAP, [
        (recipe("IMAP"), "passed"),
        (recipe("IMAP", imaps, "tls"), "passed"),
        (recipe(IMAP_LOGIN, site.tls), "passed"),
        (recipe(IMAP_LOGIN, site.tls, "sni_name other.test"), "failed tls"),
        (recipe(POP3_LOGIN, "connect_port 995"), "passed"),
        (recipe("IMAP", pop3, "connect_timeout 1"), "failed bad-answer: expected '* OK', got '+OK"),
    ])  # fmt: skip
    site.expect(IMAP, [
        (recipe(IMAP_LOGIN, password=WRONG), "failed bad-answer: expected 'b OK', got 'b NO"),
        (recipe(POP3_LOGIN, "connect_port 995", password=WRONG), "failed bad-answer: expected"),
    ], timeout=1.5)  # fmt: skip


def test_dovecot_without_its_users_hung_and_dead(site, dovecot):
    site.write("users", "unreadable", 0o600)
    [verdict] = site.verdicts(IMAP, recipe(IMAP_LOGIN), timeout=1.5)
    assert "b NO [UNAVAILABLE]" in verdict
    site.expect_hung_then_dead(dovecot, recipe("IMAP"), recipe("IMAP", "tls"))


def test_memcached(site):
    command = ("memcached", "-u", "nobody", "-l", "127.0.0.1", "-t", "1", "-c", "40", "-p")
    server = site.start(MEMCACHED, *command, MEMCACHED)
    site.start(GUARDED, *command, GUARDED, "-Y", site.write("logins", "lb:Xyzzy-right\n"))

    def login(password, *more):
        lines = (rf'send "set login 0 0 14\r\nlb {password}\r\n"', "expect STORED", RECIPES["memcached"])
        return check("EXPECT_CHECK", f"connect_port {GUARDED}", *lines, *more)

    site.expect(MEMCACHED, [
        (recipe("memcached"), "passed"),
        (login("Xyzzy-right"), "passed"),
        (login(WRONG, "connect_timeout 1"), "failed bad-answer: expected 'STORED', got 'CLIENT_ERROR"),
    ])  # fmt: skip
    with contextlib.ExitStack() as clients:
        for _ in range(40):
            clients.enter_context(socket.create_connection(("127.0.0.1", MEMCACHED)))
        [verdict] = site.verdicts(MEMCACHED, recipe("memcached"))
    assert "Too many open connections" in verdict or verdict.startswith("failed reset")
    site.expect_hung_then_dead(server, recipe("memcached"))
