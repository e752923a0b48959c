"""Reads and encodes events in batches, for replays and watchers."""

from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass

from statehouse_server.core import limits
from statehouse_server.core.model import Event, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.auth.filtering import without_unreadable_reads
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.wire.events import event_field, replay_response
from statehouse_server.rpc.wire.previews import truncate_event, truncate_record

_WINDOW_COMMITS = 16_384
"""How many commits are scanned between progress reports to the client."""


@dataclass(frozen=True, slots=True)
class EventScope:
    """Which events a replay includes, apart from its range."""

    namespace: str | None = None
    agent_id: str | None = None
    prefix: str = ""
    run_id: str = ""
    caused_by: int = 0
    with_proof: bool = False
    proof_only: bool = False
    with_reads: bool = False
    with_before: bool = False
    preview_bytes: int | None = None
    """Longer values are truncated. None disables truncation."""
    complete: bool = False
    """Fails if anything in scope was trimmed, instead of skipping it."""
    follows: bool = False
    """Continues a watch, so it includes the agent's removal even if the name was reused since."""
    caller: Caller | None = None
    """Filters `with_reads` by this caller's permissions. None disables filtering."""
    operations_max: int = 0
    """Each event has only its first operations in scope. 0 for all."""
    commits: tuple[int, ...] = ()
    """If any, these commits in ascending order replace the scope. `caller` filters all of each."""
    removed_at: int = 0
    """Selects the generation of the agent that this commit removed."""
    agent_prefix: str = ""

    @property
    def is_indexed(self) -> bool:
        """Whether an index finds these events, so that no others are scanned."""
        is_filtered = self.prefix or self.run_id or self.caused_by
        return bool(self.commits or (self.agent_id and not is_filtered))

    def events(
        self, view: StateView, start: int, end: int, batch_size: int, *, newest_first: bool = False
    ) -> Iterator[Event | Pause]:
        """The events from start to end, inclusive, read `batch_size` at a time."""
        if self.proof_only:
            return view.links(start, end)
        if self.commits:
            commits = [commit_ts for commit_ts in self.commits if start <= commit_ts <= end]
            return view.listed_events(commits, (self.caller or UNRESTRICTED).may_read, batch_size)
        events = view.events(
            self.namespace,
            self.agent_id,
            start,
            end,
            newest_first,
            prefix=self.prefix,
            run_id=self.run_id,
            caused_by=self.caused_by,
            with_proof=self.with_proof,
            with_reads=self.with_reads,
            with_before=self.with_before,
            complete=self.complete,
            follows=self.follows,
            removed_at=self.removed_at,
            agent_prefix=self.agent_prefix,
            read_ahead=batch_size,
            operations_max=self.operations_max,
            truncate=self._truncate,
        )
        caller, max_bytes = self.caller, self.preview_bytes
        if caller is not None:
            events = (event and without_unreadable_reads(event, caller) for event in events)
        if max_bytes is None:
            return events
        return (None if event is None else truncate_event(event, max_bytes) for event in events)

    def _truncate(self, record: Record) -> Record:
        return record if self.preview_bytes is None else truncate_record(record, self.preview_bytes)


class EventReader:
    """Reads the events of a scope, in batches, time-sliced with other long reads."""

    def __init__(self, scope: EventScope, pacer: Pacer, *, throttled: bool = False) -> None:
        self._scope = scope
        self._pacer = pacer
        self._turns = pacer.start(throttle_after_s=0) if throttled else pacer.start()
        self.through = 0
        """The batch included every event up to this commit_ts."""
        self.count = 0
        """The number of events in the batch."""

    async def batch(
        self, view: StateView, start: int, end: int, batch_size: int
    ) -> AsyncGenerator[bytes, None]:
        """Yield encoded ReplayResponses with up to `batch_size` events, then set `through`.

        It reads the batch first and keeps no iterator while it sends. If it has to wait for its
        turn, it yields responses without events.
        """
        # Searching a window costs a seek and a message, which an indexed scope does not need.
        if not self._scope.is_indexed:
            end = min(end, start + _WINDOW_COMMITS - 1)
        try:
            while not await self._turns.resume():
                yield replay_response([], start - 1)
            batch = _Batch(batch_size)
            for event in self._scope.events(view, start, end, batch_size):
                is_full = batch.add(event) if event is not None else batch.is_nearly_full()
                if is_full:
                    break
                if self._turns.has_time():
                    continue
                self._turns.pause()
                while not await self._turns.resume():
                    yield replay_response([], start - 1)
        finally:
            self._turns.pause()
        messages = batch.messages()
        self.count, self.through = batch.count, batch.through or end
        with self._pacer.track_unsent(sum(map(len, messages))):
            for message in messages:
                yield message


class _Batch:
    """Events encoded as fields of messages."""

    def __init__(self, batch_size: int) -> None:
        self.count = 0
        self.through = 0
        self._batch_size = batch_size
        self._messages: list[bytes] = []
        self._fields: list[bytes] = []
        self._field_bytes = 0
        self._total_bytes = 0

    def add(self, event: Event) -> bool:
        """Add an event; returns whether the batch is full."""
        field = event_field(event)
        self._fields.append(field)
        self._field_bytes += len(field)
        self.count += 1
        self.through = event.body.commit_ts
        if (
            self._field_bytes >= limits.CHUNK_BYTES_MAX
            or len(self._fields) >= limits.CHUNK_ROWS_MAX
        ):
            self._close_message()
        return self.count == self._batch_size or self._total_bytes >= limits.READ_AHEAD_BYTES_MAX

    def is_nearly_full(self) -> bool:
        """Whether to end the batch before the store starts its next read-ahead."""
        return self._total_bytes + self._field_bytes >= limits.READ_AHEAD_BYTES_MAX // 2

    def messages(self) -> list[bytes]:
        if self._fields:
            self._close_message()
        return self._messages

    def _close_message(self) -> None:
        self._messages.append(replay_response(self._fields, self.through))
        self._fields.clear()
        self._total_bytes += self._field_bytes
        self._field_bytes = 0
