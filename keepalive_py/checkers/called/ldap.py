"""LDAP_CHECK: a simple bind succeeds, and an entry can be read. Without `username` the bind is anonymous."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.called.common import LoginCheck, create_checker
from keepalive_py.config.schema.declarations import Draft, keyword
from keepalive_py.config.schema.value_types import Switch, Text


@dataclass(frozen=True, slots=True, kw_only=True)
class LdapCheck(LoginCheck):
    KIND: ClassVar[str] = "LDAP_CHECK"
    SUMMARY: ClassVar[str] = "Bind to an LDAP server, and read an entry."
    EXAMPLE: ClassVar[str] = "connect_port 389; base dc=example,dc=org"
    EXTRA: ClassVar[str] = "ldap"

    base: str = keyword(
        "base", Text(), default="", default_text="the root DSE", doc="DN of an entry that must exist."
    )
    starttls: bool = keyword(
        "starttls", Switch(), default=False, doc="Require TLS by StartTLS instead of from the first byte."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        LoginCheck.on_finish(draft)
        # Both or neither must be set, or the check would pass without testing the login.
        # Servers take a name without a password as an anonymous bind (RFC 4513 section 5.1.2).
        if bool(draft.values["username"]) != bool(draft.written.keys() & {"password", "password_file"}):
            summary = "LDAP_CHECK needs username and password together"
            draft.refuse("check-without-password", summary, "the check is ignored")

    @property
    def requires_tls(self) -> bool:
        return self.tls or self.tls_verify or self.starttls


CHECKER: Final = create_checker(LdapCheck)
