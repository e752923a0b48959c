"""Versions, blame, heads, labels, forks, cursors and verification results."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypedDict

from statehouse.models.events import Metadata
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class KeyVersion(Model):
    """One version of a key, and the commit that wrote it.

    Attributes:
        value: The JSON value or bytes, or a `Preview` if one was requested.
        version: The version number.
        commit_ts: The commit that wrote it.
        committed_at: The time of that commit.
        exists: False for a tombstone.
        txn_id: The transaction's id.
        metadata: The transaction's metadata.
        agent_id: The agent that was written to. For a version that a fork inherited, the ancestor.
        key: The key.
        erased: Whether the value was erased. The agent's events show when and by whom.
        trimmed: Whether this entry stands for all versions up to the next entry, which retention
            removed.
        attached: Whether `attach` made this version. The node checked that it has the value of the
            version before it.
        login: The authenticated user, or empty if the node did not require authentication.
    """

    value: Any
    version: int
    commit_ts: int
    committed_at: datetime
    exists: bool
    txn_id: str
    metadata: Metadata
    agent_id: str
    key: str = ""
    erased: bool = False
    trimmed: bool = False
    attached: bool = False
    login: str = ""


@dataclass(frozen=True, slots=True)
class FieldBlame(Model):
    """The commit that gave a top-level field of an object its current value.

    Attributes:
        field: The field's name.
        version: The version of the key that set it.
        commit_ts: The commit that wrote that version.
        committed_at: The time of that commit.
        txn_id: The transaction's id.
        metadata: The transaction's metadata.
        agent_id: The agent that was written to.
        login: The authenticated user, or empty if the node did not require authentication.
        is_uncertain: The version before is erased or trimmed, so the field was set by this one or
            an earlier one. `txn_id`, `metadata` and `login` are then empty.
    """

    field: str
    version: int
    commit_ts: int
    committed_at: datetime
    txn_id: str
    metadata: Metadata
    agent_id: str
    login: str = ""
    is_uncertain: bool = False


@dataclass(frozen=True, slots=True)
class KeyBlame(Model):
    """Who last changed a live key and each of its fields.

    Attributes:
        key: The key.
        last: Its latest version.
        fields: The blame of each top-level field, if the value is an object.
    """

    key: str
    last: KeyVersion
    fields: Mapping[str, FieldBlame]


@dataclass(frozen=True, slots=True)
class Head(Model):
    """A checkpoint of the hash chain.

    Save one, and `integrity.verify_consistency` can later check that the history continues from
    it. It proves nothing across commits that retention has trimmed.

    Attributes:
        commit_ts: The latest commit when the head was taken.
        chain_hash: The hash over all events up to that commit.
        committed_at: The time of that commit.
        cluster_id: The cluster that returned it. Ignored in comparisons.
    """

    commit_ts: int
    chain_hash: bytes
    committed_at: datetime | None = None
    cluster_id: str = field(default="", compare=False)


class ReadOptions(TypedDict, total=False):
    """The keyword arguments that the client's reads share.

    Each method lists those that it supports. `Statehouse.with_options` sets the defaults of `stale`
    and `verified`. An unknown option raises TypeError, and an unsupported one InvalidRequestError.
    """

    stale: bool
    """Allow any node to respond. Needs no quorum, but may miss recent commits."""
    verified: bool | Head
    """Check the data against the hash chain, and raise HistoryRewrittenError if it differs. With a
    `Head`, also check that history contains that commit, and raise UnverifiableError if trimmed
    commits lie between it and the data."""
    preview_bytes: int | None
    """Return each value longer than this many bytes as a truncated `Preview`."""


@dataclass(frozen=True, slots=True)
class Label(Model):
    """A named point in an agent's history.

    Attributes:
        name: The label's name.
        commit_ts: The commit that it points to.
        version: The version of the label's record.
        set_at: The commit that set the label.
        set_at_time: The time of that commit.
    """

    name: str
    commit_ts: int
    version: int
    set_at: int
    set_at_time: datetime


@dataclass(frozen=True, slots=True)
class ForkPoint(Model):
    """The origin of a fork.

    Attributes:
        agent_id: The fork.
        parent_id: The agent that it was forked from.
        commit_ts: The point in the parent's history.
        forked_at: The commit that created the fork.
    """

    agent_id: str
    parent_id: str
    commit_ts: int
    forked_at: int


@dataclass(frozen=True, slots=True)
class Lineage(Model):
    """An agent's ancestors and direct forks.

    Attributes:
        agent_id: The agent.
        ancestry: Its own fork point, then its parent's, and so on.
        forks: Its forks, oldest first, at most 1,000. Empty with `forks=False`.
        removed_at: The commit that removed an earlier agent with this name, or 0.
    """

    agent_id: str
    ancestry: tuple[ForkPoint, ...]
    forks: tuple[ForkPoint, ...]
    removed_at: int = 0

    def segments(self) -> Iterator[tuple[str, int | None]]:
        """Yield the agent and each ancestor, with the last commit_ts visible from it.

        For the agent itself that is None, meaning no bound.
        """
        through: int | None = None
        yield self.agent_id, through
        for fork in self.ancestry:
            through = fork.commit_ts if through is None else min(through, fork.commit_ts)
            yield fork.parent_id, through


@dataclass(frozen=True, slots=True)
class Cursor(Model):
    """The stored position of a subscription.

    Attributes:
        name: The subscription's name.
        position: All events in scope up to this commit_ts are acknowledged.
        agent_id: The subscribed agent, or empty for the whole namespace.
        prefix: The subscribed key prefix.
        version: The version of the cursor's record.
        set_at: The commit that last moved it.
        set_at_time: The time of that commit.
        blocks_retention: Whether retention has found history that is older than a rule's
            `max_age`, and keeps it because this cursor has not read it.
    """

    name: str
    position: int
    agent_id: str
    prefix: str
    version: int
    set_at: int
    set_at_time: datetime
    blocks_retention: bool = False


@dataclass(frozen=True, slots=True)
class Verification(Model):
    """A progress report from a node that is verifying its own history.

    Attributes:
        address: The node's address.
        events: The number of events checked so far.
        through: The last commit_ts checked.
        chain_hash: The hash chain's value at that commit.
        bad_commit_ts: The first event that failed verification, or None.
        fault: A description of that failure.
        finished: True in the last report.
        trimmed: The number of trimmed events, which the check skips.
        records: The number of records (versions of keys) checked so far. They are scanned after
            the events, which on a large store takes most of the time.
    """

    address: str
    events: int
    through: int
    chain_hash: bytes
    bad_commit_ts: int | None = None
    fault: str = ""
    finished: bool = False
    trimmed: int = 0
    records: int = 0

    @property
    def ok(self) -> bool:
        """Whether no mismatch has been found so far."""
        return self.bad_commit_ts is None

    def to_dict(self) -> dict[str, Any]:
        """Return all fields and `ok` as a JSON-compatible dict."""
        return Model.to_dict(self) | {"ok": self.ok}


@dataclass(frozen=True, slots=True)
class VerificationResult(Model):
    """The result of `check_events`.

    Attributes:
        events: The number of events checked.
        through: The last commit_ts checked.
        chain_hash: The hash chain's value at that commit.
        bad_commit_ts: The first event that failed verification, or None.
        fault: A description of that failure.
        trimmed: With `complete=True`, the number of events that retention removed.
    """

    events: int
    through: int
    chain_hash: bytes
    bad_commit_ts: int | None = None
    fault: str = ""
    trimmed: int = 0

    @property
    def ok(self) -> bool:
        """Whether all events passed verification."""
        return self.bad_commit_ts is None
