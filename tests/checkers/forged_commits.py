"""Invalid histories with a lost, duplicated, partial, reordered or wrongly decided commit."""

import random

from msgspec.structs import replace

from tests.checkers.forging import (
    LINEARIZABILITY,
    ORDER,
    ForgeryRegistry,
    commits_of,
    gets_of,
    inserted,
    keys_of,
    observed_after,
    pick,
    precedes,
    uncertain_keys,
)
from tests.checkers.history import FAILED, OK, UNKNOWN, Commit, Precondition, Write
from tests.checkers.rewriting import log_of, rewritten_for, swapped
from tests.checkers.traffic import RecordedRun

KINDS = ForgeryRegistry()


# -- Writes


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def lost_write(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """An acknowledged commit disappears from the log and from all later responses."""
    gets = gets_of(run)
    uncertain = uncertain_keys(run)
    target = pick(
        rng,
        (
            op
            for op in commits_of(run)
            if any(precedes(op, get) and (keys_of(op) - uncertain) & set(get.keys) for get in gets)
        ),
    )
    if target is None:
        return None
    log = [op for op in log_of(run.events) if op[0] != target.txn_id]
    return rewritten_for(run, log, lambda old: old - (old >= target.commit_ts))


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def applied_twice(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """An acknowledged commit is applied again later, as by a non-idempotent retry."""
    return _apply_twice(rng, run, commits_of(run))


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def unknown_applied_twice(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A commit with an unknown outcome takes effect twice."""
    return _apply_twice(rng, run, commits_of(run, UNKNOWN))


def _apply_twice(rng: random.Random, run: RecordedRun, targets: list[Commit]) -> RecordedRun | None:
    commit_ts_of = {event.txn_id: event.commit_ts for event in run.events}
    candidates = []
    for op in targets:
        certain_keys = keys_of(op) - uncertain_keys(run, exclude=op)
        first = commit_ts_of.get(op.txn_id, len(run.events))
        candidates += [
            (op, index)
            for index in range(first, len(run.events))
            if any(observed_after(run, key, index) for key in certain_keys)
        ]
    choice = pick(rng, candidates)
    return choice and inserted(run, choice[1], choice[0].txn_id, choice[0].writes)


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def failed_took_effect(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A commit that definitely failed is in the log and is observed."""
    candidates = []
    for op in commits_of(run, FAILED):
        certain_keys = keys_of(op) - uncertain_keys(run)
        candidates += [
            (op, index)
            for index in range(len(run.events))
            if any(observed_after(run, key, index) for key in certain_keys)
        ]
    choice = pick(rng, candidates)
    return choice and inserted(run, choice[1], choice[0].txn_id, choice[0].writes)


@KINDS.detected_by(ORDER)
def phantom_commit(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """The log has a commit that no client made."""
    index = rng.randint(0, len(run.events))
    return inserted(run, index, "phantom", (Write("a/0", "phantom"),))


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def split_brain(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """Two leaders assign the same commit_ts and version."""
    target = pick(rng, commits_of(run))
    if target is None:
        return None
    key, version = target.writes[-1].key, target.versions[-1]
    other = Commit(
        client="minority",
        called_at_ns=target.called_at_ns,
        returned_at_ns=target.returned_at_ns,
        outcome=OK,
        txn_id="minority",
        writes=(Write(key, "minority"),),
        commit_ts=target.commit_ts,
        versions=(version,),
    )
    return RecordedRun([*run.history, other], run.events)


@KINDS.detected_by(ORDER)
def half_applied(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """Only some of a commit's writes are in the log."""
    target = pick(rng, (op for op in commits_of(run) if len(op.writes) > 1))
    if target is None:
        return None
    log = [
        (txn_id, writes[:-1] if txn_id == target.txn_id else writes)
        for txn_id, writes in log_of(run.events)
    ]
    return rewritten_for(run, log, lambda old: old)


@KINDS.detected_by(ORDER)
def other_content(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """The log has a different value than the one sent."""
    target = pick(rng, commits_of(run))
    if target is None:
        return None
    wrong_writes = (*target.writes[:-1], Write(target.writes[-1].key, "wrong"))
    log = [
        (txn_id, wrong_writes if txn_id == target.txn_id else writes)
        for txn_id, writes in log_of(run.events)
    ]
    return rewritten_for(run, log, lambda old: old)


@KINDS.detected_by(ORDER)
def reports_wrong_version(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A commit's response reports the wrong versions."""
    target = pick(rng, commits_of(run))
    if target is None:
        return None
    wrong_versions = tuple(version + rng.choice((-1, 1)) for version in target.versions)
    return swapped(run, target, replace(target, versions=wrong_versions))


@KINDS.detected_by(ORDER)
def reports_wrong_commit_ts(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A commit's response reports the wrong commit_ts."""
    target = pick(rng, commits_of(run))
    if target is None:
        return None
    wrong_commit_ts = target.commit_ts + 1 if target.commit_ts == 1 else target.commit_ts - 1
    return swapped(run, target, replace(target, commit_ts=wrong_commit_ts))


# -- Order


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def reordered(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """Two commits of the same key are logged in violation of real-time order."""
    by_ts = {op.commit_ts: op for op in commits_of(run)}
    pair = pick(
        rng,
        (
            (op, by_ts[op.commit_ts + 1])
            for op in by_ts.values()
            if op.commit_ts + 1 in by_ts
            and precedes(op, by_ts[op.commit_ts + 1])
            and keys_of(op) & keys_of(by_ts[op.commit_ts + 1])
        ),
    )
    if pair is None:
        return None
    log = log_of(run.events)
    index = pair[0].commit_ts - 1
    log[index], log[index + 1] = log[index + 1], log[index]
    return rewritten_for(run, log, lambda old: old)


# -- Preconditions


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def precondition_ignored(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A commit is applied although its precondition failed."""
    target = pick(rng, commits_of(run))
    if target is None:
        return None
    preconditions = (Precondition(target.writes[0].key, "version", 1_000_000),)
    return swapped(run, target, replace(target, preconditions=preconditions))


@KINDS.detected_by(ORDER, LINEARIZABILITY)
def spurious_conflict(rng: random.Random, run: RecordedRun) -> RecordedRun | None:
    """A commit is rejected although its precondition held throughout."""
    target = pick(rng, commits_of(run, FAILED))
    if target is None:
        return None
    preconditions = (Precondition("never written", rng.choice(("absent", "version"))),)
    return swapped(run, target, replace(target, preconditions=preconditions, conflict=True))
