"""Read and write the etcd keys that must survive a restore of etcd from an old backup.

These keys are the overrides, the maintenance lock, and the newest version of the shared file. A *mutation* is
one timestamped write or deletion of such a key. The key NAME has only the plain value, and the *record*
`orders/NAME` beside it has the mutation with its timestamp.

Mutations are ordered by `rank`: first by the `time` of the operator's command, and then by `step`, which
counts later changes without a command, such as an expiry. `successor` makes a mutation that outranks another.

Each node saves the newest mutation that it knows for each key. `decide` compares that with the key and the
record in etcd. It returns the mutation that applies, and the `Action` that etcd needs:

| action | situation | this node |
|---|---|---|
| RECORD | the key is right, but its record is not | writes the record |
| RESTORE | etcd has lost the mutation | writes the key and the record |
| COLLECT | the record of a deletion is 30 days old | removes the record, and advances the horizon |

The *horizon* is the time up to which records of deletions were removed. It is stored as the `noted_at` of a
record without a key. In all other records, `noted_at` is when the record was made.

For example:

1. An operator drains a server at 10:00. etcd is backed up.
2. The drain is deleted at 10:30. The key goes, and its record says "deleted at 10:30".
3. etcd is restored, and shows the drain of 10:00 again.
4. The nodes know the newer deletion. They ignore the drain, and one of them deletes the key again.

Mutations flow in two directions:

- From etcd: the follower calls `update`, and `_apply_newest` passes the values that apply to the `readers`.
- To etcd: `change` writes a new mutation, and the task `run` writes what etcd has lost or lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Protocol

from keepalive_py.cluster.decisions.mutations import Action, Decision, Mutation, Stored, decide, successor
from keepalive_py.cluster.etcd import (
    ABSENT,
    NO_LEASE,
    EtcdClient,
    EtcdError,
    EtcdFull,
    Item,
    Unchanged,
    Write,
)
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.position import REPAIR_KEY
from keepalive_py.cluster.write_failures import WriteFailures
from keepalive_py.system import clocks, log
from keepalive_py.system.saver import Saver
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, Unreadable, parse_each, typed

__all__ = ["COVERED", "DELETED_BY", "MAX_CHANGES", "RECORDS", "Change", "MutationLog", "Part"]

RECORDS: Final = "orders/"  # prefix of the keys
HORIZON: Final = "horizon"  # its record has the time up to which old records were removed
RECORD: Final = Format(RECORDS, 1)
FILE: Final = Format("cluster_orders.json", 1)
# Readers get a deletion by an operator as a value with this field, which names the operator.
DELETED_BY: Final = "deleted_by"
# A field of an override's value that lists further overrides of the same server, which may outlast it.
COVERED: Final = "covered"
# Seconds by which a key's lease outlasts the `expires_at` in its value.
LEASE_SLACK: Final = 60.0
NEVER_WRITTEN: Final = Mutation(time=0.0, step=0, value=None)  # such a key counts as deleted
MAX_ATTEMPTS: Final = 5
MAX_CHANGES: Final = 32  # keys in one transaction
MAX_CONFLICT_TIME: Final = 10.0  # seconds of further attempts, while others write first
COLLECT_INTERVAL: Final = 3600.0  # seconds

# Raises an error to refuse a change, or returns the keys on which its consent depends.
Precondition = Callable[[], Awaitable[Sequence[Unchanged]]]


class Part(Protocol):
    """Applies the keys of one kind, such as `overrides/`, whose names are given without it."""

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        """Apply changes. `is_complete`: these are all keys, and others do not exist any more."""


@dataclass(frozen=True, slots=True)
class Change:
    """A new value for a key."""

    value: str | None  # None deletes the key
    at: float = 0.0  # the time of the operator's command; 0 if the change only follows from the present value
    by: str = ""
    also: Sequence[Write] = ()  # is written in the same transaction


Choice = Callable[[str | None], Change | None]


class MutationLog:
    """The newest mutation of each key, and the only writer of these keys. Methods that ask etcd raise
    EtcdError."""

    def __init__(self, client: EtcdClient, state: StateDirectory, cluster: str, node: str) -> None:
        self.keys = Keys(RECORD, lambda _, value: parse_mutation(value))  # parses the records
        self.readers: dict[str, Part] = {}  # they apply the values, by the prefix of their keys
        self.known: dict[str, Mutation] = {}  # the newest mutation of each key, as saved on the disk
        self._client = client
        self._state = state
        self._cluster = cluster
        self._node = node
        self._watched_items: dict[str, Item] = {}  # keys and records, as the watch has shown them
        self._seen_at: dict[str, float] = {}  # when the watch showed each of them
        self._reader_values: dict[str, str | None] = {}  # the values that the readers have
        self._names_to_write: set[str] = set()  # names for which etcd needs a write
        self._needs_write = asyncio.Event()  # wakes `run`
        self._applying = asyncio.Lock()
        self.saver = Saver("the cluster's orders", lambda: partial(self._save, dict(self.known)))
        # The prefix of the keys that come in bursts. Their readers do not wait for the disk.
        self.urgent_prefix: tuple[str, ...] = ()

    def _save(self, known: Mapping[str, Mutation]) -> bool:
        mutations = {name: each.as_json() for name, each in known.items()}
        return not self._state or self._state.save(FILE, {"cluster": self._cluster, "orders": mutations})

    async def load(self) -> None:
        saved = await asyncio.to_thread(self._state.load, FILE, self._parse)
        self.known = dict(saved or ())

    def _parse(self, saved: Json) -> list[tuple[str, Mutation]]:
        mutations = typed(saved["orders"], dict) if typed(saved["cluster"], str) == self._cluster else {}
        return parse_each(mutations.items(), lambda entry: (entry[0], parse_mutation(entry[1])))

    def item(self, name: str) -> Item:
        """Return the last known value of a key."""
        return Item(self.known[name].value, 0) if name in self.known else ABSENT

    def remember(self, name: str, value: str) -> None:
        """Add a mutation for a value that an earlier release has saved without one, unless one is known."""
        self.known.setdefault(name, successor(None, value, times_of(value).created_at, clocks.now()))

    def remember_deletion(self, name: str, items: Mapping[str, Item], seen_at: float) -> None:
        """Add the deletion of a key that a restored backup has without a record.

        This node has seen every key from before `seen_at`, when it last followed etcd. So such a key that it
        does not know any more was deleted. If `seen_at` is 11:00, an unknown drain of 10:00 counts as
        deleted, and one of 11:05 stays.
        """
        created_at = times_of(items[name].value).created_at
        if RECORDS + name not in items and 0 < created_at < seen_at:
            # Step 1 ranks the deletion just above the write that created the key.
            self.known.setdefault(name, Mutation(time=created_at, step=1, value=None, noted_at=clocks.now()))

    # ------------------------------------------------------------ from etcd

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        """Apply changes of keys and records, by their whole names."""
        if is_complete:
            self._watched_items.clear()
            self._seen_at.clear()
            self.keys.unreadable.clear()
        for key, item in items.items():
            if item.value is None:
                self._watched_items.pop(key, None)
                self._seen_at.pop(key, None)
            else:
                self._watched_items[key] = Item(item.value, item.revision)
                self._seen_at[key] = clocks.now()
        names = {key.removeprefix(RECORDS) for key in items}
        if is_complete or HORIZON in names:
            names |= {*self.known, *self._reader_values}
        await self._apply_newest(names, is_complete=is_complete)
        if self._names_to_write:
            self._needs_write.set()

    def _decide_watched(self, name: str) -> Decision:
        return self._decide(name, self._watched_items, seen_at=self._seen_at.get(name, 0.0))

    def _decide(self, name: str, items: Mapping[str, Item], *, seen_at: float = 0.0) -> Decision:
        """Compare a key and its record in `items` with the mutation that this node knows.

        `seen_at` is when the watch showed the key, if it did. It dates a value that has no `created_at`.
        """
        key = items.get(name, ABSENT)
        record = items.get(RECORDS + name, ABSENT)
        mutation = self.keys.read(name, record.value)  # also updates `keys.unreadable` for this name
        now = clocks.now()
        if name in self.keys.unreadable:  # apply the key as it is, and write nothing
            return Decision(Mutation(time=0.0, step=0, value=key.value), self.known.get(name), Action.NONE)
        # Other programs write only the key, which is then newer than its record.
        is_rewritten = key.value is not None and key.revision > record.revision
        stored = Stored(key.value, mutation, is_rewritten, times_of(key.value).created_at or seen_at)
        return decide(self.known.get(name), stored, self._horizon(), now)

    def _horizon(self) -> float:
        mutation = self.keys.read(HORIZON, self._watched_items.get(RECORDS + HORIZON, ABSENT).value)
        return mutation.noted_at if mutation else 0.0

    async def _apply_newest(
        self,
        names: Iterable[str],
        *,
        is_complete: bool = False,
        just_written: Mapping[str, Mutation] | None = None,
    ) -> None:
        """Decide which mutation applies for each name, save the known mutations, and then tell the readers.

        `just_written` are mutations that this node has just written, and that the watch may not have shown
        yet.
        """
        notifies_unchanged = is_complete or just_written is not None
        async with self._applying:
            unsaved = []
            changed = {}
            for name in sorted(set(names) - {HORIZON}):
                before = self.known.get(name)
                if just_written is not None:
                    self._remember_if_newer(name, just_written[name])
                mutation = self._resolve(name)
                if self.known.get(name) != before:
                    unsaved.append(name)
                previous_value = self._reader_values.pop(name, None)
                if mutation.value is not None:
                    self._reader_values[name] = mutation.value
                if previous_value != mutation.value or notifies_unchanged:
                    changed[name] = mutation
            if unsaved:
                self.saver.save_soon()
            if not all(name.startswith(self.urgent_prefix) for name in unsaved):
                await self.saver.wait()
            await self._notify_readers(changed, is_complete=is_complete)

    def _remember_if_newer(self, name: str, mutation: Mutation) -> None:
        if name not in self.known or mutation.rank > self.known[name].rank:
            self.known[name] = mutation

    def _resolve(self, name: str) -> Mutation:
        """Return the mutation that applies to a key. Update `known`, and note whether etcd needs a write."""
        decision = self._decide_watched(name)
        # `decision.known` lags behind `decision.mutation` while a change of the key has no record yet.
        self.known.pop(name, None)
        if decision.known is not None:
            self.known[name] = decision.known
        self._names_to_write.discard(name)
        if decision.action is not Action.NONE:
            self._names_to_write.add(name)
        return decision.mutation or NEVER_WRITTEN

    async def _notify_readers(self, mutations: Mapping[str, Mutation], *, is_complete: bool) -> None:
        for prefix, reader in self.readers.items():
            items = {
                name.removeprefix(prefix): Item(_value_for_readers(mutation), 0)
                for name, mutation in mutations.items()
                if name.startswith(prefix)
            }
            if items or is_complete:
                # A reader's exception stays a problem in the status until a complete update succeeds.
                with log.attempt(f"the cluster's {prefix}", ends_failure=is_complete):
                    await reader.update(items, is_complete=is_complete)

    # ------------------------------------------------------------ to etcd

    async def run(self) -> None:
        """Write the records and mutations that etcd lacks, for as long as this node follows it."""
        with WriteFailures() as failures:
            while True:
                self._needs_write.clear()
                await self._write_back_all(failures)
                try:
                    async with asyncio.timeout(COLLECT_INTERVAL):
                        await self._needs_write.wait()
                # Nothing has changed for a while. Decide again, to find the records of deletions that have
                # become old enough to be removed.
                except TimeoutError:
                    await self._apply_newest(self.known)

    async def _write_back_all(self, failures: WriteFailures) -> None:
        """Write what etcd lacks. At the first failure, pause and ask `run` for another round."""
        for name in sorted(self._names_to_write):
            try:
                await self._write_back(name)
            except EtcdError as error:
                await failures.wait_after(f"{RECORDS}{name}", error)
                self._needs_write.set()
                return
        failures.clear()

    async def _write_back(self, name: str) -> None:
        """Write what etcd lacks for one key. If the transaction fails because the key has changed, the watch
        brings that change, and with it another attempt."""
        decision = self._decide_watched(name)
        expected = _revisions(name, self._watched_items)
        mutation = decision.mutation
        if mutation is None:
            return
        if decision.action is Action.RECORD:
            await self._client.commit(expected, [_record_write(name, mutation)])
        elif decision.action is Action.RESTORE:
            # Also write REPAIR_KEY. It tells the other nodes that etcd has been repaired, so
            # that they do not write their own state back.
            writes = [
                *await self._key_and_record_writes({name: mutation}),
                Write(REPAIR_KEY, f"{self._node} {clocks.now():.3f}"),
            ]
            if await self._client.commit(expected, writes):
                log.event(f"Cluster: etcd had lost the last change of {name}, this node has restored it")
        elif decision.action is Action.COLLECT:
            horizon = Mutation(time=0.0, step=0, value=None, noted_at=max(mutation.noted_at, self._horizon()))
            expected[RECORDS + HORIZON] = self._watched_items.get(RECORDS + HORIZON, ABSENT).revision
            await self._client.commit(
                expected, [Write(RECORDS + name, None), _record_write(HORIZON, horizon)]
            )

    async def condition(self, name: str, is_expected: Callable[[str | None], bool]) -> dict[str, int]:
        """Return a condition for `EtcdClient.commit` that holds while a key keeps its present value.

        Raises EtcdError if `is_expected` rejects that value.
        """
        item = await self._client.get(name)
        if not is_expected(item.value):
            raise EtcdError(f"etcd has another {name} than this node")
        # The key is absolute, so that a client with another prefix can use the condition too.
        return {self._client.prefix + name: item.revision}

    async def _key_and_record_writes(self, mutations: Mapping[str, Mutation]) -> list[Write]:
        """Return the writes of keys and their records. Values that expire together share a lease."""
        leases = {0.0: NO_LEASE}
        writes = []
        for name, mutation in mutations.items():
            expires_at = times_of(mutation.value).expires_at
            if expires_at not in leases:
                leases[expires_at] = await self._client.grant_lease(expires_at - clocks.now() + LEASE_SLACK)
            writes += [Write(name, mutation.value, leases[expires_at]), _record_write(name, mutation)]
        return writes

    async def _get_key_and_record(self, *names: str) -> dict[str, Item]:
        return {key: await self._client.get(key) for name in names for key in (RECORDS + name, name)}

    async def read(self, name: str) -> Item:
        """Ask etcd for the value that applies to a key. It can be newer than that of `item`."""
        present = self._decide(name, await self._get_key_and_record(name)).mutation
        return Item(present.value, 0) if present else ABSENT

    async def change(
        self,
        name: str,
        choose: Choice,
        precondition: Precondition | None = None,
    ) -> bool:
        """Replace the value of a key by compare-and-swap, and apply the new value on this node.

        The callback `choose` gets the present value and returns the change. If it returns None, nothing is
        written, and the result is False. It is called again for each retry, and so is `precondition`.
        """
        return await self.change_all({name: choose}, precondition)

    async def change_all(
        self, choices: Mapping[str, Choice], precondition: Precondition | None = None
    ) -> bool:
        """Like `change`, for up to MAX_CHANGES keys in one transaction."""
        written = await self._compare_and_swap(choices, precondition)
        if written:
            await self._apply_newest(written, just_written=written)
        return bool(written)

    async def _compare_and_swap(
        self, choices: Mapping[str, Choice], precondition: Precondition | None
    ) -> dict[str, Mutation]:
        """Write the changes that the choices return, with retries. Return their mutations.

        If the reply to a write is lost, the next attempt sees from the records whether the write was done.
        """
        attempted: dict[str, Mutation] = {}
        failure = EtcdError(f"{next(iter(choices))} changes all the time: try again")
        loop = asyncio.get_running_loop()
        conflicts_end_at = loop.time() + MAX_CONFLICT_TIME
        attempts_left = MAX_ATTEMPTS
        while attempts_left:
            try:
                items = await self._get_key_and_record(*choices)
            except EtcdError as error:
                if not attempted:
                    raise
                raise EtcdError(f"{error}; it is unknown whether it has the change") from None
            present = {name: self._decide(name, items).mutation for name in choices}
            ranks = {name: each.rank for name, each in present.items() if each}
            if attempted and all(ranks.get(name) == each.rank for name, each in attempted.items()):
                return attempted  # the previous attempt has succeeded
            attempted = {}
            also: list[Write] = []
            for name, before in present.items():
                if change := choices[name](before.value if before else None):
                    attempted[name] = successor(
                        before, change.value, change.at, round(clocks.now(), 3), change.by
                    )
                    also += change.also
            if not attempted:
                return attempted
            try:
                writes = [*await self._key_and_record_writes(attempted), *also]
                unchanged = await precondition() if precondition else ()
                revisions = {key: item.revision for key, item in items.items()}
                if await self._client.commit(revisions, writes, unchanged):
                    return attempted
                if loop.time() < conflicts_end_at:
                    continue
            except EtcdFull:
                if any(mutation.value is not None for mutation in attempted.values()):
                    raise
                for name in attempted:
                    await self._client.delete(name)  # a full etcd still deletes; the record follows later
                self._needs_write.set()
                return attempted
            except EtcdError as error:
                failure = error
            attempts_left -= 1
        raise failure


def _revisions(name: str, items: Mapping[str, Item]) -> dict[str, int]:
    """Return the condition for a transaction that a key and its record are still as in `items`."""
    return {key: items.get(key, ABSENT).revision for key in (name, RECORDS + name)}


def _record_write(name: str, mutation: Mutation) -> Write:
    return Write(RECORDS + name, RECORD.encode(mutation.as_json()))


def _value_for_readers(mutation: Mutation) -> str | None:
    """Return the value of a mutation. A deletion by an operator becomes a value that names the operator."""
    if mutation.value is None and mutation.by:
        return RECORD.encode({DELETED_BY: mutation.by})
    return mutation.value


def parse_mutation(value: Json) -> Mutation:
    text = None if value["value"] is None else typed(value["value"], str)
    return Mutation(
        float(value["time"]), typed(value["step"], int), text, float(value["noted_at"]), str(value["by"])
    )


class Times(NamedTuple):
    """The Unix times in a key's value. A time that the value does not have is 0."""

    created_at: float = 0.0
    expires_at: float = 0.0


def times_of(value: str | None) -> Times:
    with contextlib.suppress(Unreadable):
        if value:
            return RECORD.decode(value, _times)
    return Times()


def _times(value: Json) -> Times:
    created_at = _time(value, "created_at")
    if COVERED in value:  # the covered overrides may outlast this one, so the key must not expire
        return Times(created_at)
    return Times(created_at, _time(value, "expires_at"))


def _time(value: Json, field: str) -> float:
    seconds = float(value.get(field, 0))
    # etcd's longest lease is about 2**33 s, so a later time cannot become a lease and counts as none.
    return seconds if 0 < seconds < 2**33 else 0.0
