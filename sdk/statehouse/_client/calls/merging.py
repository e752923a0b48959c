"""Merges a fork into its parent."""

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import NamedTuple

from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.algorithms.merge.ancestry import (
    Ancestor,
    KeyRange,
    State,
    ancestor_of_label,
    fork_point,
    ranges_by_base,
)
from statehouse._client.algorithms.merge.steps import SPLIT_ADVICE, MergeStep, merge_steps
from statehouse._client.algorithms.merge.three_way import Choices, KeyValues, Outcome, merge
from statehouse._client.calls import history, ownership, partial_names, reads
from statehouse._client.calls.transactions.idempotency import StepKey, check_unused, step_key
from statehouse._client.calls.transactions.sending import check_size, committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.retry import TRANSACT_ATTEMPTS, ConflictRetry
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared.replicated import markers
from statehouse._values.embedding import Attached
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.diff import ABSENT, Diff, same, value_or_absent
from statehouse.models.history import ForkPoint, Lineage
from statehouse.models.leases import HeldLease
from statehouse.models.merge import Merge, MergedKey
from statehouse.models.ownership import Ownership
from statehouse.models.state import At


class MergeRequest(NamedTuple):
    """The arguments of a merge."""

    namespace: str
    source: str
    target: str
    choices: Choices
    metadata: bytes | None = None
    dry_run: bool = False
    prefix: str = ""
    source_at: At | None = None
    atomic: bool = True
    """Whether the merge must be a single commit."""
    claims: tuple[HeldLease, ...] = ()
    approve: Callable[[Outcome], None] | None = None
    """Raises to stop an attempt. Otherwise that attempt commits what it was given, or nothing."""
    partial_names: bool = False
    """Whether `prefix` may end within a name."""


async def merge_agents(session: Session, request: MergeRequest) -> Merge:
    """Run a merge, restarting it if the target is written concurrently."""
    await check_unused(session, _key(request))
    source_ts = None
    if request.source_at is not None:
        point = requests.resolve(request.namespace, request.source, request.source_at)
        source_ts = (await history.resolve(session, point)).commit_ts
    merging = _MergeState(session, request, source_ts)
    retry = ConflictRetry(TRANSACT_ATTEMPTS, session.deadline_s())
    while True:
        try:
            return await merging.attempt()
        except errors.TrimmedError as error:
            raise merging.trimmed_error(error) from error
        except errors.ConflictError as error:
            pause_s = retry.pause_s(time.monotonic(), session.jitter())
            if pause_s is None:
                raise
            merging.learn_versions(error)
        await session.sleep(pause_s)


def _key(request: MergeRequest) -> StepKey | None:
    if request.dry_run or not request.atomic:
        return None
    names = request.source, request.target, request.prefix, str(request.source_at)
    return step_key(request.namespace, "merge", *names)


