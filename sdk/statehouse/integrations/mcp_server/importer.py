"""Imports the file of MCP's reference memory server into a knowledge graph.

An import only adds. It leaves out what the graph's history has, but the graph no longer. An erasure
leaves no name, not even in a key, so after one any addition may be what was erased.
"""

import json
from collections.abc import Collection, Iterable
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial

from statehouse import AsyncStatehouse, AsyncTransaction, InvalidRequestError, TooLargeError
from statehouse._toolkit.batching import OPERATIONS_MAX, batches
from statehouse.conversations._threads.generations import last_removal, replay_generations
from statehouse.errors import InvalidValueError
from statehouse.integrations._base.clients import verifying
from statehouse.integrations._base.importing.erasures import erasures_in
from statehouse.integrations.mcp_server.graph import (
    PREFIXES,
    GraphSnapshot,
    Identity,
    Record,
    identity_of,
    merge_observations,
)
from statehouse.integrations.mcp_server.lookup import GETS_MAX, look_up


@dataclass(slots=True)
class Imported:
    """The result of an import."""

    entities: int = 0
    relations: int = 0
    observations: int = 0
    """Added to entities that existed, or that an earlier line created."""
    deleted: int = 0
    """The entities, relations and observations that were left out, because they were deleted."""
    maybe_erased: list[int] = field(default_factory=list)
    """The numbers of the lines that were left out, because something in the graph was erased."""
    skipped: list[str] = field(default_factory=list)
    """One message for each other item of the file that was not imported."""

    def add(self, other: "Imported") -> None:
        """Add the result of a batch."""
        self.entities += other.entities
        self.relations += other.relations
        self.observations += other.observations
        self.deleted += other.deleted
        self.maybe_erased += other.maybe_erased
        self.skipped += other.skipped


class GraphImporter:
    """One import into the graph of an agent.

    Args:
        client: The client to use.
        agent_id: The agent that holds the graph.
        force: Whether to add to a graph in which something was erased.
    """

    def __init__(self, client: AsyncStatehouse, agent_id: str, *, force: bool = False) -> None:
        self._client = verifying(client)
        self._agent_id = agent_id
        self._force = force
        self._read_through = 0
        self._has_erasure = False
        self._ever_stored: dict[Identity, set[str]] = {}
        """The observations that each entity has ever had. A relation has none."""
        self._keys: dict[Identity, set[str]] = {}
        """The keys that each has had. A selection per batch would filter the whole graph."""

    async def load(self, lines: Iterable[str]) -> Imported:
        """Import the lines of a file.

        An entity that exists, or is on several lines, gets the observations of all of them.

        Raises:
            InvalidRequestError: A line is malformed. Nothing was written.
        """
        numbered = [
            (number, _parse(number, line)) for number, line in enumerate(lines, 1) if line.strip()
        ]
        total = Imported()
        # With more lines than GETS_MAX, each batch of a repeat would scan the whole graph.
        cost = OPERATIONS_MAX // GETS_MAX
        for batch in batches(numbered, lambda item: len(json.dumps(item[1])), cost):
            total.add(await self._client.transact(partial(self._import, batch), actor="mcp"))
        return total

    async def _import(self, batch: list[tuple[int, Record]], tx: AsyncTransaction) -> Imported:
        async def find_keys() -> set[str]:
            await self._read_history()
            return {key for _, record in batch for key in self._keys.get(identity_of(record), ())}

        graph = GraphSnapshot(await look_up(tx, self._agent_id, PREFIXES, find_keys))
        imported, lines = Imported(), [line for line in batch if not _is_stored(line[1], graph)]
        if lines:
            tx.require(self._agent_id, unchanged_since=self._read_through)
        for number, record in lines:
            self._import_line(tx, graph, number, record, imported)
        return imported

    def _import_line(
        self,
        tx: AsyncTransaction,
        graph: GraphSnapshot,
        number: int,
        record: Record,
        imported: Imported,
    ) -> None:
        identity = identity_of(record)
        stored = graph.records.get(identity)
        if stored is None and identity in self._ever_stored:
            imported.deleted += 1
            return
        had_before = _observations(stored or record)
        deleted = self._ever_stored.get(identity, set()) - had_before
        imported.deleted += len(deleted & _observations(record))
        merged = _merged(record, graph.records, without=deleted)
        location = f"line {number}, {' '.join(identity)!r:.80}"
        if merged != stored:
            if self._has_erasure and not self._force:
                imported.maybe_erased.append(number)
                return
            try:
                graph.write(tx, self._agent_id, merged)
            except (InvalidValueError, TooLargeError) as error:
                imported.skipped.append(f"{location}: {error}")
                return
        imported.observations += len(_observations(merged) - had_before)
        imported.entities += stored is None and len(identity) == 1
        imported.relations += stored is None and len(identity) > 1
        imported.skipped += [
            f"{location}: {name} {value!r:.80}, because it is {merged[name]!r:.80} already"
            for name, value in record.items()
            if name != "observations" and merged[name] != value
        ]

    async def _read_history(self) -> None:
        """Note what was stored and erased since the last call."""
        head = (await self._client.head()).commit_ts
        removed_at = await last_removal(self._client, self._agent_id)
        if not self._read_through:
            # Removing the whole agent is how to start over, which only its erasures outlast.
            async for event in replay_generations(self._client, self._agent_id, preview_bytes=0):
                self._has_erasure |= bool(erasures_in(event, PREFIXES))
        needs_scan = not self._read_through
        async for event in self._client.replay(self._agent_id, self._read_through or None):
            self._has_erasure |= bool(erasures_in(event, PREFIXES))
            if event.commit_ts <= removed_at:
                continue
            for operation in event.operations:
                # A fork brings keys that no event lists.
                needs_scan |= operation.system_change is not None
                if operation.key.startswith(PREFIXES) and (name := identity_of(operation.value)):
                    observations = self._ever_stored.setdefault(name, set())
                    observations |= _observations(operation.value)
                    self._keys.setdefault(name, set()).add(operation.key)
        if needs_scan:
            for prefix in PREFIXES:
                for row in await self._client.scan_prefix(self._agent_id, prefix):
                    self._keys.setdefault(identity_of(row.value), set()).add(row.key)
        self._read_through = head


def _observations(record: Record) -> set[str]:
    return set(record["observations"]) if len(identity_of(record)) == 1 else set()


def _is_stored(record: Record, graph: GraphSnapshot) -> bool:
    return graph.records.get(identity_of(record)) == record


def _merged(
    record: Record, records: dict[Identity, Record], without: Collection[str] = ()
) -> Record:
    """Return the stored form of a record, with the fields and observations that it lacked."""
    merged = deepcopy(record | records.get(identity_of(record), {}))
    texts = record.get("observations", [])
    merge_observations(merged, (text for text in texts if text not in without))
    return merged


def _parse(number: int, line: str) -> Record:
    """Parse an entity or a relation, keeping extra fields. Raises InvalidRequestError."""
    try:
        record = json.loads(line)
    except (ValueError, RecursionError):
        record = None
    kind = {1: "entity", 3: "relation"}.get(len(identity_of(record)))
    if kind is None or record.pop("type", None) != kind:
        raise InvalidRequestError(
            f"line {number} is neither an entity nor a relation, so nothing was imported; fix or"
            f" remove it: {line.strip()[:80]}"
        )
    return dict(record)
