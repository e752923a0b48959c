"""Keeps the checkpoints of LangGraph's threads, so that they survive crashes and can be explained.

A thread is the agent with its id. A checkpoint is one commit: it writes the checkpoint's record and
the channels that changed. Its values are those the channels had at that commit, so an old one is
read at its commit_ts, and nothing is stored twice.
"""

from __future__ import annotations

import copy
from contextlib import asynccontextmanager, contextmanager, suppress
from random import Random
from typing import TYPE_CHECKING, Any, Final, Self

from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.base import id as ids

from statehouse import AgentNotFoundError, ConflictError, Get, InvalidRequestError, Scan
from statehouse.integrations.clients import Clients, Connected, KeptHead
from statehouse.integrations.langgraph import deleting, transcripts, writing
from statehouse.integrations.langgraph.reading import (
    checkpoint_of,
    delta_history,
    find,
    load,
    load_first,
    ordered_writes,
    read_channels,
)
from statehouse.integrations.langgraph.records import (
    CHECKPOINTS,
    Codec,
    LostValueError,
    Place,
    delta_channels,
    quoted,
)
from statehouse.integrations.langgraph.thread_ids import check_thread_id
from statehouse.integrations.langgraph.writing import Written

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence
    from os import PathLike

    from langgraph.checkpoint.base import CheckpointTuple

    from statehouse import AsyncClaim, Claim
    from statehouse.integrations.clients import Plan

Config = dict[str, Any]

PLACES_MAX: Final = 10_000


