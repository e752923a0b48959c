"""Adds to the readers of a version whose they are, and what they wrote next."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.conversations.model import AgentCommit
from statehouse.models.events import Read
from statehouse.provenance.model import MemoryVersion
from statehouse.provenance.turns import Agent, Turn
from statehouse.provenance.versions import event_at, values_of, written_in
from statehouse.provenance.writers import Writers


@dataclass(frozen=True, slots=True)
class Reader:
    """A commit that read a version.

    Attributes:
        commit: The commit, from `conversations.impact`.
        users: The ids of the users of its turn.
        writes: The memories and other keys that it wrote, or its turn did after the version
            was written, including background work. They may not depend on the version.
    """

    commit: AgentCommit
    users: tuple[str, ...]
    writes: tuple[MemoryVersion, ...]

    def to_dict(self) -> dict[str, Any]:
        """Return the commit's fields, `users` and `writes`, as a JSON-compatible dict."""
        writes = [version.to_dict() for version in self.writes]
        return self.commit.to_dict() | {"users": list(self.users), "writes": writes}


@for_both_clients
async def describe_readers(client: Client, readers: Sequence[AgentCommit]) -> list[Reader]:
    """Look up the users of each reader of an `Impact`, and what it then wrote.

    Args:
        client: The client.
        readers: The `readers` of `conversations.impact`.

    Returns:
        One item per reader, in the same order.
    """
    record = Writers(client, (await resolved(client.head())).commit_ts, lambda *_: None)
    turns: dict[int, Turn | None] = {}
    own: dict[int, list[Read]] = {}
    for reader in readers:
        event = await event_at(record.client(reader.namespace), reader.commit_ts, reader.agent_id)
        written = own[reader.commit_ts] = written_in(event) if event else []
        if reader.steps:
            turn = await record.turn_at(Agent(reader.namespace, reader.agent_id), reader.commit_ts)
        else:
            write = await record.write_of(written[0], reader.metadata) if written else None
            turn = write.turns[-1] if write and write.turns else None
        turns[reader.commit_ts] = turn
    of_steps = [turns[reader.commit_ts] for reader in readers if reader.steps]
    by_turn = await record.writes_of(list(filter(None, of_steps)), [client.namespace])
    described = []
    for reader in readers:
        turn, since = turns[reader.commit_ts], reader.read.commit_ts if reader.read else 0
        written = by_turn[turn] if turn and reader.steps else own[reader.commit_ts]
        writes = await values_of(client, [row for row in written if row.commit_ts > since])
        users = await record.users_of(turn) if turn else ()
        described.append(Reader(reader, users, tuple(writes)))
    return described
