"""What a saver knows of one thread's recorded requests, so that it can store the next ones.

`_format/requests.py` explains records and chains. A commit deals with them in three phases:

1. `ThreadRecords.prepare` encodes the commit's steps against the calls that are known to be
   committed, and puts the resulting records in the commit's `Batch`. The batch is now in flight.
2. `release` ends that, whatever the outcome of the commit.
3. `note_commit` follows a success. From then on, later records may refer to the batch's calls.

LangGraph commits concurrently, so several batches can be in flight. One of them may still build on
a chain that has just been replaced, and a reader must find that chain at the batch's commit. So a
batch deletes keys of old chains only while no other is in flight.
"""

import secrets
import threading
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Self

from statehouse import StateResult
from statehouse.integrations.langgraph._format.layout import unpack_records
from statehouse.integrations.langgraph._format.requests import (
    STEP,
    Caller,
    CallLocation,
    Chain,
    chain_after,
    chain_of,
    record_key,
    record_number,
    start_key,
)
from statehouse.integrations.langgraph._runtime.model_calls import warn_of_dropped_record
from statehouse.integrations.langgraph._runtime.pending_calls import ModelCall
from statehouse.integrations.langgraph._saver.records import Codec, pack_records

NEW_CHARS_MAX: Final = 16 << 20
"""What the calls of one record may add to its chain."""
DELETES_MAX: Final = 100
"""The most keys of old chains that one commit deletes."""


@dataclass(slots=True)
class StepContent:
    """What there is to record of one step: its calls of models, and where it failed."""

    calls: Sequence[ModelCall] = ()
    traceback: str = ""


class Record(NamedTuple):
    """A record that is ready to be committed, with the stored form of its calls."""

    key: str
    value: bytes
    calls: list[dict[str, Any]]


@dataclass(slots=True, eq=False)
class Batch:
    """What one commit writes and deletes. All attempts of the commit share it.

    Attributes:
        before_run: `PendingCalls.before_run`, which the batches of one run share.
        records: The records to write.
        step_ids: The steps that were encoded, including any that the serializer has rejected.
        start_key: The key that marks the start of the chain, if that is not known to exist.
        deleted_keys: Keys of old chains.
    """

    before_run: dict[Caller, CallLocation | None]
    records: list[Record] = field(default_factory=list)
    step_ids: set[str] = field(default_factory=set)
    start_key: str | None = None
    deleted_keys: list[str] = field(default_factory=list)

    @property
    def is_empty(self) -> bool:
        """Whether it adds nothing to its commit."""
        return not (self.records or self.deleted_keys)


