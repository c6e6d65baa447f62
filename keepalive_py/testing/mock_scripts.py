"""MISC_CHECK with a mock backend: the script does not run, and its result follows that backend."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
from dataclasses import replace
from functools import partial

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers import operations as op
from keepalive_py.checkers.misc import MiscCheck, evaluate
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.model import RealServer
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.verdict import PASSED, Reason, Unknown
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.probing import Engine, Subscription
from keepalive_py.probing.subscriptions import OnVerdict, Probes
from keepalive_py.testing.backends import Backends
from keepalive_py.testing.checkout import Checkout
from keepalive_py.testing.programs import Programs
from keepalive_py.testing.sandbox import Sandbox

__all__ = ["MockScripts", "ProbesWithMockScripts"]


class MockScripts:
    """Decides which MISC_CHECK scripts are mocked, and produces their results.

    - `backends` are the test's stand-ins for the real servers.
    - `programs` has the test's choices: whether scripts run, and whether they are mocked.
    - `sandbox` has the paths and addresses that the daemon under test may use.
    - `checkout` maps /etc/keepalived, also in a script's command, to the directory of the tested file.
    """

    def __init__(self, backends: Backends, programs: Programs, sandbox: Sandbox, checkout: Checkout) -> None:
        self._backends = backends
        self._programs = programs
        self._sandbox = sandbox
        self._checkout = checkout

    def is_wanted(self, rs: RealServer, check: MiscCheck) -> bool:
        """Tell whether to mock a script.

        - If the test has passed `mock_scripts`, that decides.
        - If scripts do not run, a script is mocked when its server has no network check.
        - If scripts run, a script is mocked when its command names the server's address and no file of the
          test. It would ask the real server, so the test could not rely on its result.
        """
        if self._programs.mocks_scripts is not None:
            return self._programs.mocks_scripts
        if not self._programs.runs_checks:
            return not any(isinstance(other, NetworkCheckConfig) for other in rs.checks)
        words = self._checkout.script(check.script).argv
        # The address as an argument, or after `=`, `@`, `[`, the `//` of a URL, or bash's /dev/tcp/.
        as_host = rf"(?:[\s=@\[]|//|/tcp/){re.escape(str(rs.endpoint.address))}(?![\w.])"
        return bool(re.search(as_host, " ".join(words))) and not any(map(self._is_own_file, words))

    def _is_own_file(self, word: str) -> bool:
        if not os.path.isabs(word):
            return os.path.isfile(word)
        return word.startswith(f"{self._checkout.directory}/") or self._sandbox.owns_path(word)

    def is_mocked(self, rs: RealServer, check: MiscCheck) -> bool:
        return self.is_wanted(rs, check) and self._backends.for_server(rs.endpoint) is not None

    def probe(self, checker: CheckerState, check: MiscCheck, *_: object) -> op.Probe:
        """Return the result of a mocked script, from the behaviour of its server's backend.

        Like every probe, this is a generator that yields operations to the engine.
        """
        backend = self._backends.for_server(checker.server.rs.endpoint) if checker.server else None
        # A node that the test has powered off still shuts down in the background, and must touch no backend.
        if backend is None or self._sandbox.is_powered_off:
            return PASSED
        if self._programs.runs_checks:
            missing = self._missing_file(check)
            if missing:
                # With `ends_alpha`, a server that waits for the first result of this check starts to serve.
                return Unknown(Reason.LOCAL_ERROR, missing, ends_alpha=True)
        server = backend.server
        timeout = check.timeout or check.service_delay_loop
        if server.behaviour in ("hang", "blackhole") or server.delay >= timeout:
            yield from self._wait(timeout)
            return evaluate(op.Exit(signal=signal.SIGTERM, timed_out=True), check.dynamic)
        if server.delay:
            yield from self._wait(server.delay)
        server.script_runs += 1
        is_served = server.behaviour in ("serve", "slow")
        if server.behaviour == "flap":
            is_served = server.script_runs % 2 == 1
        return evaluate(op.Exit(status=server.exit_status if is_served else 1), check.dynamic)

    def _missing_file(self, check: MiscCheck) -> str:
        """Return why the script could not run on a real node, or "".

        This checks the program, and also its first argument if that is a script in the checkout.
        """
        program, *arguments = self._checkout.script(check.script).argv
        if not shutil.which(program):
            return f"{program} is missing or not executable"
        is_script = arguments and arguments[0].startswith(f"{self._checkout.directory}/")
        if is_script and arguments[0].endswith((".sh", ".py", ".pl")) and not os.path.exists(arguments[0]):
            return f"{arguments[0]} is missing"
        return ""

    def _wait(self, seconds: float) -> op.Probe:
        """Spend `seconds` in a probe, by connecting to a server that never answers.

        The virtual clock recognizes such a connection as waiting for time, and advances.
        """
        silent = self._backends.blackhole
        assert silent is not None
        self._sandbox.allow_check(silent.address, silent.port)
        with contextlib.suppress(op.ProbeFailed):
            yield op.Connect(Endpoint(parse_address(silent.address), silent.port), seconds)
        return PASSED


class ProbesWithMockScripts(Probes):
    """Subscriptions in which `MockScripts` replaces the probe of each mocked script.

    `Redirection` sends the other checks to the backends. It cannot do this, because the configuration of a
    MISC_CHECK does not name its server.
    """

    def __init__(self, engine: Engine, on_verdict: OnVerdict, mocks: MockScripts) -> None:
        super().__init__(engine, REGISTRY, on_verdict)
        self._mocks = mocks

    def subscribe(self, checker: CheckerState, first_in: float) -> Subscription:
        subscription = super().subscribe(checker, first_in)
        check = checker.config
        if (
            isinstance(check, MiscCheck)
            and checker.server
            and self._mocks.is_mocked(checker.server.rs, check)
        ):
            job = subscription.job
            assert job is not None
            # The mock starts no `child` process, so it must not count against the limit on those.
            job.checker = replace(job.checker, probe=partial(self._mocks.probe, checker), child=False)
        return subscription
