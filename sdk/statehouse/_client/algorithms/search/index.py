"""The index of the records under one prefix of one agent."""

import heapq
import sys
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from datetime import datetime
from itertools import islice
from typing import Final, NamedTuple

from statehouse._client.algorithms.search.refusals import Unembedded
from statehouse._client.algorithms.search.same_model import assumed_names
from statehouse._client.algorithms.search.text import text_of
from statehouse._values import callbacks, codec
from statehouse._values.embedding import COMPONENT_BYTES, Embedding
from statehouse.models.search import SearchMode
from statehouse.models.state import StateResult

SEMANTIC_WEIGHT: Final = 0.5
"""The share of the cosine similarity in a hybrid score."""

_ENTRY_BYTES: Final = 550
"""The measured memory of one record's dictionary entries and small objects."""


class Schema(NamedTuple):
    """How records are indexed."""

    text: Callable[[StateResult], str | None]
    distinct: Callable[[StateResult], Hashable] | None = None
    model: str = ""
    dims: int = 0
    """0 if vectors are not indexed."""
    embed_missing: Callable[[StateResult], Sequence[str]] | None = None


class Unconfirmed(NamedTuple):
    """Records whose vectors have another model's name, which may be this model's too."""

    name: str
    records: list[StateResult]


class _Entry(NamedTuple):
    value: codec.Encoded
    version: int
    commit_ts: int
    committed_at: datetime | None
    identity: Hashable


class Change(NamedTuple):
    """A version of a key, with the results of the schema's functions."""

    record: StateResult
    entry: _Entry
    text: str | None
    """None if the index is to leave the key out."""
    embedding: Embedding | None
    texts_to_embed: Sequence[str] | None


