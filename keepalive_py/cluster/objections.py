"""Why new files must not be published: they would overwrite what their author has not seen, or bring back
what the cluster has taken back.

Without these checks, the last of two pipelines wins, the next commit removes an emergency fix, and another
team's commit repeats an outage. They only refuse a publication, and never change what runs. An undo and an
older version do not pass them, so they cannot block a rescue. If their evidence is wrong, the caller names
the word of the objection, which holds only for the same files against the same state of the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from keepalive_py.cluster.checkouts import Checkout, blob_id, short
from keepalive_py.cluster.comparisons import Comparisons
from keepalive_py.cluster.decisions import lineage
from keepalive_py.cluster.decisions.lineage import History, NodeChange, Undone
from keepalive_py.cluster.decisions.turns import Version, decode_effects, digest_of, encode_effects
from keepalive_py.cluster.running_edits import FIELD, RunningEdit
from keepalive_py.cluster.shared_files import SharedFiles, listed
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.reloads import Effect, words_of
from keepalive_py.system.shared_texts import SharedTexts
from keepalive_py.system.stored import Json

__all__ = ["ClusterState", "Objection", "Objections", "refusal"]

MAX_LISTED: Final = 20  # differences in a message
MAX_UNDONE: Final = 20  # versions that are compared, each of which is loaded


class ClusterState(NamedTuple):
    """What a publication is compared with.

    `wanted` is the version in rollout, or else the last good one. `texts` are its files, unless etcd has lost
    them or they do not fit this node. `nodes` has the descriptions of the present nodes that share files.
    """

    newest: Version | None
    history: History
    wanted: Version | None
    texts: SharedTexts | None
    nodes: Mapping[str, Json]


@dataclass(frozen=True, slots=True)
class Objection:
    """A confirmation must name its `word`. `code` is that of the API's error."""

    text: str
    remedy: str
    word: str
    differences: Sequence[str] = ()
    code: str = "changed"

    def __str__(self) -> str:
        lines = list(self.differences[:MAX_LISTED])
        if len(self.differences) > MAX_LISTED:
            lines.append(f"and {len(self.differences) - MAX_LISTED} more")
        return "\n    ".join([self.text + ":" * bool(lines), *lines])


def refusal(objections: Sequence[Objection]) -> ApiError:
    words = ",".join(each.word for each in objections)
    remedies = "; ".join(dict.fromkeys(each.remedy for each in objections))
    hint = f"nothing was published: {remedies}. To publish just these files anyway, add `--confirm {words}`"
    return ApiError(409, objections[0].code, "\n  ".join(map(str, objections)), hint, {"hold": words})


