"""LDAP_CHECK against slapd."""

import pytest
from lab.check_site import PASSWORD, WRONG, check

PLAIN, SECURE = 389, 636
CONFIG = """
include /etc/ldap/schema/core.schema
modulepath /usr/lib/ldap
moduleload back_mdb
TLSCertificateFile {site.certificate}
TLSCertificateKeyFile {site.key}
database mdb
suffix o=shop
directory {site.directory}/shop
rootdn cn=lb,o=shop
rootpw {password}
access to * by * none
database mdb
suffix o=closed
directory {site.directory}/closed
restrict search
"""


def ldap(*lines, password=PASSWORD):
    return check("LDAP_CHECK", "username cn=lb,o=shop", f"password {password}", *lines)


@pytest.fixture(scope="module")
def slapd(site):
    site.create_certificate()
    for name in ("shop", "closed"):
        site.create_directory(name)
    config = site.write("slapd.conf", CONFIG.format(site=site, password=PASSWORD))
    site.call(
        "slapadd", "-f", config, "-l", site.write("ldif", "dn: o=shop\nobjectClass: organization\no: shop\n")
    )
    return site.start(PLAIN, "slapd", "-d", "stats", "-f", config, "-h", "ldap://127.0.0.1 ldaps://127.0.0.1")


def test_bind_search_and_tls(site, slapd):
    site.expect(PLAIN, [
        (check("LDAP_CHECK"), "passed"),
        (ldap("base o=shop", "bindto 127.0.0.7"), "passed"),
        (check("LDAP_CHECK", "base o=shop"), "failed bad-answer: search for o=shop: noSuchObject"),
        (ldap(password=WRONG), "failed bad-answer: bind: invalidCredentials"),
        (ldap("base o=closed"), "failed bad-answer: search for o=closed: unwillingToPerform"),
        (ldap("starttls"), "passed"),
        (ldap("starttls", site.tls), "passed"),
        (ldap(f"connect_port {SECURE}", site.tls), "passed"),
    ])  # fmt: skip
    log = slapd.log.read_text()
    assert (log.count(" UNBIND"), log.count("TLS established")) == (8, 3)
    assert "ACCEPT from IP=127.0.0.7:" in log
    site.expect(
        PLAIN, [(ldap("starttls", site.tls, "sni_name other.test"), "failed tls"), (ldap("tls"), "failed")]
    )


def test_hung_and_dead(site, slapd):
    site.expect_hung_then_dead(slapd, ldap(), ldap("starttls"), ldap("tls"))
