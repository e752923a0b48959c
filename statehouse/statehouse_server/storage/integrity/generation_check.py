"""Verifies the rows that say when an agent began, of what it is a fork, and when it was removed.

No hash covers these rows, and a read believes them: a fork whose row has lost its parent would read
as if it had inherited nothing. So each is compared with the agent's records of forks and removals,
which are in the hash chain, and which retention never trims.
"""

from collections.abc import Callable, Iterator

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.retention.watermarks import compacted_range_at, watermark_of
from statehouse_server.core.codec import CodecError
from statehouse_server.core.erasures import erasures_of
from statehouse_server.core.generations import AgentGeneration
from statehouse_server.core.keys import (
    Table,
    agent_of,
    decode_record_suffix,
    names,
    number_of,
    record_key,
    terminated,
    u64,
)
from statehouse_server.core.system_records import Fork
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.table_rows import MissingRowError, Rows

_AFTER_ALL_KEYS = b"\xff"


class WrongGenerationError(Exception):
    """An agent's row contradicts its history."""


class GenerationCheck:
    """Compares the generations of agents with their history."""

    def __init__(
        self, rows: Rows, check_record: Callable[[bytes, bytes], None] = lambda key, row: None
    ) -> None:
        """`check_record` receives each record that is used, and raises an error if it is forged."""
        self._rows = rows
        self._check_record = check_record

    def check(self, agent: bytes, generation: AgentGeneration | None, through: int) -> None:
        """Checks the generation that is stored as the agent's at `through`; None for no row.

        Raises WrongGenerationError.
        """
        generation = generation or AgentGeneration(first_commit_ts=0)
        removed_at, _ = self._last_record(agent, system_records.REMOVED, through)
        if generation.removed_at != removed_at:
            raise WrongGenerationError("its last removal is not what was committed")

        stored = committed = None
        if generation.parent_id is not None and generation.first_commit_ts <= through:
            stored = generation.first_commit_ts, Fork(generation.parent_id, generation.point)
        forked_at, value = self._last_record(agent, system_records.FORK, through)
        if forked_at > removed_at:
            committed = forked_at, system_records.decode_stored(system_records.fork_of, value)
        if stored != committed:
            raise WrongGenerationError("its parent or fork point is not what was committed")

        has_begun = 0 < generation.first_commit_ts <= through
        absent_through = generation.first_commit_ts - 1 if has_begun else through
        if self._was_written(agent, removed_at, absent_through):
            raise WrongGenerationError("it has a commit from before it began")

    def faults(self, last: int, agent: bytes = b"") -> Iterator[str]:
        """Yields an error message, or "", for each generation of one agent or of all."""
        lineage = Lineage(self._rows, last)
        lineage.check_generations_with(self._check_with_beginning)
        for key in [agent] if agent else self._agents():
            namespace, agent_id = names(key)
            try:
                at = last
                while at > 0:
                    at = lineage.removed_at(namespace, agent_id, at) - 1
                    yield ""
            except (WrongGenerationError, CodecError, MissingRowError) as error:
                yield f"the row of agent {agent_id!r} is wrong: {error}"

    def _check_with_beginning(
        self, agent: bytes, generation: AgentGeneration | None, through: int
    ) -> None:
        """Also checks that a commit began the generation. Only lists of agents depend on that."""
        self.check(agent, generation, through)
        if generation is None or (generation.removed_at and not generation.first_commit_ts):
            return
        commit_ts = generation.first_commit_ts
        if self._rows.get(Table.AGENT_EVENTS, agent + u64(commit_ts)) is not None:
            return
        is_trimmed = compacted_range_at(self._rows, commit_ts) is not None
        if not is_trimmed or watermark_of(self._rows, agent).events < commit_ts:
            raise WrongGenerationError("it did not begin with that commit")

    def _agents(self) -> Iterator[bytes]:
        """Yields the agents that have a row, and those that have keys and so should have one."""
        start = b""
        while True:
            found = [self._rows.first(table, start) for table in (Table.AGENTS, Table.LATEST)]
            agents = [agent_of(row[0]) for row in found if row is not None]
            if not agents:
                return
            yield min(agents)
            start = min(agents) + _AFTER_ALL_KEYS

    def _last_record(self, agent: bytes, name: str, at: int) -> tuple[int, bytes]:
        """Returns the commit_ts and value of the agent's own last such record; 0 for none."""
        key = agent + terminated(name)
        entry = self._rows.first(Table.RECORDS, record_key(key, at))
        if entry is None or not entry[0].startswith(key):
            return 0, b""
        self._check_record(*entry)
        return decode_record_suffix(entry[0])[0], codec.record_value(entry[1])

    def _was_written(self, agent: bytes, after: int, through: int) -> bool:
        """Whether the agent has a commit in this range. An erasure does not begin an agent."""
        if through <= after:
            return False
        for key, _ in self._rows.forward(Table.AGENT_EVENTS, agent + u64(after + 1), agent):
            commit_ts = number_of(key)
            if commit_ts > through:
                break
            if not any(erasures_of(self._rows, agent, commit_ts - 1, commit_ts)):
                return True
        return False