class _MergeState:
    """The state of one merge across its attempts."""

    def __init__(self, session: Session, request: MergeRequest, source_ts: int | None) -> None:
        self._session = session
        self._request = request
        self._source_ts = source_ts
        self._keys = KeyRange.of_prefix(request.prefix)
        self._written: tuple[MergedKey, ...] = ()
        self._commit_ts: int | None = None
        self._label_versions: dict[str, int] = {}
        """The versions of the target's labels, including deleted ones, which are not listed."""
        self._source_attachments: dict[str, bytes] = {}
        self._source_ttls: dict[str, timedelta] = {}
        self._ownerships: list[Ownership] = []
        """The source's declarations that the target needs for the merged keys."""

    def learn_versions(self, error: errors.ConflictError) -> None:
        """Record the versions of the labels that caused a conflict."""
        for conflict in error.conflicts:
            if conflict.key.startswith("label "):
                name = conflict.key.removeprefix("label ")
                self._label_versions[name] = conflict.actual_version

    async def attempt(self) -> Merge:
        """Merge what remains. Raises ConflictError if the target changes concurrently."""
        request = self._request
        head_ts = (await history.now(self._session, request.namespace)).commit_ts
        source = State(request.source, head_ts if self._source_ts is None else self._source_ts)
        target = State(request.target, head_ts)
        fork = await self._fork_point(source, target)
        earlier_merges = await self._earlier_merges(target)
        groups = ranges_by_base(self._keys, fork, source, earlier_merges.values())
        base = max(groups, key=lambda state: state.commit_ts)
        read_changes = partial(self._all_changes, groups, source, target)
        keys = await self._without_expired(read_changes, source)
        names = [change.key for change in keys]
        if not request.partial_names:
            partial_names.check(request.source, request.prefix, names)
        self._ownerships = await ownership.check_copy(
            self._session, "merge", (request.namespace, request.target), source, names
        )
        outcome = merge(keys, request.choices)
        attachments = self._attachments(outcome.written)
        plan_steps = partial(
            merge_steps,
            outcome.written,
            Ancestor(source, self._keys),
            request.target,
            earlier_merges,
            namespace=request.namespace,
            atomic=request.atomic,
            attachments=attachments,
            reserved=len(self._ownerships),
        )
        if request.dry_run:
            result = self._result(base, source, head_ts, outcome)
            try:
                for step in plan_steps():
                    self._check_size(step, attachments, head_ts)
            except errors.TooLargeError as error:
                return replace(result, too_large=str(error))
            return result
        if outcome.conflicts:
            raise self._conflict_error(outcome)
        if request.approve is not None:
            request.approve(outcome)
        if keys:
            await self._keep_shared_ttls(outcome.written, target)
            for step in plan_steps():
                await self._commit(step, attachments, base, source, head_ts)
        return self._result(base, source, head_ts, outcome)

    def _result(self, base: State, source: State, head_ts: int, outcome: Outcome) -> Merge:
        return Merge(
            source=source.agent_id,
            target=self._request.target,
            base_agent_id=base.agent_id,
            base_ts=base.commit_ts,
            source_ts=source.commit_ts,
            target_ts=head_ts,
            written=outcome.written if self._request.dry_run else self._written,
            conflicts=outcome.conflicts,
            commit_ts=self._commit_ts,
        )

    def _conflict_error(self, outcome: Outcome) -> errors.MergeConflictError:
        conflicts, request = outcome.conflicts, self._request
        summary = "; ".join(str(conflict) for conflict in conflicts[:8])
        overflow_note = f"; and {len(conflicts) - 8} more" if len(conflicts) > 8 else ""
        advice = "pass strategy= or resolve= to resolve the conflicts"
        for key in (conflict.key for conflict in conflicts):
            if prefix := request.choices.cut_prefix(key):
                advice = (
                    f"the strategy's prefix {prefix!r} ends in the middle of the name {key!r}, so"
                    " give that key its own strategy, or pass partial_names=True (--partial-names)"
                )
                break
        return errors.MergeConflictError(
            f"{self._progress()}: {request.source!r} and {request.target!r} both changed"
            f" {summary}{overflow_note}; {advice}",
            conflicts,
        )

    def trimmed_error(self, error: errors.TrimmedError) -> errors.TrimmedError:
        """Return the error for a merge that needs a trimmed state."""
        request = self._request
        subject = "their merge base" + ("" if request.source_at is None else " or source_at")
        return errors.TrimmedError(
            f"{self._progress()}: merging {request.source!r} into {request.target!r} needs"
            f" {subject}, which retention has trimmed; compare them with diff and write the keys"
            " that you want",
            error.earliest,
        )

    def _progress(self) -> str:
        if self._commit_ts is None:
            return "nothing was merged"
        return f"the merge is partially applied, up to commit {self._commit_ts}"

    # -- Bases

    async def _fork_point(self, source: State, target: State) -> ForkPoint:
        """Return where the source was forked from the target, or raise UnrelatedAgentsError."""
        source_now = State(source.agent_id, target.commit_ts)
        fork = fork_point(await self._lineage(source_now), await self._lineage(target))
        if fork is None:
            raise errors.UnrelatedAgentsError(
                f"{self._progress()}: a fork merges only into its parent, and {source.agent_id!r}"
                f" is not a fork of the current agent {target.agent_id!r}; compare them with diff"
                " and write the keys that you want, or continue in a new fork"
            )
        if source.commit_ts < fork.forked_at:
            raise errors.UnrelatedAgentsError(
                f"{self._progress()}: {source.agent_id!r} was forked at commit {fork.forked_at},"
                f" so it cannot be merged as of commit {source.commit_ts}; choose a later point"
            )
        return fork

    async def _earlier_merges(self, target: State) -> dict[str, Ancestor]:
        """Return what the target has merged under the source's name, by label name."""
        request = requests.build(
            wire.ListLabelsRequest,
            namespace=self._request.namespace,
            agent_id=target.agent_id,
            at=target.commit_ts,
            merges_only=True,
        )
        merges = {}
        for label in await reads.items(self._session, request, "labels"):
            merged = ancestor_of_label(label)
            if merged is not None and merged.state.agent_id == self._request.source:
                merges[label.name] = merged
                self._label_versions[label.name] = label.version
        return merges

    async def _lineage(self, at: State) -> Lineage:
        namespace = self._request.namespace
        request = requests.build(
            wire.LineageRequest,
            namespace=namespace,
            agent_id=at.agent_id,
            at=at.commit_ts,
            without_forks=True,
        )
        return await reads.model(self._session, request, Lineage)

    # -- Changes

    async def _all_changes(
        self, groups: dict[State, list[KeyRange]], source: State, target: State
    ) -> list[KeyValues]:
        """Return the values of each key that the source changed since its base, in order."""
        changes: list[KeyValues] = []
        self._source_attachments = {}
        for base, ranges in groups.items():
            changes += await self._changes(base, ranges, source, target)
        return sorted(changes, key=lambda change: change.key)

    async def _changes(
        self, base: State, ranges: list[KeyRange], source: State, target: State
    ) -> list[KeyValues]:
        """Return the values of each key in the ranges that the source changed."""
        theirs, retimed = await history.diff_with_ttls(self._session, self._compare(base, source))
        ours = await history.diff(self._session, self._compare(base, target))
        theirs = replace(theirs, keys=(*theirs.keys, *retimed))
        new_records = (change.after for change in theirs.keys)
        self._source_attachments |= {
            after.key: after.attachment for after in new_records if after and after.attachment
        }
        changed = changed_keys(theirs, ours)
        changes = [change for change in changed if any(keys.covers(change.key) for keys in ranges)]
        changes = await self._without_retimed_by_target(changes, base, target)
        # These keys are either new, or missing in the base and the target because they were erased.
        added_keys = [
            change.key
            for change in changes
            if change.target is ABSENT and change.source is not ABSENT
        ]
        erased_keys = await self._erased_keys(base, added_keys)
        return [change._replace(is_erased=change.key in erased_keys) for change in changes]

    async def _without_retimed_by_target(
        self, changes: list[KeyValues], base: State, target: State
    ) -> list[KeyValues]:
        """Drop the changes of only an attachment or a TTL where the target has changed the TTL."""
        session, namespace = self._session, self._request.namespace
        keys = [change.key for change in changes if change.is_reattached]
        in_base = (await reads.lifetimes(session, namespace, *base, keys)).ttls
        in_target = (await reads.lifetimes(session, namespace, *target, keys)).ttls
        return [item for item in changes if in_base.get(item.key) == in_target.get(item.key)]

    async def _without_expired(
        self, read_changes: Callable[[], Awaitable[list[KeyValues]]], source: State
    ) -> list[KeyValues]:
        """Treat the source's values that have expired since as deleted, and note the TTLs."""
        changes = await read_changes()
        keys = [change.key for change in changes if change.source is not ABSENT]
        self._source_ttls, expired = await reads.lifetimes(
            self._session, self._request.namespace, *source, keys
        )
        if expired:
            # The node omits a value of the base that has run out, which may have happened only now.
            changes = await read_changes()
        return [
            change._replace(source=ABSENT, is_reattached=False) if change.key in expired else change
            for change in changes
        ]

    async def _erased_keys(self, at: State, keys: list[str]) -> set[str]:
        """Return the keys whose value in this state has since been erased."""
        erased: set[str] = set()
        for start in range(0, len(keys), GET_MANY_KEYS_MAX):
            request = self._request_without_values(at, keys[start : start + GET_MANY_KEYS_MAX])
            records = await reads.get_many(self._session, request)
            erased |= {record.key for record in records if record.erased}
        return erased

    def _request_without_values(self, at: State, keys: list[str]) -> state.GetManyRequest:
        return requests.build(
            state.GetManyRequest,
            namespace=self._request.namespace,
            agent_id=at.agent_id,
            keys=keys,
            at=at.commit_ts,
            preview_bytes=0,
        )

    def _compare(self, base: State, side: State) -> wire.DiffRequest:
        return requests.build(
            wire.DiffRequest,
            namespace=self._request.namespace,
            agent_id=base.agent_id,
            a=base.commit_ts,
            other_agent_id=side.agent_id,
            b=side.commit_ts,
            prefix=self._request.prefix,
            with_attachments=True,
        )

    # -- Commits

    def _attachments(self, written: Sequence[MergedKey]) -> dict[str, bytes]:
        """Return the source's attachment for each value that is merged unchanged."""
        return {
            merged.key: self._source_attachments[merged.key]
            for merged in written
            if merged.key in self._source_attachments and merged.resolution.endswith("source")
        }

    async def _keep_shared_ttls(self, written: Sequence[MergedKey], target: State) -> None:
        """Forget the source's TTL of each value that both sides went into, unless both have one."""
        keys = [
            merged.key
            for merged in written
            if merged.key in self._source_ttls and not merged.resolution.endswith("source")
        ]
        in_target = await reads.lifetimes(self._session, self._request.namespace, *target, keys)
        for key in keys:
            if key not in in_target.ttls:
                del self._source_ttls[key]

    def _buffer(
        self, tx: BaseTransaction, step: MergeStep, attachments: dict[str, bytes], head_ts: int
    ) -> None:
        target = self._request.target
        for merged in step.written:
            if merged.value is ABSENT:
                tx.delete(target, merged.key, if_unchanged_since=head_ts)
            else:
                ttl = self._source_ttls.get(merged.key)
                value = Attached(merged.value, attachments.get(merged.key, b""))
                tx.write(target, merged.key, value, ttl=ttl, if_unchanged_since=head_ts)

    def _check_size(self, step: MergeStep, attachments: dict[str, bytes], head_ts: int) -> None:
        """Raise TooLargeError if a step's values do not fit in its commit."""
        tx = BaseTransaction(self._request.namespace, None, None, ())
        try:
            self._buffer(tx, step, attachments, head_ts)
            check_size(tx)
        except errors.TooLargeError as error:
            _add_advice(error)
            raise
        finally:
            tx._abort_on_error()

    async def _commit(
        self,
        step: MergeStep,
        attachments: dict[str, bytes],
        base: State,
        source: State,
        head_ts: int,
    ) -> None:
        request, versions = self._request, self._label_versions
        metadata = _metadata(request.metadata, base, source)
        tx = BaseTransaction(request.namespace, None, metadata, request.claims)
        tx._idempotency_key = _key(request)
        self._buffer(tx, step, attachments, head_ts)
        for label in step.labels:
            tx._buffer_system_change(request.target, label, if_version=versions.get(label.name, 0))
        for declaration in self._ownerships:
            tx.own(request.target, declaration)
        advice = "merge again to resume"
        try:
            self._commit_ts = await committed(self._session, tx, "the merge", advice)
        except errors.TooLargeError as error:
            _add_advice(error)
            raise
        self._written += step.written
        names = [label.name for label in step.labels]
        versions.update(zip(names, tx.versions[len(step.written) :], strict=False))


