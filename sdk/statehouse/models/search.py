"""The results of a search, of a query and of a backfill."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from statehouse.models.state import Model, StateResult

SearchMode = Literal["keyword", "semantic", "hybrid"]
"""What a search ranks by: keyword matches, the similarity of vectors, or both."""


@dataclass(frozen=True, slots=True)
class SearchHit:
    """A record that a search found.

    Attributes:
        record: The record. Its `served_at` is the commit that was searched.
        score: Higher is better: a positive number for keyword search, the cosine similarity for
            semantic search, and from 0 to 1 for hybrid search.
    """

    record: StateResult
    score: float

    @property
    def key(self) -> str:
        """The record's key."""
        return self.record.key

    @property
    def value(self) -> Any:
        """The record's value."""
        return self.record.value

    def to_dict(self) -> dict[str, Any]:
        """Return the record's fields and the score as a JSON-compatible dict."""
        return self.record.to_dict() | {"score": self.score}


@dataclass(frozen=True, slots=True)
class FoundRecord:
    """A result of `query`.

    Attributes:
        agent_id: The record's agent.
        record: The record. Its `served_at` is the commit that was queried.
        cursor: Pass it to the same query to continue after this record, at that commit.
    """

    agent_id: str
    record: StateResult
    cursor: str = field(repr=False)

    @property
    def key(self) -> str:
        """The record's key."""
        return self.record.key

    @property
    def value(self) -> Any:
        """The record's value."""
        return self.record.value

    def to_dict(self) -> dict[str, Any]:
        """Return the agent, the record's fields and the cursor as a JSON-compatible dict."""
        return {"agent_id": self.agent_id, **self.record.to_dict(), "cursor": self.cursor}


@dataclass(frozen=True, slots=True)
class Backfill(Model):
    """The progress of a backfill of embeddings.

    Attributes:
        total: The number of records when it began.
        scanned: The number of records examined so far.
        embedded: How many of those were given vectors.
        skipped: How many needed vectors, but were refused by the model, were changed meanwhile,
            were about to expire, or would have become too large. Another backfill tries them again.
        refused: The keys of those that the model refused, as for their length. An item of a
            LangGraph store is named `namespace/key`.
    """

    total: int
    scanned: int = 0
    embedded: int = 0
    skipped: int = 0
    refused: tuple[str, ...] = ()

    def advanced(
        self, scanned: int, embedded: int, skipped: int, refused: Sequence[str] = ()
    ) -> "Backfill":
        """Return the progress after one more batch. `skipped` does not include `refused`."""
        return Backfill(
            self.total,
            self.scanned + scanned,
            self.embedded + embedded,
            self.skipped + skipped + len(refused),
            (*self.refused, *refused),
        )