class Index:
    """Ranks records. The ranking depends only on the current records. Not thread-safe.

    Without `has_words` it serves only semantic searches, and takes much less memory.
    """

    def __init__(self, schema: Schema, has_words: bool = True) -> None:
        self.has_words = has_words
        self._schema = schema
        self._entries: dict[str, _Entry] = {}
        self._keys_by_identity: dict[Hashable, set[str]] = {}
        self._entry_bytes = 0
        self._words = None
        if has_words:
            from statehouse._client.algorithms.search.words import WordIndex  # Slow to import.

            self._words = WordIndex()
        self._skipped: dict[str, tuple[str, int] | None] = {}
        """The records that need a vector of this model, and the model and dims that they have."""
        self._unembedded: dict[str, Unembedded] = {}
        self._unconfirmed: dict[str, dict[str, bytes]] = {}
        """The attachments that wait for `confirm`, by model name and key."""
        self._vectors = None
        if schema.dims:
            from statehouse._client.algorithms.search.vectors import (
                VectorIndex,  # numpy is optional.
            )

            self._vectors = VectorIndex(schema.dims)

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def size_bytes(self) -> int:
        """An estimate of its memory."""
        vector_bytes = self._vectors.size_bytes if self._vectors else 0
        waiting_count = sum(map(len, self._unconfirmed.values()))
        vector_bytes += waiting_count * self._schema.dims * COMPONENT_BYTES
        word_bytes = self._words.size_bytes if self._words else 0
        return self._entry_bytes + word_bytes + vector_bytes

    def skipped_models(self) -> Counter[tuple[str, int] | None]:
        """Count the records that lack a usable vector, by their model and dims, or None."""
        return Counter(self._skipped.values())

    def is_skipped(self, key: str) -> bool:
        """Return whether `skipped_models` counts a record."""
        return key in self._skipped

    def unembedded(self, limit: int) -> list[Unembedded]:
        """Return some of the records that wait for `set_vectors`."""
        return list(islice(self._unembedded.values(), limit))

    def set_vectors(self, record: Unembedded, embedding: Embedding | None) -> None:
        """Add the vectors of a record, unless it was replaced while they were computed."""
        if self._unembedded.get(record.key) is record:
            del self._unembedded[record.key]
            if embedding is not None and self._vectors is not None:
                self._vectors.add(record.key, embedding.data)

    def unconfirmed(self, limit: int) -> Unconfirmed | None:
        """Return some records of one name that wait for `confirm`."""
        for name, waiting in self._unconfirmed.items():
            if waiting:
                batch = islice(waiting.items(), limit)
                return Unconfirmed(name, [self._record(key, data) for key, data in batch])
        return None

    def confirm(self, batch: Unconfirmed, is_same_model: bool) -> None:
        """Use or skip the vectors of records, except those that were replaced meanwhile."""
        waiting = self._unconfirmed[batch.name]
        for record in batch.records:
            if waiting.get(record.key) is not record.attachment:
                continue
            del waiting[record.key]
            if is_same_model and self._vectors and (embedding := record.embedding):
                self._vectors.add(record.key, embedding.data)
            else:
                self._skipped[record.key] = batch.name, self._schema.dims

    def prepare(self, record: StateResult, value: codec.Encoded) -> Change:
        """Call the schema's functions, which changes nothing. `value` is the record's encoding."""
        schema = self._schema
        text = schema.text(record) if record.exists else None
        identity = schema.distinct(record) if schema.distinct and text is not None else None
        embedding, texts = record.embedding, None
        if schema.embed_missing and text is not None and embedding is None:
            texts = callbacks.checked_result(schema.embed_missing(record), "embed_missing")
        callbacks.checked_result(text, "text")
        callbacks.checked_result(identity, "distinct")
        entry = _Entry(value, record.version, record.commit_ts, record.committed_at, identity)
        return Change(record, entry, text, embedding, texts)

    def apply(self, change: Change) -> None:
        """Replace a key with a later version, which may be a tombstone."""
        record, entry, text, embedding, texts = change
        schema, key = self._schema, record.key
        if key in self._entries:
            self._remove(key)
        if text is None:
            return
        if self._words:
            self._words.add(key, text)
        self._entries[key] = entry
        self._entry_bytes += _size_bytes(key, entry.value)
        if entry.identity is not None:
            self._keys_by_identity.setdefault(entry.identity, set()).add(key)
        if self._vectors is None:
            return
        if texts:
            self._unembedded[key] = Unembedded(key, texts)
        elif embedding is None:
            if text_of(record.value).strip():
                self._skipped[key] = None
        elif embedding.dims != schema.dims:
            self._skipped[key] = embedding.model, embedding.dims
        elif embedding.model in assumed_names(schema.model):
            self._vectors.add(key, embedding.data)
        else:
            self._unconfirmed.setdefault(embedding.model, {})[key] = record.attachment

    def rank(
        self, query: str, vector: bytes, mode: SearchMode
    ) -> Iterator[tuple[StateResult, float]]:
        """Yield the matching records and their scores, best first. Ties are ordered by key."""
        keyword_scores = self._words.scores(query) if self._words and mode != "semantic" else {}
        cosines = self._vectors.scores(vector) if self._vectors and vector else {}
        scores = _fuse(keyword_scores, cosines) if mode == "hybrid" else keyword_scores or cosines
        heap = [(-score, key) for key, score in scores.items()]
        heapq.heapify(heap)
        while heap:
            _, key = heapq.heappop(heap)
            identity = self._entries[key].identity
            if identity is None or key == self._last_written(identity):
                yield self._record(key), scores[key]

    def _record(self, key: str, attachment: bytes = b"") -> StateResult:
        value, version, commit_ts, committed_at, _ = self._entries[key]
        return StateResult(
            value.decoded(), version, commit_ts, True, key, committed_at, attachment=attachment
        )

    def _last_written(self, identity: Hashable) -> str:
        keys = self._keys_by_identity[identity]
        return max(keys, key=lambda key: (self._entries[key].commit_ts, key))

    def _remove(self, key: str) -> None:
        entry = self._entries.pop(key)
        self._entry_bytes -= _size_bytes(key, entry.value)
        if self._words:
            self._words.remove(key)
        self._skipped.pop(key, None)
        self._unembedded.pop(key, None)
        for waiting in self._unconfirmed.values():
            waiting.pop(key, None)
        if self._vectors:
            self._vectors.remove(key)
        if entry.identity is not None:
            self._keys_by_identity[entry.identity].remove(key)
            if not self._keys_by_identity[entry.identity]:
                del self._keys_by_identity[entry.identity]


def _size_bytes(key: str, value: codec.Encoded) -> int:
    return _ENTRY_BYTES + sys.getsizeof(key) + len(value.data)


def _fuse(keyword_scores: dict[str, float], cosines: dict[str, float]) -> dict[str, float]:
    """Scale both kinds of scores to 0..1, and take their weighted mean.

    See Bruch, Gai and Ingber, "An Analysis of Fusion Functions for Hybrid Retrieval" (2023). A
    record without a vector is scored by its words alone.
    """
    best = max(keyword_scores.values(), default=1.0)
    lowest, highest = min(cosines.values(), default=0.0), max(cosines.values(), default=0.0)
    if lowest == highest:
        lowest = highest - 1
    scale = SEMANTIC_WEIGHT / (highest - lowest)
    scores = {key: (cosine - lowest) * scale for key, cosine in cosines.items()}
    for key, score in keyword_scores.items():
        if key in cosines:
            scores[key] += (1 - SEMANTIC_WEIGHT) * score / best
        else:
            scores[key] = score / best
    return scores