class ThreadRecords:
    """The newest chain of a thread, and what is left of older ones. It is thread-safe."""

    def __init__(self, chain_prefix: str) -> None:
        self._lock = threading.Lock()
        self._chain = Chain(chain_prefix)
        """It has only the calls that are known to be committed."""
        self._keys: set[str] = set()
        """The keys of that chain that are known to be committed."""
        self._last_number = 0
        """The highest number that a record of the chain has, or will have."""
        self._obsolete_keys: set[str] = set()
        """The keys of older chains that are still to be deleted."""
        self._latest: dict[Caller, CallLocation] = {}
        """The latest call of each caller, which may be in an older chain."""
        self._in_flight: set[Batch] = set()
        """The batches with a record whose commits have not returned."""

    @classmethod
    def from_rows(cls, codec: Codec, rows: Sequence[StateResult]) -> Self:
        """Load the newest chain, given all keys of a thread's records in order."""
        if not rows:
            return cls(chain_after("", _random_suffix()))
        newest = chain_of(rows[-1].key)
        records = cls(newest)
        keys = {row.key for row in rows}
        if start_key(newest) in keys:
            records._obsolete_keys = {key for key in keys if chain_of(key) != newest}
            records.note_rows(codec, [row for row in rows if chain_of(row.key) == newest])
        else:
            # A run has added these after the rest of their chain was erased or deleted.
            records._obsolete_keys = keys
            records._start_new_chain()
        return records

    @property
    def memory_bytes(self) -> int:
        """About how much memory it takes."""
        return 1000 + self._chain.memory_bytes + 200 * len(self._obsolete_keys)

    def last_key(self) -> str | None:
        """Return the last key of the newest chain that is known to be committed, if any."""
        with self._lock:
            return max(self._keys, default=None)

    def note_rows(self, codec: Codec, rows: Iterable[StateResult]) -> None:
        """Take in records that were read. Start a new chain if one cannot be decoded."""
        with self._lock:
            is_readable = True
            for row in rows:
                if row.key in self._keys or row.key == start_key(self._chain.prefix):
                    continue
                try:
                    (packed,) = unpack_records([row])
                    self._note(row.key, row.commit_ts, codec.unpack(packed)["calls"])
                except Exception:  # The application's serializer can raise anything.
                    self._keys.add(row.key)
                    is_readable = False
            if not is_readable:
                self._start_new_chain()

    def prepare(self, batch: Batch, codec: Codec, steps: Mapping[str, StepContent]) -> None:
        """Bring a batch up to date for an attempt to commit `steps`, which are given by id."""
        with self._lock:
            for step_id, step in steps.items():
                if step_id not in batch.step_ids:
                    batch.step_ids.add(step_id)
                    self._add_record(batch, codec, step_id, step)
            if batch.records:
                self._in_flight.add(batch)
                batch.start_key = None if self._keys else start_key(self._chain.prefix)
            is_another_in_flight = any(other is not batch for other in self._in_flight)
            if self._obsolete_keys and not is_another_in_flight:
                batch.deleted_keys = sorted(self._obsolete_keys)[:DELETES_MAX]

    def release(self, batch: Batch) -> None:
        """Note that a batch's commit has returned or failed."""
        with self._lock:
            self._in_flight.discard(batch)

    def note_commit(self, batch: Batch, commit_ts: int) -> None:
        """Take in a batch that was committed."""
        with self._lock:
            self._obsolete_keys.difference_update(batch.deleted_keys)
            for record in batch.records:
                self._note(record.key, commit_ts, record.calls)

    # -- The methods below need the lock.

    def _start_new_chain(self) -> None:
        self._obsolete_keys |= self._keys
        self._chain = Chain(chain_after(self._chain.prefix, _random_suffix()))
        self._keys = set()
        self._last_number = 0

    def _note(self, key: str, commit_ts: int, calls: Iterable[Mapping[str, Any]]) -> None:
        """Take in a committed record."""
        chain = chain_of(key)
        if chain != self._chain.prefix:  # A new chain was started meanwhile.
            self._obsolete_keys |= {start_key(chain), key}
            return
        if key in self._keys:
            return
        self._keys |= {start_key(chain), key}
        self._last_number = max(self._last_number, record_number(key))
        for call in calls:
            # A call may have no request, or build on a concurrent worker's that was not read.
            with suppress(LookupError):
                self._chain.add(call)
                caller = Caller(call["node"], call.get("position", 0))
                self._latest[caller] = CallLocation(call["id"], chain, commit_ts)

    def _add_record(self, batch: Batch, codec: Codec, step_id: str, step: StepContent) -> None:
        # A reader expects all records of one commit in one chain.
        if self._chain.is_full and not batch.records:
            self._start_new_chain()
        self._last_number += 1
        key = record_key(self._chain.prefix, self._last_number, _random_suffix())
        try:
            calls = self._encode(step.calls, batch.before_run)
            content: dict[str, Any] = {"calls": calls}
            if step.traceback:
                content["traceback"] = step.traceback
            packed = codec.pack(key, content, **{STEP: step_id})
        except Exception as error:  # The application's serializer can raise anything.
            warn_of_dropped_record(type(error).__name__)
            return
        batch.records.append(Record(key, pack_records([packed])[key], calls))

    def _encode(
        self, calls: Sequence[ModelCall], before_run: dict[Caller, CallLocation | None]
    ) -> list[dict[str, Any]]:
        """Return the stored form of the calls of one record."""
        # Each call may refer to those before it. They are not committed yet, so other records must
        # not: they are added to copies.
        chain = self._chain.copy() if len(calls) > 1 else self._chain
        latest = dict(self._latest)
        size_chars_max = chain.size_chars + NEW_CHARS_MAX
        encoded = []
        for call, caller in zip(calls, _callers_of(calls), strict=True):
            stored: dict[str, Any] = {"id": secrets.token_hex(5), "node": call.node}
            encoded.append(stored)
            if caller.position:
                stored["position"] = caller.position
            room_chars = size_chars_max - chain.size_chars - chain.new_chars(call.parts)
            if room_chars < 0 or not call.parts:
                continue  # A call without `edits` tells readers that its request is missing.
            reply = call.reply if chain.new_chars(call.reply) <= room_chars else []
            stored["edits"] = chain.edits(call.node, [*call.parts, *reply])
            if call.differences is not None:
                stored["differences"] = call.differences
            previous = latest.get(caller)
            if previous is not None:
                stored |= _reference("previous", previous, chain)
            # After a tool's result, the previous call is of this run and hides a new prompt.
            of_earlier_run = before_run.setdefault(caller, previous)
            if of_earlier_run is not None and of_earlier_run != previous:
                stored |= _reference("previous_run", of_earlier_run, chain)
            if call is not calls[-1]:
                chain.add(stored)
                latest[caller] = CallLocation(stored["id"], chain.prefix, commit_ts=0)
        return encoded


def _callers_of(calls: Iterable[ModelCall]) -> list[Caller]:
    """Number the calls of each node. A record can have several tasks, and each starts from 0."""
    callers = []
    counts = Counter[tuple[str, str]]()
    for call in calls:
        callers.append(Caller(call.node, position=counts[call.task.id, call.node]))
        counts[call.task.id, call.node] += 1
    return callers


def _reference(name: str, target: CallLocation, chain: Chain) -> dict[str, Any]:
    """Return the fields by which a call in `chain` refers to another call."""
    if target.chain == chain.prefix:
        return {name: target.call_id}
    return {name: target.call_id, f"{name}_in": [target.chain, target.commit_ts]}


def _random_suffix() -> str:
    return secrets.token_hex(3)
