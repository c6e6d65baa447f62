"""Fault injection: the methods of `Daemon` that make scripts, links, DNS and the like fail and recover."""

from __future__ import annotations

import os
from pathlib import Path

from keepalive_py.config.blocks.cluster import cluster_of
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Endpoint
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.testing.dns import Srv
from keepalive_py.testing.host import InProcessEnvironment, SimulatedHost
from keepalive_py.testing.kit_warnings import warn
from keepalive_py.testing.programs import require_name
from keepalive_py.testing.sandbox import inside
from keepalive_py.testing.spellings import canonical, choose, service_name, unknown

__all__ = ["Faults"]


class Faults:
    """The base class of `Daemon` with the methods that change its simulated host.

    The daemon notices each change as it would on a real host: a script at its next run, a link at once. A
    name that the configuration does not have raises LookupError.
    """

    # Set by `Daemon`. Its `programs` simulates scripts, processes, BFD sessions and kernel modules.
    environment: InProcessEnvironment

    @property
    def host(self) -> SimulatedHost:
        raise NotImplementedError

    def fail_script(self, name: str, status: int = 1) -> None:
        """Let a vrrp_script end with this exit status.

        If the block has a built-in check instead of a command, that check fails with "refused".
        """
        self._set_script(name, status, f"script {name} fails")

    def hang_script(self, name: str) -> None:
        """Let a vrrp_script run into its timeout."""
        self._set_script(name, None, f"script {name} hangs")

    def recover_script(self, name: str) -> None:
        """Let a vrrp_script succeed from its next run on."""
        self._set_script(name, 0, f"script {name} succeeds")

    def _set_script(self, name: str, status: int | None, text: str) -> None:
        programs = self.environment.programs
        require_name("vrrp_script", name, programs.config.vrrp_scripts)
        programs.statuses[name] = status  # None: the script hangs
        self._record_action(text)

    def fail_etcd(self) -> None:
        """Cut this node off from the etcd in memory. Its requests time out, and it goes on forwarding.

        Raises RuntimeError if the node uses an `endpoint` of the test's own.
        """
        block = cluster_of(self.environment.programs.config.extensions)
        if block is not None and self.environment.has_own_etcd(block):
            raise RuntimeError("this node uses the test's own etcd: stop that one instead")
        self.environment.etcd_link.is_cut = True
        self._record_action("etcd is cut off")

    def recover_etcd(self) -> None:
        """Let this node reach the etcd in memory again."""
        self.environment.etcd_link.is_cut = False
        self.environment.etcd.wake()
        self._record_action("etcd is reachable")

    def fill_disk(self) -> None:
        """Let the daemon fail to save its state and to replace files, for lack of space."""
        self.environment.sandbox.disk.is_full = True
        self._record_action("the disk is full")

    def make_disk_read_only(self) -> None:
        """Like `fill_disk`, but the daemon cannot remove files either."""
        self.environment.sandbox.disk.is_read_only = True
        self._record_action("the disk is read-only")

    def slow_disk(self, seconds: float) -> None:
        """Let the daemon wait for this much virtual time whenever it awaits the saving of its state."""
        self.environment.sandbox.disk.delay = seconds
        self._record_action(f"a write takes {seconds:g} s")

    def recover_disk(self) -> None:
        """End `fill_disk`, `make_disk_read_only` and `slow_disk`."""
        disk = self.environment.sandbox.disk
        disk.is_full = disk.is_read_only = False
        disk.delay = 0.0
        self._record_action("the disk works")

    def fail_clients(self, server: str, reason: Reason | str = Reason.REFUSED) -> None:
        """Let the clients of the real server ADDRESS:PORT fail, whatever its checks say: "refused", "timeout"
        or "unreachable". Only a virtual server with observe_clients notices. Raises ValueError."""
        fault = Reason(choose("fault of clients is", reason, ("refused", "timeout", "unreachable")))
        self.environment.client_faults.update(dict.fromkeys(self._real_servers(server), fault))
        self.host.clients.changed.set()  # wakes the task that simulates the clients
        self._record_action(f"clients of {server} fail")

    def recover_clients(self, server: str) -> None:
        """Let the clients of a real server get through again."""
        for endpoint in self._real_servers(server):
            self.environment.client_faults.pop(endpoint, None)
        self.host.clients.changed.set()
        self._record_action(f"clients of {server} succeed")

    def _real_servers(self, name: str) -> set[Endpoint]:
        """Return the configured servers that `name` selects, in any of its spellings. Raises LookupError."""
        services = self.environment.programs.config.virtual_servers
        names = self.environment.names
        servers = [(service_name(vs), rs.endpoint) for vs in services for rs in vs.real_servers]
        matching = {
            endpoint
            for service, endpoint in servers
            if names.is_server(canonical(name), service, str(endpoint))
        }
        if not matching:
            raise unknown("real_server", name, {str(endpoint) for _, endpoint in servers})
        return matching

    def set_dns(self, name: str, *records: str | Srv, ttl: float = 0) -> None:
        """Let DNS answer for the name of a dns_pool with these addresses, or with these `Srv` records.
        Without records the answer is empty. Raises ValueError.

        Until this call the name does not exist, unless `reach` allows the real name servers.
        """
        self.environment.dns.set_records(name, records, ttl)
        self._record_action(f"DNS has {len(records)} record(s) of {name}")

    def fail_dns(self, name: str, cause: str = "timeout") -> None:
        """Let the questions for the name of a dns_pool fail: by "timeout", "unreachable", "SERVFAIL",
        "REFUSED", "NXDOMAIN", "empty", "truncated" or "malformed". Raises ValueError."""
        self.environment.dns.fail(name, cause)
        self._record_action(f"DNS fails for {name}: {cause}")

    def recover_dns(self, name: str) -> None:
        """Let DNS answer again with the records of `set_dns`."""
        self.environment.dns.recover(name)
        self._record_action(f"DNS answers for {name}")

    def fail_process(self, name: str) -> None:
        """End the processes of a vrrp_track_process, by the name of the block or of the program."""
        programs = self.environment.programs
        programs.dead_processes |= programs.process_names(name)
        self._record_action(f"process {name} ends")

    def recover_process(self, name: str) -> None:
        """Start the processes of a vrrp_track_process."""
        programs = self.environment.programs
        programs.dead_processes -= programs.process_names(name)
        self._record_action(f"process {name} starts")

    def fail_link(self, name: str) -> None:
        """Pull the cable of an interface."""
        self._set_carrier(name, carrier=False)

    def recover_link(self, name: str) -> None:
        """Plug the cable of an interface."""
        self._set_carrier(name, carrier=True)

    def _set_carrier(self, name: str, *, carrier: bool) -> None:
        network = self.environment.network
        links = network.links()
        require_name("interface", name, links)
        self._record_action(f"link {name} is {'up' if carrier else 'down'}")
        network.set_link(name, carrier=carrier, kind=links[name].kind)

    def fail_bfd(self, name: str) -> None:
        """Let the session of a bfd_instance go down."""
        self._set_session(name, is_up=False)

    def recover_bfd(self, name: str) -> None:
        """Let the session of a bfd_instance come up."""
        self._set_session(name, is_up=True)

    def _set_session(self, name: str, *, is_up: bool) -> None:
        programs = self.environment.programs
        require_name("bfd_instance", name, programs.config.bfd_instances)
        if is_up:
            programs.failed_sessions.discard(name)
        else:
            programs.failed_sessions.add(name)
        self._record_action(f"BFD session {name} is {'up' if is_up else 'down'}")
        if self.host.bfd is not None:
            # This runs the daemon's code from the test's task, which is outside of the daemon's sandbox.
            with inside(self.host.environment.sandbox):
                self.host.bfd.update()

    def fail_module(self, name: str) -> None:
        """Unload a kernel module that the announcer requires."""
        self._set_module(name, works=False)

    def recover_module(self, name: str) -> None:
        """Load a kernel module that the announcer requires."""
        self._set_module(name, works=True)

    def _set_module(self, name: str, *, works: bool) -> None:
        programs = self.environment.programs
        require_name("require_module", name, programs.required_modules())
        module = name.replace("-", "_")  # as the kernel spells it
        if works:
            programs.failed_modules.discard(module)
        else:
            programs.failed_modules.add(module)
        self._record_action(f"module {name} is {'loaded' if works else 'unloaded'}")
        if self.host.modules is not None:
            self.host.modules.update()

    def path(self, path: str | os.PathLike[str]) -> Path:
        """Return the file that the daemon uses in place of a path in its configuration.

        Paths outside the test's own directories are moved into the daemon's directory.
        """
        return self.environment.confinement.path(path)

    def write_file(self, path: str | os.PathLike[str], text: str) -> None:
        """Write the file that stands for a path of the configuration, such as that of a track_file."""
        config = self.environment.programs.config
        root = str(self.environment.directory / "root")  # the prefix of moved paths, also in `config`
        tracked = {config.global_defs.reload_time_file, *(file.path for file in config.track_files.values())}
        # A path that the daemon does not watch, outside the test's own directories, is probably a typo.
        if str(self.path(path)) not in tracked and not self.environment.sandbox.owns_path(path):
            written = [file.removeprefix(root) for file in tracked if file]
            warn("write_file has no effect", [str(unknown("track_file has", path, written))])
        self._record_action(f"{path} has {text.strip()!r}")
        write_atomic(str(self.path(path)), text.encode(), mode=0o644)

    def _record_action(self, text: str) -> None:
        """Record an action of the test in the history, which failure messages show."""
        self.environment.records.add("test", text)
