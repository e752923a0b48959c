"""Finds the keys that belong to each conversation of a store, without Pydantic AI.

All conversations share one agent, and a fork shares the messages of its source. So the keys of a
conversation are its record, and the messages that its record ever led to and no other one uses.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

from statehouse.conversations.clients import Client, resolved
from statehouse.conversations.content import as_dict, as_list, as_text
from statehouse.conversations.generations import readable_versions
from statehouse.conversations.sessions import read_value
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import Labels
from statehouse.integrations.pydantic_ai.layout import (
    PYDANTIC_RECORDS,
    entry_key,
    line_key,
    pydantic_record_key,
)


class Keys(NamedTuple):
    """One key, or all keys with a prefix, as `erase` takes them."""

    key: str = ""
    prefix: str = ""


@dataclass(slots=True)
class StoredConversation:
    """What the readable versions of a conversation's record say.

    Attributes:
        labels: The metadata and `scope` of its versions, oldest first, without repeats.
        forked_from: The id of its source, or "".
        tips: The last entries of its histories and branches, each with a commit that named it.
        commit_ts: The commit of its last version.
    """

    labels: list[Labels] = field(default_factory=list)
    forked_from: str = ""
    tips: dict[str, int] = field(default_factory=dict)
    commit_ts: int = 0


@dataclass(slots=True)
class StoreHistory:
    """The conversations of a store whose records can be read, including deleted ones.

    Call `read`, and then `read_lines` before the other methods.

    Attributes:
        source: The store's agent.
        conversations: The conversations by id.
    """

    source: Source
    conversations: dict[str, StoredConversation] = field(default_factory=dict)
    _locations: dict[str, tuple[str, int]] = field(default_factory=dict)
    _parents: dict[str, str] = field(default_factory=dict)
    _lines_of: dict[str, dict[str, int]] = field(default_factory=dict)
    _users_of: dict[str, set[str]] = field(default_factory=dict)

    @classmethod
    async def read(cls, client: Client, agent_id: str) -> Self:
        """Read all versions of all records, in one stream for each generation of the agent."""
        history = cls(Source(client, agent_id, (await resolved(client.head())).commit_ts))
        rows = await readable_versions(client, agent_id, PYDANTIC_RECORDS, history.source.commit_ts)
        for row in rows:
            history._add(as_dict(read_value(row)), row.commit_ts)
        return history

    def _add(self, record: dict[str, Any], commit_ts: int) -> None:
        if not (conversation_id := as_text(record.get("conversation_id"))):
            return
        stored = self.conversations.setdefault(conversation_id, StoredConversation())
        labels = Labels.of([as_dict(record.get("metadata")), {"scope": record.get("scope")}])
        if [labels] != stored.labels[-1:]:
            stored.labels.append(labels)
        stored.forked_from, stored.commit_ts = as_text(record.get("forked_from")), commit_ts
        tips = map(as_text, [record.get("head_id"), *as_list(record.get("branches"))])
        stored.tips |= dict.fromkeys(filter(None, tips), commit_ts)

    async def read_lines(self) -> None:
        """Find the messages of all conversations, with about one call for each 1,000 saves."""
        if self._lines_of:
            return
        tips = {tip: at for item in self.conversations.values() for tip, at in item.tips.items()}
        while tips:
            lines: dict[str, int] = {}
            for tip, value in await self._values({entry_key(tip): tip for tip in tips}, tips):
                match value:
                    case [str(line), int(position)]:
                        self._locations[tip] = line, position
                        lines |= {} if line in self._parents else {line: tips[tip]}
            self._parents |= dict.fromkeys(lines, "")
            tips = {}
            for line, first in await self._values({line_key(x, 0): x for x in lines}, lines):
                parent = self._parents[line] = as_text(as_dict(first).get("parent_id"))
                tips |= {parent: lines[line]} if parent and parent not in self._locations else {}
        for conversation_id, stored in self.conversations.items():
            self._lines_of[conversation_id] = self._last_positions(stored.tips)
            for line in self._lines_of[conversation_id]:
                self._users_of.setdefault(line, set()).add(conversation_id)

    async def _values(self, names: dict[str, str], at: dict[str, int]) -> list[tuple[str, Any]]:
        """Read keys now, or else at their own commits, since the agent may have been removed."""
        rows = await self.source.records([self.source.key(key) for key in names]) if names else []
        values = {row.key: read_value(row) for row in rows if row.exists}
        if missing := [self.source.key(key, at[names[key]]) for key in names.keys() - values]:
            rows = await self.source.records(missing)
            values |= {row.key: read_value(row) for row in rows if row.exists}
        return [(names[key], value) for key, value in values.items()]

    def _last_positions(self, tips: Iterable[str]) -> dict[str, int]:
        """Return the last position that histories use in each line, parents before branches."""
        lines: dict[str, int] = {}
        for tip in tips:
            path: dict[str, int] = {}
            while (location := self._locations.get(tip)) and location[0] not in path:
                path[location[0]] = location[1]
                tip = self._parents[location[0]]
            for line, position in reversed(path.items()):
                lines[line] = max(position, lines.get(line, 0))
        return lines

    def sharing(self, conversation_id: str) -> set[str]:
        """Return the other conversations that have some of a conversation's messages."""
        lines = self._lines_of.get(conversation_id, ())
        return {other for line in lines for other in self._users_of[line]} - {conversation_id}

    def keys_of(self, conversation_id: str, together: Collection[str] = ()) -> Iterator[Keys]:
        """Yield what to erase, in an order in which an interruption leaves the rest findable.

        Args:
            conversation_id: The conversation.
            together: Other conversations that are erased too. The messages of all others stay.
        """
        for line, last in self._lines_of[conversation_id].items():
            others = self._users_of[line].difference(together, [conversation_id])
            if others:
                first = max(self._lines_of[other][line] for other in others) + 1
                yield from (Keys(line_key(line, position)) for position in range(first, last + 1))
            else:
                yield Keys(prefix=line_key(line))
        yield Keys(pydantic_record_key(conversation_id))
