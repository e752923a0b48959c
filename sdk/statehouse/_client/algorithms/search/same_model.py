"""Decides which stored vectors are an embedder's own.

A name is weak evidence: one model gets several names through wrappers and deployments, and two
models can share one. So stored texts are embedded again, and their vectors compared.

A search trusts `assumed_names`, and asks `accepts` about any other name with the same dimensions.
A backfill trusts no name, and asks `has_computed` about a `sample`.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

from statehouse._client.algorithms.search.embedder import Embedder
from statehouse._client.algorithms.search.refusals import BATCH_RECORDS, Unembedded, embed_accepted
from statehouse._values.embedding import COMPONENT_BYTES, UNKNOWN_MODEL
from statehouse.models.state import StateResult

Item = TypeVar("Item")

_CONCLUSIVE_TEXTS: Final = 16
"""Two models may agree on a few texts, so fewer matches say nothing about other records."""


class _Comparison(NamedTuple):
    matched_texts: list[str]
    has_mismatch: bool


def assumed_names(model: str) -> tuple[str, ...]:
    """Return the names whose vectors a search with this model uses without a comparison."""
    return model, UNKNOWN_MODEL


def accepted_names(embedder: Embedder) -> list[str]:
    """Return the assumed names, and those that `accepts` has found to be this model's."""
    verdicts = embedder._is_same_model.copy()  # Another thread may add one.
    return [*assumed_names(embedder.model), *(name for name in verdicts if verdicts[name])]


def has_rejected(embedder: Embedder, name: str) -> bool:
    """Return whether `accepts` has found a name to be another model's."""
    return embedder._is_same_model.get(name) is False


async def accepts(
    embedder: Embedder, name: str, records: Sequence[StateResult], is_blocking: bool
) -> bool:
    """Return whether a search may use a batch of records whose vectors have another name.

    The embedder remembers a conclusive answer for that name, and the model is not called again.

    Raises:
        EmbeddingError: The model fails for any text.
    """
    if name in embedder._is_same_model:
        return embedder._is_same_model[name]
    matched_texts, has_mismatch = await _compare(embedder, records, is_blocking)
    if has_mismatch:
        embedder._is_same_model[name] = False
        return False
    matched = embedder._matched_text_hashes.setdefault(name, set())
    matched.update(map(hash, matched_texts))
    if len(matched) >= _CONCLUSIVE_TEXTS:
        embedder._is_same_model.setdefault(name, True)
    return bool(matched_texts)


async def has_computed(
    embedder: Embedder, records: Sequence[StateResult], is_blocking: bool
) -> bool | None:
    """Return whether the model gives these records their vectors. None if none can be compared.

    Raises:
        EmbeddingError: The model fails for any text.
    """
    matched_texts, has_mismatch = await _compare(embedder, records, is_blocking)
    return not has_mismatch if matched_texts or has_mismatch else None


def sample(oldest_first: Sequence[Item]) -> Sequence[Item]:
    """Choose one batch, evenly from the oldest write to the newest.

    The new model may already have written most records, in workers or in an interrupted backfill.
    The oldest one is then still the old model's.
    """
    if len(oldest_first) <= BATCH_RECORDS:
        return oldest_first
    last = len(oldest_first) - 1
    return [oldest_first[step * last // (BATCH_RECORDS - 1)] for step in range(BATCH_RECORDS)]


async def _compare(
    embedder: Embedder, records: Sequence[StateResult], is_blocking: bool
) -> _Comparison:
    from statehouse._client.algorithms.search.vectors import are_alike  # numpy is optional.

    batch = [Unembedded(record.key, _comparable_texts(embedder, record)) for record in records]
    embeddings, _ = await embed_accepted(embedder, batch, is_blocking)
    matched_texts: list[str] = []
    for record, (_, texts), computed in zip(records, batch, embeddings, strict=True):
        if computed is None or record.embedding is None:
            continue
        if not are_alike(record.embedding.data, computed.data, embedder.dims):
            return _Comparison(matched_texts, has_mismatch=True)
        matched_texts += texts
    return _Comparison(matched_texts, has_mismatch=False)


def _comparable_texts(embedder: Embedder, record: StateResult) -> list[str]:
    """Return the text of each of a record's vectors, or none if they are not known."""
    try:
        texts = [text for text in embedder._texts_of_vectors(record) if text.strip()]
    except Exception:
        return []  # The user's `text` function need not suit the values of another embedder.
    size_bytes = len(texts) * embedder.dims * COMPONENT_BYTES
    return texts if record.embedding and len(record.embedding.data) == size_bytes else []
