"""Keeps the attribute index in step with the attribute records, within the same batch.

An agent's index rows are a function of the state, `entry_of`. Whatever may change the attributes
that an agent has calls `refresh`: an update, a fork, a removal, an erasure or a restore.
"""

from statehouse_server.core import attribute_index, codec, system_records
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.attribute_index import ENTRIES, SECRET, Entry, Terms
from statehouse_server.core.erasures import Job, decode_job
from statehouse_server.core.keys import Table, last_name, namespace_of, terminated
from statehouse_server.core.model import Kind
from statehouse_server.core.view import Delete, Put, StoredRows

_INDEX = Table.ATTRIBUTE_INDEX


class AttributeIndexer:
    """The changes that one batch makes to the index."""

    def __init__(self, rows: StoredRows, commits: Commits) -> None:
        self._rows = rows
        self._commits = commits
        self._secret = self._stored_secret = rows.get(_INDEX, SECRET) or b""
        self._entries: dict[bytes, Entry | None] = {}
        self._new_erasures: dict[bytes, Job] = {}

    def refresh(self, agent: bytes) -> None:
        """Indexes the agent as of the last commit."""
        self._entries[agent] = self.entry_of(agent)

    def begin_erasure(self, agent: bytes, job: Job) -> None:
        """Unlists the agent if its attributes are being erased. Steps unlist its forks."""
        self._new_erasures[agent] = job
        self.refresh(agent)

    def refresh_heir(self, ancestor: bytes, start: bytes) -> bytes:
        """Refreshes the next stored fork that inherits its attributes through `ancestor`.

        Returns the `start` of the next call, or empty if there was no such fork.
        """
        term = Terms.around(self._secret, ancestor).of_ancestor(ancestor)
        row = self._rows.first(_INDEX, start or term)
        if row is None or not row[0].startswith(term):
            return b""
        agent_id = attribute_index.agent_id_at(row[0][len(term) :])
        self.refresh(namespace_of(ancestor) + terminated(agent_id))
        return row[0] + b"\x00"

    def entry_of(self, agent: bytes) -> Entry | None:
        """Returns the entry that the agent must have; None if it has no attributes."""
        commits = self._commits
        version = commits.version_of(agent, agent + system_records.ATTRIBUTES_KEY)
        if version is None or version[0][2] == Kind.TOMBSTONE or codec.is_erased(version[1]):
            return None
        (number, commit_ts, _, time_us), row = version
        ancestry = commits.agents.ancestry(agent)
        ancestors = [ancestor.agent for ancestor in ancestry if commit_ts <= ancestor.through]
        if any(self._is_erasing(holder, commit_ts) for holder in (agent, *ancestors)):
            return None
        attributes = system_records.stored_attributes(codec.record_value(row))
        # The salts are random, replicated, and never shown to a client unless a value uses them.
        self._secret = self._secret or next(commits.salts)
        terms = Terms.around(self._secret, agent)
        all_terms = [
            *terms.of_pairs(attributes.pairs),
            *map(terms.of_directory, attribute_index.directories(agent_id_of(agent))),
            *map(terms.of_ancestor, dict.fromkeys(ancestors)),
        ]
        sort_key = attributes.sort_key
        return Entry(sort_key, commit_ts, time_us, number, tuple(ancestors), tuple(all_terms))

    def _is_erasing(self, agent: bytes, commit_ts: int) -> bool:
        """Whether an erasure in progress covers the agent's attributes of this commit."""
        job = self._new_erasures.get(agent)
        if job is None and (row := self._rows.get(Table.ERASURES, agent)) is not None:
            job = decode_job(row)
        return job is not None and job.covers_attributes and commit_ts < job.before

    def add_rows(self, puts: list[Put], deletes: list[Delete]) -> None:
        """Adds the changed rows."""
        if self._secret != self._stored_secret:
            puts.append((_INDEX, SECRET, self._secret))
        for agent, entry in self._entries.items():
            row = self._rows.get(_INDEX, ENTRIES + agent)
            stored = None if row is None else attribute_index.decode_entry(row)
            if entry == stored:
                continue
            agent_id = agent_id_of(agent)
            old = [] if stored is None else stored.postings(agent_id)
            new = [] if entry is None else entry.postings(agent_id)
            deletes += [(_INDEX, posting) for posting in old if posting not in new]
            puts += [(_INDEX, posting, b"") for posting in new]
            if entry is None:
                deletes.append((_INDEX, ENTRIES + agent))
            else:
                puts.append((_INDEX, ENTRIES + agent, attribute_index.encode_entry(entry)))


def agent_id_of(agent: bytes) -> str:
    """Returns the name of an agent, given its key."""
    return last_name(agent, len(namespace_of(agent)))