class StatehouseSaver(Connected, BaseCheckpointSaver[str]):
    """A checkpointer for `invoke` and `ainvoke` alike; make one and share it.

    Errors are those of `statehouse`, and `LostValueError` if a value was erased or trimmed.
    ``with``, ``async with``, `close` or `aclose` closes its connections.

    Args:
        url: As for `Statehouse`.
        serde: As for all savers of LangGraph.
        head_file: Keeps the last commit there, and rejects a cluster rolled back to before it.
        erase_on_delete: Makes `delete_thread`, `delete_for_runs` and `prune` erase what they
            delete from history too. Erasing a thread also erases its copies.
        **options: As for `Statehouse`.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        serde: Any = None,
        head_file: str | PathLike[str] | None = None,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(serde=serde)
        self._erase_on_delete = erase_on_delete
        self._kept = None if head_file is None else KeptHead(head_file)
        self._clients = Clients(url, kept=self._kept, **options)
        self._written: dict[Place, Written] = {}
        self._held: Claim | AsyncClaim | None = None
        self._random = Random()

    @property
    def codec(self) -> Codec:
        """Serializes as LangGraph last said: it replaces `serde` in copies of a saver."""
        return Codec(self.serde)

    # -- one writer -----------------------------------------------------------------------------

    @contextmanager
    def claim(self, thread_id: str, **options: Any) -> Iterator[Self]:
        """A saver that alone writes the thread; all others get StaleOwnerError.

        options: `ttl`, `wait_s` and `holder`, as `Statehouse.claim` takes them.
        """
        self._clients.run(check_thread_id, str(thread_id))
        with self._clients.blocking.claim(str(thread_id), **options) as held:
            yield self._holding(held)

    @asynccontextmanager
    async def aclaim(self, thread_id: str, **options: Any) -> AsyncIterator[Self]:
        """As `claim`."""
        await self._clients.arun(check_thread_id, str(thread_id))
        async with self._clients.awaiting.claim(str(thread_id), **options) as held:
            yield self._holding(held)

    def _holding(self, held: Claim | AsyncClaim) -> Self:
        saver = copy.copy(self)
        saver._held = held
        return saver

    def _begin(self, client: Any, thread: str, **about: Any) -> Any:
        tx = client.begin_transaction(actor="langgraph", **about)
        if self._held is not None and self._held.agent_id == thread:
            tx.require(self._held)
        return tx

    # -- writing --------------------------------------------------------------------------------

    def _put(
        self, client: Any, config: Config, checkpoint: Any, metadata: Any, new_versions: Any
    ) -> Plan[Config]:
        place = Place.of(config)
        yield from check_thread_id(client, place.thread)
        about = get_checkpoint_metadata(config, metadata)
        parent_id = config["configurable"].get("checkpoint_id")
        new = writing.Checkpoint(checkpoint, about, parent_id, new_versions)

        def begin() -> Any:
            reason = f"{about.get('source', '')} step {about.get('step', '')}"
            run_id = str(about.get("run_id") or "")
            return self._begin(client, place.thread, reason=reason, run_id=run_id)

        while True:
            # Only what follows on the newest checkpoint may leave out what did not change.
            written = self._written.get(place)
            if written is not None and written.checkpoint_id != parent_id:
                written = None
            try:
                tx, written = yield from writing.put(client, self.codec, begin, place, written, new)
                break
            except ConflictError:
                self._written.pop(place, None)
        self._remember(place, written)
        yield from self._keep_head(client, tx)
        return place.config(checkpoint["id"])

    def _put_writes(
        self, client: Any, config: Config, writes: Any, task_id: str, task_path: str
    ) -> Plan[None]:
        place = Place.of(config)
        yield from check_thread_id(client, place.thread)
        stem = f"{place.writes(config['configurable']['checkpoint_id'])}{quoted(task_id)}/"

        def begin() -> Any:
            return self._begin(client, place.thread, reason=f"writes of task {task_id}")

        numbered = [
            (WRITES_IDX_MAP.get(channel, idx), channel, value)
            for idx, (channel, value) in enumerate(writes)
        ]
        tx = yield from writing.put_writes(
            self.codec, begin, place.thread, stem, numbered, task_path
        )
        if tx is not None:
            yield from self._keep_head(client, tx)

    def _keep_head(self, client: Any, tx: Any) -> Plan[None]:
        if self._kept is not None:
            self._kept.keep((yield client.head(tx.commit_ts)))

    def _remember(self, place: Place, written: Written) -> None:
        if len(self._written) >= PLACES_MAX:
            self._written.clear()
        self._written[place] = written

    # -- reading --------------------------------------------------------------------------------

    def _get_tuple(self, client: Any, config: Config) -> Plan[CheckpointTuple | None]:
        place, checkpoint_id = Place.of(config), get_checkpoint_id(config)
        if checkpoint_id:
            _count_on_from(checkpoint_id)
            record = yield client.get_state(place.thread, place.checkpoint(checkpoint_id))
            return (yield from load(client, self.codec, place, record)) if record.exists else None
        records, newest, channels = yield client.read(
            Scan(place.thread, place.checkpoints, limit=1, reverse=True),
            Get(place.thread, place.newest),
            Scan(place.thread, place.channels),
        )
        if newest.exists and (not records or newest.value > records[0].value["id"]):
            raise LostValueError(
                f"thread {place.thread}: its newest checkpoint, {newest.value}, is no longer kept;"
                " continue from another checkpoint, or delete the thread"
            )
        if not records:
            return None
        _count_on_from(records[0].value["id"])
        if newest.commit_ts != records[0].commit_ts:  # an older one, as those after it were deleted
            return (yield from load(client, self.codec, place, records[0]))
        rows = yield client.scan_prefix(place.thread, place.writes(newest.value))
        writes, unnamed = ordered_writes(self.codec, place, rows)
        values = read_channels(self.codec, place, records[0], channels)
        versions = records[0].value["channel_versions"]
        held = {name: (versions.get(name), value) for name, (value, _) in values.items()}
        checkpoint = checkpoint_of(self.codec, place, records[0], values, writes)
        named = writing.keys_of(place, held)
        deltas = set(delta_channels(checkpoint.metadata)).difference(values)
        kept = tuple(f"{place.channel(name)}/" for name in deltas)
        keys = [row.key for row in channels if not row.key.startswith(kept)]
        unnamed += [key for key in keys if key not in named]
        written = Written(newest.value, newest.version, held, tuple(unnamed), newest.served_at)
        self._remember(place, written)
        return checkpoint

    # -- deleting and copying -------------------------------------------------------------------

    def _delete_thread(self, client: Any, thread_id: str) -> Plan[None]:
        thread = str(thread_id)
        yield from check_thread_id(client, thread)
        # Removing the agent would end this saver's own claim.
        is_held = self._held is not None and self._held.agent_id == thread
        delete = deleting.delete_thread_keys if is_held else deleting.delete_thread
        # Unlike an erasure, the deletion is rejected while another client holds a claim.
        yield from delete(client, self._begin, thread)
        if self._erase_on_delete:
            yield from deleting.erase_thread(client, thread)

    def _delete_for_runs(self, client: Any, run_ids: Sequence[str]) -> Plan[None]:
        erase = self._erase_on_delete
        yield from deleting.delete_for_runs(client, self.codec, self._begin, run_ids, erase)

    def _copy_thread(self, client: Any, source_id: str, target_id: str) -> Plan[None]:
        source, target = str(source_id), str(target_id)
        for thread in (source, target):
            yield from check_thread_id(client, thread)
        if (yield client.list_keys(source, prefix=CHECKPOINTS, limit=1)):
            with suppress(AgentNotFoundError):  # It was deleted meanwhile.
                yield client.fork(source, target, actor="langgraph")

    def _prune(self, client: Any, thread_ids: Sequence[str], strategy: str) -> Plan[None]:
        if strategy not in ("keep_latest", "delete"):
            raise InvalidRequestError(f"strategy is {strategy!r}; use 'keep_latest' or 'delete'")
        for thread_id in map(str, thread_ids):
            if strategy == "delete":
                yield from self._delete_thread(client, thread_id)
            else:
                yield from check_thread_id(client, thread_id)
                erase = self._erase_on_delete
                yield from deleting.prune(client, self.codec, self._begin, thread_id, erase)

    # -- the names that LangGraph calls ---------------------------------------------------------

    def get_tuple(self, config: Config) -> CheckpointTuple | None:
        return self._clients.run(self._get_tuple, config)

    async def aget_tuple(self, config: Config) -> CheckpointTuple | None:
        return await self._clients.arun(self._get_tuple, config)

    def list(
        self,
        config: Config | None,
        *,
        filter: dict[str, Any] | None = None,
        before: Config | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        found = self._clients.run(find, self.codec, config, filter, before, limit)
        while found:
            checkpoints, found = self._clients.run(load_first, self.codec, found)
            yield from checkpoints

    async def alist(
        self,
        config: Config | None,
        *,
        filter: dict[str, Any] | None = None,
        before: Config | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        found = await self._clients.arun(find, self.codec, config, filter, before, limit)
        while found:
            checkpoints, found = await self._clients.arun(load_first, self.codec, found)
            for checkpoint in checkpoints:
                yield checkpoint

    def put(self, config: Config, checkpoint: Any, metadata: Any, new_versions: Any) -> Config:
        return self._clients.run(self._put, config, checkpoint, metadata, new_versions)

    async def aput(
        self, config: Config, checkpoint: Any, metadata: Any, new_versions: Any
    ) -> Config:
        return await self._clients.arun(self._put, config, checkpoint, metadata, new_versions)

    def put_writes(self, config: Config, writes: Any, task_id: str, task_path: str = "") -> None:
        self._clients.run(self._put_writes, config, writes, task_id, task_path)

    async def aput_writes(
        self, config: Config, writes: Any, task_id: str, task_path: str = ""
    ) -> None:
        await self._clients.arun(self._put_writes, config, writes, task_id, task_path)

    def delete_thread(self, thread_id: str) -> None:
        self._clients.run(self._delete_thread, thread_id)

    async def adelete_thread(self, thread_id: str) -> None:
        await self._clients.arun(self._delete_thread, thread_id)

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        self._clients.run(self._delete_for_runs, run_ids)

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        await self._clients.arun(self._delete_for_runs, run_ids)

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        self._clients.run(self._copy_thread, source_thread_id, target_thread_id)

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await self._clients.arun(self._copy_thread, source_thread_id, target_thread_id)

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        self._clients.run(self._prune, thread_ids, strategy)

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self._clients.arun(self._prune, thread_ids, strategy)

    def get_transcript(self, *, config: Config, ref: Any) -> Any:
        return self._clients.run(transcripts.read, self.codec, Place.of(config), ref)

    async def aget_transcript(self, *, config: Config, ref: Any) -> Any:
        return await self._clients.arun(transcripts.read, self.codec, Place.of(config), ref)

    def get_delta_channel_history(self, *, config: Config, channels: Sequence[str]) -> Any:
        return self._clients.run(delta_history, self.codec, config, channels)

    async def aget_delta_channel_history(self, *, config: Config, channels: Sequence[str]) -> Any:
        return await self._clients.arun(delta_history, self.codec, config, channels)

    def get_next_version(self, current: Any, channel: None) -> str:
        # A branch numbers its versions as another one does: the end tells them apart.
        number = 0 if current is None else int(str(current).partition(".")[0])
        return f"{number + 1:010}.{self._random.getrandbits(32):08x}"


def _count_on_from(checkpoint_id: str) -> None:
    """Lets this process make later ids than this one, though its clock may be behind.

    For LangGraph the newest checkpoint is the one with the highest id, and ids begin with the time.
    """
    with suppress(ValueError):
        known = ids.UUID(checkpoint_id)
        if known.version == 6:
            ids._last_v6_timestamp = max(known.time, ids._last_v6_timestamp or 0)
