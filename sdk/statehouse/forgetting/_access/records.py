"""Reads the items of a customer's copy, and turns them into the lines of its file.

Threads are read through their framework's decoder, one at a time, so that the copy has what the
customer saw and none of the framework's own records, such as recorded model requests. A decoder
drops what it cannot display, so each message also comes in the form in which it is stored.
"""

import json
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from hashlib import sha256
from typing import IO, Any, Final

from statehouse import AsyncStatehouse
from statehouse._shared.replicated import markers
from statehouse._toolkit.views import run_blocking
from statehouse._values.names import RESERVED
from statehouse.conversations._decoding.decoders import Decoder, decoder_of, is_framework_key
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import FRAMEWORK, framework_in
from statehouse.conversations._formats import originals
from statehouse.conversations._threads.deleted import find_deletion
from statehouse.conversations._threads.generations import commits_by_generation, ends_generation
from statehouse.conversations._threads.overview import labels_of
from statehouse.conversations.model import Message, Placeholder, Step
from statehouse.errors import TrimmedError
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.items import Address, Item
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.memories import store_layout
from statehouse.models.events import ReplayEvent

_COMMITS_PER_READ: Final = 200
_VERSIONS_PER_READ: Final = 32
_MESSAGE_FIELDS: Final = ("name", "reasoning", "images", "artifact")