class Objections:
    """Judges the files `new` of a `draft`. `checkout` is None for the files of this node.

    `texts_of` returns the files of a version, or None. After the checks, `completed` returns the draft with
    what they have found out for its rollout, and `warnings` has what does not refuse it.
    """

    def __init__(
        self,
        state: ClusterState,
        draft: Version,
        new: SharedTexts,
        checkout: Checkout | None,
        files: SharedFiles,
        comparisons: Comparisons,
        texts_of: Callable[[Version], Awaitable[SharedTexts | None]],
    ) -> None:
        self.warnings: list[str] = []
        self._state = state
        self._draft = draft
        self._new = new
        self._checkout = checkout
        self._files = files
        self._comparisons = comparisons
        self._texts_of = texts_of
        self._words = words_of(draft.holds)
        self._last_checkout = lineage.checkout_behind(state.wanted, state.history)
        self._last_commit = self._last_checkout.commit if self._last_checkout else ""
        self._seen_edits: set[str] = set()
        self._due_tests: list[Effect] = []

    def completed(self) -> Version:
        return replace(
            self._draft,
            seen_edits=" ".join(sorted(self._seen_edits)),
            due_tests=encode_effects(dict.fromkeys(self._due_tests)),
        )

    def unless_confirmed(self, text: str, remedy: str, differences: Sequence[str] = ()) -> list[Objection]:
        """Return an objection to an overwrite, unless the caller has named it."""
        wanted = self._state.wanted
        facts = (wanted and tuple(wanted.identity), self._draft.digest, text, differences)
        word = f"put-{digest_of(ascii(facts).encode())[:6]}"
        return [] if word in self._words else [Objection(text, remedy, word, differences)]

    # ------------------------------------------------------------ commits

    def of_commit(self) -> list[Objection]:
        """A checkout must descend from the commit that the cluster has."""
        checkout, last = self._checkout, self._last_checkout
        if checkout is None or last is None or not last.commit:
            return []
        has = f"the cluster has commit {short(last.commit)} (version {last.number})"
        if not checkout.commit:
            text = f"{has}, and that of the directory is unknown: {checkout.no_commit}"
            return self.unless_confirmed(text, "publish a clone of the repository")
        found = []
        if last.commit not in checkout.commits:
            text = f"{has}, and the directory's commit {short(checkout.commit)}"
            if checkout.is_shallow:
                text += " is in a shallow clone, which cannot show that it descends from it"
                remedy = "run `git fetch --unshallow`, and `git pull`"
            else:
                text += " does not descend from it: it is older, on another branch, or of a rewritten history"
                remedy = "run `git pull`, or merge that commit"
            found += self.unless_confirmed(text, remedy)
        if checkout.uncommitted:
            text = f"{has}, and the directory has uncommitted changes in {listed(checkout.uncommitted)}"
            found += self.unless_confirmed(text, "commit or discard them")
        return found

    # ------------------------------------------------------------ changes from the files of nodes

    async def of_node_changes(self) -> list[Objection]:
        """A checkout must have what nodes have published since the last one."""
        state, checkout = self._state, self._checkout
        if checkout is None or state.wanted is None or state.wanted.digest == self._draft.digest:
            return []
        found = []
        for change in lineage.node_changes(state.wanted, state.history):
            if lacking := await self._lacking(change, checkout):
                last = change.after
                since = change.before is None or change.before.number != last.base
                found += self.unless_confirmed(
                    f"the directory lacks what was published from the files of a node "
                    f"{'up to' if since else 'in'} version {last.number} (on {last.node}, by {last.by})",
                    "copy the changed files from a node into the directory, and commit them",
                    lacking,
                )
        return found

    async def _lacking(self, change: NodeChange, checkout: Checkout) -> list[str]:
        current, after = self._state.texts, await self._texts_of(change.after)
        if current is None or after is None:
            return ["this node cannot read that version"]
        before = await self._texts_of(change.before) if change.before else None
        if before is None:
            before = replace(after, texts=dict.fromkeys(after.texts, b""))

        # The author has seen a file that stays as it is, or whose present text was committed meanwhile.
        committed = checkout.blobs_since(self._last_commit)
        old = dict(before.texts)
        for path in {*before.texts, *after.texts}:
            text = current.texts.get(path)
            if self._new.texts.get(path) == text or blob_id(text) in committed:
                old.pop(path, None)
                old |= {path: after.texts[path]} if path in after.texts else {}

        compare = self._comparisons
        differences, plain = await compare.changes(replace(before, texts=old), after)
        lost = await compare.remaining(plain, current) - await compare.remaining(plain, self._new)
        if not differences:
            return compare.describe(lost)
        in_effect = await asyncio.to_thread((await compare.edit(after, current)).remaining, differences)
        edit = await compare.edit(current, self._new)
        lacking = await asyncio.to_thread(lambda: list(filter(edit.changes, edit.lacking(in_effect))))
        return [*(each.text for each in lacking), *compare.describe(lost)]

    # ------------------------------------------------------------ edits that run on nodes

    async def of_running_edits(self) -> list[Objection]:
        """The files must keep the edits that nodes run. Whoever publishes a node's files has seen its own."""
        found = []
        for name, node in sorted(self._state.nodes.items()):
            if not node.get("version_differs") or (self._checkout is None and name == self._draft.node):
                continue
            if FIELD not in node:
                lacking = ["its release does not tell which"]
            elif node[FIELD] is None:
                continue  # it has rolled back, and its hold decides
            else:
                edit = RunningEdit.parse(node[FIELD])
                lacking = await self._lacking_of_edit(edit)
                self._seen_edits |= set(filter(None, edit.files.values()))
            if lacking:
                found += self.unless_confirmed(
                    f"{name} runs an edit that is not published, and these files would replace it",
                    f"add that edit, which `keepalive-ctl cluster config diff` shows on {name}",
                    lacking,
                )
        return found

    async def _lacking_of_edit(self, edit: RunningEdit) -> list[str]:
        current = self._state.texts or SharedTexts({})
        # Without a commit to start from, an edit that returns to an old text would look committed.
        is_dated = self._checkout is not None and self._last_commit in self._checkout.commits
        committed = self._checkout.blobs_since(self._last_commit) if self._checkout and is_dated else set()

        def is_known(name: str, blob: str) -> bool:
            path = self._files.path_of(name)
            return blob in committed or any(
                blob_id(each.texts.get(path)) == blob for each in (current, self._new)
            )

        others = [f"~ {name}" for name, blob in sorted(edit.files.items()) if not is_known(name, blob)]
        if edit.is_partial:
            return [*others, "further files, which are too many to compare"]
        if not others or edit.differences is None:
            return others
        compared = await self._comparisons.edit(self._state.texts or self._new, self._new)
        return [each.text for each in await asyncio.to_thread(compared.lacking, edit.differences)]

    # ------------------------------------------------------------ what the cluster has taken back

    async def of_undone(self) -> list[Objection]:
        """Apply the rules of holds: a trial may repeat what has failed one, or follow a correction."""
        found = []
        for record in lineage.undone(self._state.history)[:MAX_UNDONE]:
            if record.word in self._words:
                continue
            held, is_corrected = await self._held(record)
            if not held:
                continue
            objection = self._objection_to(record, held)
            is_accepted = record.has_failed_trial and bool(self._draft.accepted)
            gets_trial = not self._draft.at_once and (record.has_failed_trial or is_corrected)
            if not gets_trial and not is_accepted:
                found.append(objection)
            elif not is_accepted:
                self.warnings.append(
                    f"{objection.text}, so the trial decides: {', '.join(held[:MAX_LISTED])}"
                )
            if record.has_failed_trial and not is_corrected:
                self._require_tests(record.version)
        return found

    async def _held(self, record: Undone) -> tuple[list[str], bool]:
        """Return the undone differences that the files still have, and whether another one is reverted."""
        undone, instead = await self._texts_of(record.version), await self._texts_of(record.instead)
        if undone is None or instead is None:
            return [], False
        compare, current = self._comparisons, self._state.texts or instead
        differences, plain = await compare.changes(instead, undone)
        # What the cluster has again was asked for.
        asked = await asyncio.to_thread((await compare.edit(instead, current)).remaining, differences)
        left = set(differences).difference(asked)
        edit = await compare.edit(current, self._new)
        held, is_corrected = await asyncio.to_thread(
            edit.held, [each for each in differences if each in left]
        )
        lines = await compare.remaining(plain, self._new) - await compare.remaining(plain, current)
        return [*(each.text for each in held), *compare.describe(lines)], is_corrected

    def _objection_to(self, record: Undone, held: Sequence[str]) -> Objection:
        history = self._state.history
        source = lineage.source_of(record.version, history) or record.version
        fate = "has failed its trial" if record.has_failed_trial else f"{record.instead.by} has undone"
        what = f"version {record.version.number}"
        remedy = "revert the harmful change in the files"
        if source.commit:
            what += f" (commit {short(source.commit)})"
            earlier = lineage.checkout_behind(record.instead, history)
            remedy = self._how_to_revert(earlier.commit if earlier else "", source.commit)
        if record.has_failed_trial:
            remedy += ", or leave out --at-once"
        text = f"the files still have changes of {what}, which {fate}"
        return Objection(text, remedy, record.word, held, "held")

    def _how_to_revert(self, old: str, new: str) -> str:
        """A version can bring several commits, and its own may be a merge."""
        authors = self._checkout.changing_commits(old, new) if self._checkout else []
        if len(authors) > 1:
            return f"revert the commit that has made this change, one of `git log {short(old)}..{short(new)}`"
        return f"run `git revert {short(authors[0] if authors else new)}`"

    def _require_tests(self, failed: Version) -> None:
        """A trial proves nothing about a change that has failed, unless it repeats the failed test. That is
        up to the node whose clients have shown the harm, or in its absence to the first one."""
        node = failed.failed_on if failed.failed_on in self._state.nodes else self._draft.node
        tests = decode_effects(failed.tests or failed.effects)
        self._due_tests += [(node, encode_effects([test])) for test in tests]