def _add_advice(error: errors.TooLargeError) -> None:
    if error.limit_name in ("transaction_bytes_max", "upload_bytes_max"):
        error.args = (f"the merge does not fit into one transaction ({error}); {SPLIT_ADVICE}",)


def changed_keys(theirs: Diff, ours: Diff) -> Iterator[KeyValues]:
    """Yield the keys that the source changed, given both sides' diffs from the base.

    A change of only the attachment or the TTL is never a conflict: the target's change wins.
    """
    by_target = {change.key: value_or_absent(change.after) for change in ours.keys}
    for change in theirs.keys:
        base, source = value_or_absent(change.before), value_or_absent(change.after)
        if not same(base, source):
            yield KeyValues(change.key, base, source, by_target.get(change.key, base))
        elif change.key not in by_target:
            yield KeyValues(change.key, base, source, source, is_reattached=True)


def _metadata(encoded: bytes | None, base: State, source: State) -> bytes:
    metadata = state.Metadata.FromString(encoded or b"")
    entries = {
        "merge.source": source.agent_id,
        "merge.source_ts": str(source.commit_ts),
        "merge.base": base.agent_id,
        "merge.base_ts": str(base.commit_ts),
    }
    metadata.extra.update(markers.kept_entries(entries, metadata.extra))
    return metadata.SerializeToString()