class Copy:
    """Writes items to a file, as they were at one commit.

    Attributes:
        undecoded: The names of the threads and memories of which something could not be decoded.
    """

    def __init__(
        self, client: AsyncStatehouse, file: IO[str], *, at: int, omitted: Iterable[str]
    ) -> None:
        self._client = client
        self._file = file
        self._at = at
        self._omitted = tuple(f"{name}/" for name in omitted)
        self._written: set[Address] = set()
        self._originals: set[bytes] = set()
        """The digests of the stored messages that were written for the current thread."""
        self.undecoded: set[str] = set()

    async def add(self, item: Item) -> None:
        """Write an item and its forks, except those that were written before."""
        for agent_id in item.agent_ids:
            address = item.address.in_agent(agent_id)
            if address in self._written:
                continue
            self._written.add(address)
            if item.kind not in ("memory", "keys") and address.covers_thread:
                await self._add_thread(agent_id)
            if not address.is_thread_only:
                await self._add_values(address)

    # -- Conversations

    async def _add_thread(self, agent_id: str) -> None:
        """Write every thread that has had an id, the oldest first."""
        for commits in await commits_by_generation(self._client, agent_id, self._at):
            source, is_deleted = Source(self._client, agent_id, self._at), False
            if ends_generation(commits[-1]):
                deletion = await find_deletion(self._client, agent_id, commits[-1].commit_ts)
                deleted_at = deletion.commit_ts if deletion else commits[-1].commit_ts
                source, is_deleted = replace(source, commit_ts=deleted_at - 1), True
            # What retention has trimmed is no longer held, and the report says so.
            with suppress(TrimmedError), originals.keeping():
                self._originals.clear()
                await self._add_generation(source, commits, is_deleted=is_deleted)

    async def _add_generation(
        self, source: Source, commits: list[ReplayEvent], *, is_deleted: bool
    ) -> None:
        agent_id = source.agent_id
        attributes = await self._client.get_attributes(agent_id, at=source.commit_ts)
        decoder = decoder_of(framework_in(attributes))
        commits = [commit for commit in commits if commit.commit_ts <= source.commit_ts]
        keys = [key for commit in commits for key in _readable_keys(commit)]
        if decoder is None:
            if FRAMEWORK in attributes or any(key.startswith(THREAD_KEYS) for key in keys):
                self.undecoded.add(agent_id)
            return
        paths = await decoder.paths(source)
        await self._add_conversations(source, decoder, paths, is_deleted=is_deleted)
        if initial_state := _known(await decoder.initial_state(source)):
            time = commits[0].committed_at if commits else None
            await self._write("step", agent_id, path="", time=time, updates=initial_state)
        step_count = await self._add_steps(source, decoder, commits)
        if not (paths or step_count) and any(decoder.owns(agent_id, key) for key in keys):
            self.undecoded.add(agent_id)

    async def _add_conversations(
        self, source: Source, decoder: Decoder, paths: list[str], *, is_deleted: bool
    ) -> None:
        labels = await labels_of(self._client, source.agent_id, source.commit_ts, is_whole=True)
        for path in paths:
            conversation = await decoder.read(source, paths, path, None, None)
            await self._write(
                "conversation",
                source.agent_id,
                path=path,
                is_deleted=is_deleted,
                metadata=labels.metadata,
                tags=labels.tags,
                messages=[self._message(message) for message in conversation.messages],
                state=_own_state(decoder, conversation.state),
            )

    async def _add_steps(self, source: Source, decoder: Decoder, commits: list[ReplayEvent]) -> int:
        """Write what each commit added, even if it was since removed, pruned or abandoned."""
        # A step is in the commit of its result, and again in that of the checkpoint after it.
        written: set[tuple[str, str, int]] = set()
        for start in range(0, len(commits), _COMMITS_PER_READ):
            keys, times, reasons = {}, {}, {}
            for commit in commits[start : start + _COMMITS_PER_READ]:
                names = [operation.key for operation in commit.operations]
                if owned := [key for key in names if decoder.owns(source.agent_id, key)]:
                    keys[commit.commit_ts], times[commit.commit_ts] = owned, commit.committed_at
                    reasons[commit.commit_ts] = _personal_reason(commit)
            for commit_ts, steps in sorted((await decoder.steps(source, keys)).items()):
                for step in steps:
                    identity = step.path, step.id, step.commit_ts
                    if identity not in written and (changes := self._changes(decoder, step)):
                        written.add(identity)
                        time = step.ended_at or times.get(commit_ts)
                        if reason := reasons.get(commit_ts):
                            changes["reason"] = reason
                        await self._write(
                            "step", source.agent_id, path=step.path, time=time, **changes
                        )
        return len(written)

    def _changes(self, decoder: Decoder, step: Step) -> dict[str, Any]:
        """Return those parts of a step that have content."""
        parts = {
            "messages": [self._message(message) for message in step.messages],
            "removed": [self._message(message) for message in step.removed],
            "updates": _own_state(decoder, step.updates),
            "interrupts": [interrupt.value for interrupt in step.interrupts],
            "answers": step.answers,
            "error": step.error,
        }
        return {name: part for name, part in parts.items() if part}

    def _message(self, message: Message) -> dict[str, Any]:
        optional = {name: getattr(message, name) for name in _MESSAGE_FIELDS}
        optional["tool_calls"] = [call.to_dict() for call in message.tool_calls]
        optional["blocks"] = [block.to_dict() for block in message.blocks]
        optional["stored"] = self._new_original(message)
        present = {name: value for name, value in optional.items() if value}
        return {"role": message.role, "text": message.text} | present

    def _new_original(self, message: Message) -> Any:
        """Return a message's stored form, unless the thread's earlier lines or its text have it."""
        if not isinstance(message, originals.MessageWithOriginal):
            return None
        if message.stored in (message.text, {"role": message.role, "content": message.text}):
            return None
        digest = sha256(json.dumps(message.stored).encode()).digest()
        if digest in self._originals:
            return None
        self._originals.add(digest)
        return message.stored

    # -- Memories and other keys

    async def _add_values(self, address: Address) -> None:
        """Write each version at an address that is no part of a thread."""
        agent_id = address.agent_id
        source = Source(self._client, agent_id, self._at)
        histories = await self._client.tooling.attribute_history(
            agent_id=agent_id, names=[FRAMEWORK]
        )
        frameworks = [name for agent in histories for name in agent.values.get(FRAMEWORK, ())]
        queries = []
        for version in await memories.readable_versions(self._client, address):
            name = Address(agent_id, key=version.key).name
            is_wanted = version.commit_ts <= self._at and not f"{name}/".startswith(self._omitted)
            if is_wanted and _is_applications(agent_id, version.key, frameworks):
                queries.append(source.key(version.key, at=version.commit_ts))
        queries.sort(key=lambda query: (query.key, query.at))

        for start in range(0, len(queries), _VERSIONS_PER_READ):
            batch = queries[start : start + _VERSIONS_PER_READ]
            latest = await source.get([source.key(query.key) for query in batch], preview_bytes=0)
            for query, row, now in zip(batch, await source.versions(batch), latest, strict=True):
                name = Address(agent_id, key=query.key).name
                if isinstance(row, Placeholder):
                    self._plain(row, name)
                    continue
                is_current = not isinstance(now, Placeholder) and now.commit_ts == row.commit_ts
                fields = {"time": row.committed_at, "is_current": is_current, "value": row.value}
                await self._write("memory", name, **fields)

    # -- The file

    async def _write(self, kind: str, name: str, /, **fields: Any) -> None:
        record = self._plain({"type": kind, "name": name} | fields, name)
        line = json.dumps(record, ensure_ascii=False)
        # A lone surrogate has no encoding, and its escape is valid JSON.
        line = line.encode(errors="backslashreplace").decode()
        await run_blocking(self._client, partial(self._file.write, f"{line}\n"))

    def _plain(self, value: Any, name: str) -> Any:
        """Return a value as JSON, and note the item's name if a part cannot be decoded."""
        match value:
            case Placeholder():
                if value.reason not in ("erased", "trimmed"):
                    self.undecoded.add(name)
                return str(value)
            case Mapping():
                return {str(key): self._plain(item, name) for key, item in value.items()}
            case list() | tuple():
                return [self._plain(item, name) for item in value]
            case bytes():
                return originals.encoded(value)
            case datetime():
                return value.isoformat()
            case float() if not math.isfinite(value):
                return str(value)
            case None | str() | int() | float():
                return value
        return self._plain(Placeholder.of("unsupported", type(value).__name__), name)


def _personal_reason(commit: ReplayEvent) -> str:
    """Return a commit's reason, unless it is marked as free of users' words, as the saver's are."""
    return "" if "reason" in markers.kept_names(commit.metadata.extra) else commit.metadata.reason


def _readable_keys(commit: ReplayEvent) -> list[str]:
    return [address.key for address in memories.readable_writes(commit)]


def _is_applications(agent_id: str, key: str, frameworks: list[str]) -> bool:
    """Return whether a key is a memory or the application's own, and not a thread's or ours."""
    if store_layout.is_memory(agent_id, key):
        return True
    if key.startswith((RESERVED, THREAD_KEYS)):
        return False
    if not all(map(decoder_of, frameworks)):
        return False  # Without its decoder, nothing tells a framework's keys from others.
    return not any(is_framework_key(agent_id, key, name) for name in frameworks)


def _known(initial_state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return an initial state, unless it is only a guess because retention has trimmed it."""
    return {} if isinstance(initial_state.get(""), Placeholder) else initial_state


def _own_state(decoder: Decoder, state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a thread's state, except what an ADK session shares with all users of its app."""
    if decoder.framework != "google-adk":
        return state
    return {name: value for name, value in state.items() if not name.startswith("app:")}
