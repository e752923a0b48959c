"""Shared code of the forgers, which turn a valid run into an invalid one.

A forger returns None if the run has no suitable target. Targets are chosen so that no ordering can
make the result valid.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TypeVar

from msgspec.structs import replace

from tests.checkers.history import OK, UNKNOWN, Commit, Get, Operation, Read, Write
from tests.checkers.rewriting import log_of, rewritten_for, store_of, swapped, with_response
from tests.checkers.traffic import RecordedRun

T = TypeVar("T")

Forger = Callable[[random.Random, RecordedRun], RecordedRun | None]

ORDER = "order"
LINEARIZABILITY = "linearizability"


@dataclass(frozen=True)
class Forgery:
    """A kind of invalid history, and the checkers that must reject it."""

    forge: Forger
    detected_by: tuple[str, ...]


class ForgeryRegistry(dict[str, Forgery]):
    """A registry of forgeries by function name."""

    def detected_by(self, *checkers: str) -> Callable[[Forger], Forger]:
        """Return a decorator that registers a forger."""

        def register(forger: Forger) -> Forger:
            self[forger.__name__] = Forgery(forger, checkers)
            return forger

        return register


# -- Choosing targets


def pick(rng: random.Random, candidates: Iterable[T]) -> T | None:
    choices = list(candidates)
    return rng.choice(choices) if choices else None


def commits_of(run: RecordedRun, outcome: str = OK) -> list[Commit]:
    return [op for op in run.history if isinstance(op, Commit) and op.outcome == outcome]


def gets_of(run: RecordedRun, *, historical: bool = False) -> list[Get]:
    """Return the successful linearizable gets, or the historical ones if `historical`."""
    return [
        op
        for op in run.history
        if isinstance(op, Get)
        and op.outcome == OK
        and (op.at is not None if historical else op.at is None and not op.stale)
    ]


def precedes(op: Operation, other: Operation) -> bool:
    return op.returned_at_ns is not None and op.returned_at_ns < other.called_at_ns


def keys_of(op: Commit) -> set[str]:
    return {write.key for write in op.writes}


def uncertain_keys(run: RecordedRun, exclude: Commit | None = None) -> set[str]:
    """Return the keys of unknown commits, which could explain a forged write."""
    return {key for op in commits_of(run, UNKNOWN) if op is not exclude for key in keys_of(op)}


def observed_after(run: RecordedRun, key: str, commit_ts: int) -> bool:
    """Return whether a commit or read after `commit_ts` observed the key's version."""
    return any(key in keys_of(op) and op.commit_ts > commit_ts for op in commits_of(run)) or any(
        key in op.keys and op.served_at > commit_ts for op in gets_of(run)
    )


def inserted(
    run: RecordedRun, position: int, txn_id: str, writes: tuple[Write, ...]
) -> RecordedRun:
    """Return the run with an extra commit in the log after commit_ts `position`."""
    log = log_of(run.events)
    log.insert(position, (txn_id, writes))
    return rewritten_for(run, log, lambda old: old + 1 if old > position else old)


def served(run: RecordedRun, op: Read, served_at: int) -> RecordedRun:
    """Return the run with this read served at another commit_ts."""
    return swapped(
        run, op, with_response(store_of(log_of(run.events)), replace(op, served_at=served_at))
    )
