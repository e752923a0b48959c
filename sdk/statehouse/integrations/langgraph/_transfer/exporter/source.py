"""Reads a thread from one snapshot of Statehouse, in the terms of LangGraph's own savers."""

import base64
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, Self

import msgspec
from langgraph.checkpoint.serde.base import SerializerProtocol

from statehouse import AsyncStatehouse
from statehouse._values.names import is_shortened
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations.langgraph._decoder.unfinished_copies import (
    is_unfinished_copy,
)
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    LANGUAGE,
    LARGE_METADATA,
    NEWEST,
    RECORD_FIELDS,
    RESTORED_SEEDS,
    RUN_METADATA,
    TRANSCRIPTS,
    UNFINISHED_COPY,
    WHOLE_CHECKPOINT,
    WRITES,
    GraphKeys,
    Serialized,
    StoredWrite,
    delta_channels,
    stored_writes,
    unpack_records,
    without_inherited,
    without_value,
)
from statehouse.integrations.langgraph._saver.loading import rebuilt
from statehouse.integrations.langgraph._saver.loading.reader import (
    DECODING_ERRORS,
    ancestors,
    read_channels,
    read_chunks,
    read_seed,
)
from statehouse.integrations.langgraph._saver.records import Codec, RawCodec
from statehouse.integrations.langgraph._saver.versions import widened
from statehouse.integrations.langgraph._transfer.exporter.receipts import Receipt, last_commit
from statehouse.integrations.langgraph._transfer.exporter.transcripts import inlined
from statehouse.integrations.langgraph._transfer.exporter.values import (
    CODECS,
    cipher_of,
    decrypted,
    is_encrypted,
    official,
)

INCOMPLETE: Final = "statehouse_incomplete"
"""In the metadata of a checkpoint that is exported only for the history of a `DeltaChannel`."""

_CODEC: Final = RawCodec()


@dataclass(frozen=True, slots=True)
class _PlainSerializer:
    """Decodes the structure of a value, if possible without the application's classes."""

    serde: SerializerProtocol | None
    is_javascript: bool

    def loads_typed(self, value: tuple[str, bytes]) -> Any:
        plaintext = decrypted(Serialized(*value), cipher_of(self.serde))
        kind, data = official(plaintext, self.is_javascript)
        if kind in CODECS:
            return CODECS[kind].decode(data)
        if self.serde is None:
            raise ValueError(f"it has a value of the type {kind}; pass your serializer as --serde")
        try:
            return self.serde.loads_typed(value)
        except Exception as error:  # The serializer and the classes are the application's.
            raise ValueError(f"--serde cannot decode it: {error!r}") from error


@dataclass(frozen=True, slots=True)
class SavedCheckpoint:
    """A checkpoint as one of LangGraph's savers has it, with its values still serialized."""

    ns: str
    id: str
    parent_id: str | None
    fields: dict[str, Any]
    """LangGraph's checkpoint without its values."""
    values: dict[str, Serialized]
    metadata: dict[str, Any]
    writes: list[tuple[str, str, Serialized]]
    """The task, channel and value of each pending write, in LangGraph's order."""


