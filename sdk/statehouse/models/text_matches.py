"""The results of `find_text` and `find_agents_with_text`."""

from dataclasses import dataclass
from typing import Literal

from statehouse.models.attributes import FoundAgent
from statehouse.models.state import Model

TextPlace = Literal["value", "attachment", "key", "agent", "attributes", "record", "commit"]
"""Where a text is stored."""


@dataclass(frozen=True, slots=True)
class TextMatch(Model):
    """A place where a text is stored.

    Attributes:
        agent_id: The agent. Empty for a cursor, a retention rule or a commit that wrote nothing.
        key: The key. For a `record`, its description, such as `label v1`. Otherwise empty.
        version: The version; for the name of a key, its last one. 0 for an `agent` or a `commit`.
        commit_ts: The commit that wrote it. 0 for an `agent`.
        place: A version's `value` or `attachment`, the name of a `key` or an `agent`, the agent's
            `attributes`, a `record` such as a label or a lease, or a `commit`: its metadata,
            with each extra as `NAME=VALUE;`, and the names that it read. A commit is listed for
            each agent that it wrote.
        texts: The indexes of the texts that occur there.
        is_current: Whether it is part of the latest state, rather than only of the history.
        is_inherited: Whether the agent is a fork that reads this from an ancestor.
        note: Empty unless the text is in a commit's note: its `actor`, `reason` or `extra`. Then
            `erasable` if an erasure of one of the commit's writes removes it; `denied` if the
            commit also wrote another namespace, or an agent that the caller may not erase; `old` if
            it is from before feature level 7; `permanent` if it is an erasure, or wrote no agent.
        written_keys: For an `erasable` note, the keys that its commit wrote in this agent.
    """

    agent_id: str
    key: str
    version: int
    commit_ts: int
    place: TextPlace
    texts: tuple[int, ...]
    is_current: bool
    is_inherited: bool
    note: Literal["", "erasable", "denied", "old", "permanent"] = ""
    written_keys: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Unsearchable(Model):
    """A version whose value may hide a text. The node judges that by how its bytes look.

    Attributes:
        agent_id: The agent.
        key: The key.
        version: The version.
        commit_ts: The commit that wrote it.
        reason: `opaque` if it looks encrypted or compressed. `embedded` if it is or contains
            other binary data, such as an image or a model's encrypted reasoning; its text was
            searched.
        is_current: Whether it is part of the latest state, rather than only of the history.
        is_inherited: Whether the agent is a fork that reads this from an ancestor.
    """

    agent_id: str
    key: str
    version: int
    commit_ts: int
    reason: Literal["opaque", "embedded"]
    is_current: bool
    is_inherited: bool


@dataclass(frozen=True, slots=True)
class TextMatches(Model):
    """One page of a search for texts. It may have no results, and only report progress.

    Attributes:
        matches: The places that have a text.
        unsearchable: The values that could not be searched, or only in part.
        searched: The number of versions and commits that were examined for this page.
        is_limited: Whether the user may not read all agents in the scope of the search.
        cursor: Pass it to `find_text`, with the same other arguments, to continue after this page.
    """

    matches: tuple[TextMatch, ...]
    unsearchable: tuple[Unsearchable, ...]
    searched: int
    is_limited: bool
    cursor: str


@dataclass(frozen=True, slots=True)
class AgentMatches(Model):
    """One page of `find_agents_with_text`. It may have no agents, and only report progress.

    Attributes:
        agents: The agents that have all of the texts, or a value that looks encrypted.
        ranks: For each of them, how many agents were searched up to and including it.
        searched: How many agents were searched since the first page.
        sort_key: No agent on a later page has a higher sort key.
    """

    agents: tuple[FoundAgent, ...]
    ranks: tuple[int, ...]
    searched: int
    sort_key: int
