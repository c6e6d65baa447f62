"""Base classes for the checks that call a Python function in a worker process.

PYTHON_CHECK calls a function of the user. The checks for databases, LDAP and gRPC call one of ours. This
module has their common keywords: the worker's account, the function's options, and the login. The
`python_checks` package runs the workers.

The parser calls `on_finish` at the end of a check's block. There `draft.refuse` drops the check, while
`draft.report` keeps it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import ClassVar

from keepalive_py.checkers.operations import Call, Checker, Probe, StartTls
from keepalive_py.checkers.tls_keywords import TlsCheckConfig
from keepalive_py.config.arguments import hide_statement
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.schema.declarations import Draft, OnMissingValue, keyword, keywords_of
from keepalive_py.config.schema.value_types import Account, Seconds, Text
from keepalive_py.config.secret import Secret
from keepalive_py.health.verdict import Reason, Unknown, Verdict

__all__ = ["CalledCheck", "DatabaseCheck", "Function", "LoginCheck", "Option", "RunsAs", "create_checker"]


@dataclass(frozen=True, slots=True)
class Option:
    """A name and a value that the function of a check receives."""

    name: str
    value: str | Secret

    def __str__(self) -> str:
        return f"{self.name} {self.value}"


@dataclass(frozen=True, slots=True)
class RunsAs:
    """The account of a worker. With `is_strict`, the worker imports only files that root alone can change."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    is_strict: bool = False

    def __str__(self) -> str:
        return f"{self.uid}:{self.gid}"


@dataclass(frozen=True, slots=True)
class Function:
    """The function that a check calls.

    `name` is FILE:FUNCTION or MODULE:FUNCTION. `is_ours` marks a function of this package, as opposed to one
    of the user. If `tls` is set, the worker passes the function an SSL context with these settings.
    """

    name: str
    is_ours: bool = False
    tls: StartTls | None = None

    @property
    def file(self) -> str | None:
        return self.name.rpartition(":")[0] if self.name.startswith("/") else None


@dataclass(frozen=True, slots=True, kw_only=True)
class CalledCheck(TlsCheckConfig):
    """The configuration of a check that runs in a worker.

    `python_checks.vetting` later sets the fields that depend on the host: the account (`runs_as`), the
    contents of the option files (`from_files`), and the reason why the check cannot run, if any (`obstacle`).
    """

    IN_WORKER: ClassVar[bool] = True  # tells the daemon that the configuration needs workers
    EXTRA: ClassVar[str] = ""  # the package extra that installs the client library

    user: tuple[str, str | None] | None = keyword(
        "user", Account(), default=None, on_missing=OnMissingValue.ERROR,
        default_text="that of scripts", doc="User and group that run the check.",
    )  # fmt: skip
    runs_as: RunsAs | None = None
    from_files: tuple[Option, ...] = ()
    obstacle: str = ""

    def function(self) -> Function:
        raise NotImplementedError

    def written_options(self) -> Iterator[Option]:
        """Yield the options whose values are written in the configuration, as opposed to read from files."""
        raise NotImplementedError

    def option_files(self) -> tuple[Option, ...]:
        """Return the options whose value is the path of a file."""
        raise NotImplementedError

    def all_options(self) -> tuple[Option, ...]:
        return (*self.written_options(), *self.from_files)

    def identity(self) -> tuple[object, ...]:
        """Return what must stay equal for the check to keep its state at a reload.

        Secret options are left out, because a digest of the result is written to the state file.
        """
        options = (option for option in self.written_options() if not isinstance(option.value, Secret))
        return (*NetworkCheckConfig.identity(self), self.function().name, *options)

    def sharing_key(self) -> tuple[object, ...]:
        """Return what must be equal for several checks to share one call of the function."""
        connection = NetworkCheckConfig.identity(self)
        return (connection, self.function(), self.all_options(), self.user, self.runs_as, self.obstacle)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginCheck(CalledCheck):
    """A check whose function is in `python_checks.clients`. Its keywords are the options of that function."""

    GUIDE: ClassVar[str] = "[Databases, LDAP and gRPC](checks.md#databases-ldap-and-grpc)"

    username: str = keyword("username", Text(), default="", doc="Name for the login.")
    password: Secret | None = keyword(
        "password", Text(), default=None, secret=True, doc="Password for the login."
    )
    password_file: str | None = keyword(
        "password_file", Text(), default=None, doc="File with the password, which only root may access."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        TlsCheckConfig.on_finish(draft)
        if draft.values["password"] is not None and draft.values["password_file"] is not None:
            draft.report("conflict", "the check has password and password_file", "the file is used")

    def function(self) -> Function:
        # The worker uses only the TLS settings of the handshake, and not its timeout.
        tls = replace(self.handshake(), timeout=0.0) if self.requires_tls else None
        # Each module in `clients` has the name of the package extra that it needs.
        return Function(f"keepalive_py.python_checks.clients.{self.EXTRA}:check", is_ours=True, tls=tls)

    def written_options(self) -> Iterator[Option]:
        """Yield an option for each keyword that this class or a subclass adds, unless it has its default."""
        excluded = {declared.name for declared in keywords_of(CalledCheck)}
        excluded.add("password_file")
        for declared in keywords_of(type(self)):
            if declared.name in excluded:
                continue
            value = getattr(self, declared.into)  # `into` names the keyword's field
            if value != declared.default:
                yield Option(declared.name, value if declared.secret else str(value))

    def option_files(self) -> tuple[Option, ...]:
        return () if self.password_file is None else (Option("password", self.password_file),)


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseCheck(LoginCheck):
    database: str = keyword("database", Text(), default="", doc="Database to connect to.")
    query: str = keyword("query", Text(), default="", default_text="SELECT 1", doc="Statement to run.")
    expect: str | None = keyword(
        "expect", Text(), default=None, doc="Expected first value in the first row of the query."
    )
    max_lag: float | None = keyword(
        "max_lag", Seconds(), default=None, unit="s", doc="Largest replication lag for `role replica`."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        LoginCheck.on_finish(draft)
        values = draft.values
        if not values["username"]:
            draft.refuse("check-without-username", f"{cls.KIND} has no username", "the check is ignored")
        # The subclasses for MySQL and PostgreSQL declare `role`.
        if values["max_lag"] is not None and values["role"] != "replica":
            draft.report("conflict", "max_lag needs `role replica`", "it is ignored", field="max_lag")
        if values["expect"] is not None and not values["query"]:
            draft.report("conflict", "expect needs a query", "it is compared with 1", field="expect")

    def all_options(self) -> tuple[Option, ...]:
        return (*LoginCheck.all_options(self), Option("connect_timeout", str(self.connect_timeout)))

    def arguments(self) -> tuple[str, ...]:
        return (self.query,) if self.query else ()

    def hide_arguments(self, detail: str) -> str:
        return hide_statement(detail, self.query)


def called_check(config: CalledCheck) -> Probe:
    if config.obstacle:
        return Unknown(Reason.LOCAL_ERROR, config.obstacle)
    verdict: Verdict = yield Call(config)  # the engine has a worker call the function
    return verdict


def create_checker(config: type[CalledCheck]) -> Checker:
    return Checker(config.KIND, config, called_check, sharing_key=CalledCheck.sharing_key)