class SourceThread:
    """The records and pending writes of a thread. Values are read one checkpoint at a time.

    Attributes:
        records: The record of each checkpoint by namespace and id, oldest first within a graph.
        lost: How many checkpoints `checkpoints` has found to be erased or trimmed.
        last_commit: Identifies a state of the thread that is no newer than the one that was read.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str,
        rows: list[Any],
        write_rows: list[Any],
        serde: SerializerProtocol | None,
    ) -> None:
        self._client = client
        self._agent_id = agent_id
        self._serde = serde
        self._cipher = cipher_of(serde)
        self._seeds: dict[tuple[str, str], list[int]] = {}
        """For a checkpoint's key and delta channel, the commits that stored its value again."""
        self._write_rows: dict[str, list[Any]] = defaultdict(list)
        for row in write_rows:
            self._write_rows[f"{row.key.rsplit('/', 2)[0]}/"].append(row)
        self.thread_id = agent_id
        self.records: dict[tuple[str, str], Any] = {}
        for row in rows:
            graph = GraphKeys.of_checkpoint(agent_id, row.key)[0].named(row.value.get("names"))
            self.records[graph.ns, row.value["id"]] = row
            if graph.thread_id != agent_id:
                self.thread_id = graph.thread_id
        self.is_javascript = any(LANGUAGE in row.value for row in rows)
        self._by_key = {row.key: row for row in rows}
        self._ever_listed = set[str]()
        """The delta channels of every graph that has written one of the checkpoints."""
        for row in rows:
            with suppress(ValueError):  # The conversion of that checkpoint reports it.
                self._ever_listed.update(delta_channels(self._metadata_of(row)))
        self._undecodable: dict[str, Exception] = {}
        """For a graph, why it is unknown which ancestors its latest checkpoint needs."""
        self.has_transcripts = False
        self.lost = 0
        self.last_commit = ""

    @classmethod
    async def read(
        cls, client: AsyncStatehouse, agent_id: str, serde: SerializerProtocol | None
    ) -> Self | None:
        """Read an agent's thread. Return None if it has none.

        Raises:
            ValueError: It cannot continue in LangGraph's savers.
            LostValueError: It cannot continue anywhere.
        """
        commit = await last_commit(client, agent_id)
        pointers = await client.scan_prefix(agent_id, NEWEST)
        at = pointers[0].served_at if pointers else None
        rows = await client.scan_prefix(agent_id, CHECKPOINTS, at=at)
        if not (rows or pointers):
            return None
        write_rows = await client.scan_prefix(agent_id, WRITES, at=at)
        thread = cls(client, agent_id, rows, write_rows, serde)
        thread.last_commit = commit
        latest = {GraphKeys(agent_id, ns).newest: last for ns, last in thread.latest.items()}
        for row in pointers:
            if await is_unfinished_copy(client, agent_id, row):
                raise LostValueError("it is an unfinished copy")
            if row.value != UNFINISHED_COPY and row.value > latest.get(row.key, ""):
                raise LostValueError("its latest checkpoint was erased or trimmed")
        transcripts = await client.list_keys(agent_id, prefix=TRANSCRIPTS, limit=1, at=at)
        thread.has_transcripts = bool(transcripts)
        if is_shortened(thread.thread_id):
            raise ValueError("it is a copy whose full id is not stored yet; run one turn in it")
        return thread

    @property
    def receipt(self) -> Receipt:
        """What to report, once all its checkpoints have been read."""
        return Receipt(self.lost, self.has_transcripts, self.is_javascript)

    @property
    def latest(self) -> dict[str, str]:
        """The id of each graph's latest checkpoint."""
        return dict(sorted(self.records))

    def writes(self, ns: str, checkpoint_id: str) -> list[StoredWrite]:
        """Return the pending writes of a checkpoint, in LangGraph's order."""
        rows = self._write_rows.get(self._graph(ns).writes(checkpoint_id), [])
        return sorted(
            write._replace(value=official(write.value, self.is_javascript))
            for write in stored_writes(unpack_records(rows))
        )

    async def checkpoints(self) -> AsyncIterator[SavedCheckpoint]:
        """Yield each graph's checkpoints, newest first, without those that are lost.

        A lost one is still yielded if a later one rebuilds a `DeltaChannel` from it. It then has
        only that channel's value, and its metadata says so.

        Raises:
            LostValueError: The latest checkpoint of a graph is lost.
            ValueError: Its metadata cannot be converted, or it is unknown whether it needs a
                lost checkpoint.
        """
        latest = self.latest
        needed: dict[str, set[str]] = defaultdict(set)
        for (ns, checkpoint_id), record in sorted(self.records.items(), reverse=True):
            try:
                checkpoint = self._converted(ns, record, await self._values(ns, record))
                channels = await self._rebuilt(checkpoint, is_latest=checkpoint_id == latest[ns])
                history = [pair async for pair in self._delta_history(checkpoint, channels)]
            except LostValueError:
                if checkpoint_id == latest[ns]:
                    raise
                if ns in self._undecodable:
                    raise self._undecodable[ns] from None
                self.lost += 1
                if record.key in needed:
                    yield await self._incomplete(ns, record, needed[record.key])
                continue
            for key, channel in history:
                needed[key].add(channel)
            yield checkpoint

    async def check_latest(self) -> None:
        """Raise what `checkpoints` would raise for the latest checkpoint of each graph."""
        for ns, checkpoint_id in self.latest.items():
            record = self.records[ns, checkpoint_id]
            checkpoint = self._converted(ns, record, await self._values(ns, record))
            channels = await self._rebuilt(checkpoint, is_latest=True)
            async for _ in self._delta_history(checkpoint, channels):
                pass

    def encrypted_as(self, copy: SavedCheckpoint, checkpoint: SavedCheckpoint) -> SavedCheckpoint:
        """Take equal values from an earlier copy, because each export encrypts transcripts anew."""
        if not self.has_transcripts:
            return checkpoint
        equal = {
            name: value
            for name, value in copy.values.items()
            if is_encrypted(value)
            and name in checkpoint.values
            and decrypted(value, self._cipher) == decrypted(checkpoint.values[name], self._cipher)
        }
        return replace(checkpoint, values=checkpoint.values | equal)

    async def _values(self, ns: str, record: Any) -> dict[str, Serialized]:
        graph = self._graph(ns)
        try:
            (rows,), _ = await read_chunks(self._client, [(graph, record)])
        except TrimmedError as error:
            raise LostValueError(f"checkpoint {record.value['id']} was trimmed") from error
        channels = read_channels(_CODEC, graph, record, rows)
        return {name: await self._inlined(ns, value) for name, value in channels.items()}

    async def _inlined(self, ns: str, value: Serialized) -> Serialized:
        # A pointer may have outlived its erased transcript, so look wherever that needs no key.
        if not (self.has_transcripts or value.kind == "msgpack"):
            return value
        return await inlined(self._client, self._graph(ns), value, self._cipher)

    async def _rebuilt(self, checkpoint: SavedCheckpoint, *, is_latest: bool) -> set[str]:
        """Return the channels that a checkpoint may rebuild from its ancestors."""
        listed = set(delta_channels(checkpoint.metadata)) - checkpoint.values.keys()
        empty = without_value(checkpoint.fields["channel_versions"], checkpoint.values)
        known = listed | (empty & self._ever_listed)
        if not is_latest:
            return known  # The proof for each older checkpoint would take quadratic time.
        client, graph = self._client, self._graph(checkpoint.ns)
        record = self.records[checkpoint.ns, checkpoint.id]
        codec = Codec(_PlainSerializer(self._serde, self.is_javascript))
        try:
            unproven = await rebuilt.of_record(client, codec, graph, record, at=record.served_at)
            # Alone, that would take a channel whose history is lost for an empty one.
            channels = known | unproven
            # This raises if one of them needs a lost checkpoint that is stored as a single value.
            await ancestors(client, codec, graph, record, channels, prefetched=self._by_key)
        except DECODING_ERRORS as error:
            # Such a value can be exported without its key, as long as no checkpoint is left out.
            self._undecodable[checkpoint.ns] = error
            return known
        return channels

    async def _delta_history(
        self, checkpoint: SavedCheckpoint, channels: set[str]
    ) -> AsyncIterator[tuple[str, str]]:
        """Yield the key of each ancestor that a delta channel is rebuilt from, and the channel."""
        for channel in channels:
            child, restored_at = self.records[checkpoint.ns, checkpoint.id], list[int]()
            for record in self._ancestors(checkpoint, channel):
                yield record.key, channel
                if channel in child.value.get(RESTORED_SEEDS, ()):
                    restored_at.append(child.commit_ts)
                child = record
                if channel in record.value["values"]:
                    if (record.key, channel) not in self._seeds:
                        await self._channel(checkpoint.ns, record, channel, restored_at)
                        self._seeds[record.key, channel] = restored_at
                    break
                if WHOLE_CHECKPOINT in record.value["values"]:
                    break  # It was imported together with its own history.

    def _ancestors(self, checkpoint: SavedCheckpoint, channel: str) -> Iterator[Any]:
        child = self.records[checkpoint.ns, checkpoint.id].value
        parent_id, visited = checkpoint.parent_id, {checkpoint.id}
        while parent_id and parent_id not in visited:
            visited.add(parent_id)
            if (record := self.records.get((checkpoint.ns, parent_id))) is None:
                if (
                    WHOLE_CHECKPOINT not in child["values"]
                    and channel not in child["channel_versions"]
                ):
                    return  # It was first written after that.
                raise LostValueError(f"the history of checkpoint {checkpoint.id} was deleted")
            yield record
            parent_id, child = record.value["parent"], record.value

    async def _incomplete(self, ns: str, record: Any, channels: set[str]) -> SavedCheckpoint:
        stored = (channels | {WHOLE_CHECKPOINT}) & record.value["values"].keys()
        values = {
            name: await self._channel(ns, record, name, self._seeds.get((record.key, name), []))
            for name in sorted(stored)
        }
        checkpoint = self._converted(ns, record, values)
        checkpoint.metadata[INCOMPLETE] = True
        return checkpoint

    async def _channel(self, ns: str, record: Any, name: str, restored_at: list[int]) -> Any:
        seed = await read_seed(self._client, self._graph(ns), record, name, restored_at)
        return await self._inlined(ns, seed.value)

    def _converted(self, ns: str, record: Any, values: dict[str, Serialized]) -> SavedCheckpoint:
        stored = record.value
        fields = widened({name: stored[name] for name in stored if name not in RECORD_FIELDS})
        metadata = without_inherited(self._metadata_of(record))
        if LARGE_METADATA in values:
            metadata = metadata | self._metadata(values.pop(LARGE_METADATA))
        added = stored.get(RUN_METADATA, ())
        return SavedCheckpoint(
            ns,
            stored["id"],
            stored["parent"] or None,
            fields,
            {name: official(value, self.is_javascript) for name, value in values.items()},
            {name: field for name, field in metadata.items() if name not in added},
            [(write.task, write.channel, write.value) for write in self.writes(ns, stored["id"])],
        )

    def _metadata_of(self, record: Any) -> Any:
        metadata = record.value["metadata"]
        if metadata.keys() != {"serialized"}:
            return metadata
        kind, data = metadata["serialized"]
        return self._metadata(Serialized(kind, base64.b64decode(data)))

    def _metadata(self, value: Serialized) -> Any:
        kind, data = official(decrypted(value, self._cipher), self.is_javascript)
        try:
            return json.loads(json.dumps(CODECS[kind].decode(data)))
        except (KeyError, TypeError, msgspec.DecodeError):
            raise ValueError("its metadata is not JSON, which LangGraph's savers need") from None

    def _graph(self, ns: str) -> GraphKeys:
        return GraphKeys(self._agent_id, ns)
