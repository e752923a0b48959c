"""Embeds a batch of records, of which the model may refuse some, as for their length.

Libraries report a refusal and an outage with exceptions of their own, so this tells them apart by
whether the model still embeds a short text.
"""

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple
from uuid import uuid4

from statehouse._client.algorithms.search.embedder import Embedder
from statehouse._values.embedding import Embedding
from statehouse.errors import EmbeddingError

_log = logging.getLogger("statehouse")

BATCH_RECORDS: Final = 64
"""How many records to give the model in one call."""


class RefusedTextError(ValueError):
    """Raised by an embedding function that knows that its model is up, and has refused a text."""


class Unembedded(NamedTuple):
    """The texts to embed for a record, and what its user calls it."""

    key: str
    texts: Sequence[str]


class Accepted(NamedTuple):
    """What the model made of a batch."""

    embeddings: list[Embedding | None]
    """One per record. None if it has no text, or was refused."""
    refused: list[str]
    """The keys of the records that were refused."""


async def embed_accepted(
    embedder: Embedder, records: Sequence[Unembedded], is_blocking: bool
) -> Accepted:
    """Embed the records that the model accepts, and log the keys of the others.

    Raises:
        EmbeddingError: The model fails for any text.
    """
    embeddings: list[Embedding | None] = []
    refused = []
    results = await _embed_in_halves(embedder, [record.texts for record in records], is_blocking)
    for record, result in zip(records, results, strict=True):
        if isinstance(result, EmbeddingError):
            # The model's own message may quote the text, which a log must not keep.
            cause = type(result.__cause__ or result).__name__
            _log.warning("model %r refused the text of %r (%s)", embedder.model, record.key, cause)
            refused.append(record.key)
        embeddings.append(result if isinstance(result, Embedding) else None)
    return Accepted(embeddings, refused)


async def _embed_in_halves(
    embedder: Embedder, groups: Sequence[Sequence[str]], is_blocking: bool
) -> Sequence[Embedding | EmbeddingError | None]:
    try:
        return await _embed(embedder, groups, is_blocking)
    except EmbeddingError as error:
        is_known_refusal = isinstance(error.__cause__, RefusedTextError)
        if not is_known_refusal and await _is_down(embedder, is_blocking):
            raise
    if len(groups) > 1:
        middle = len(groups) // 2
        first = await _embed_in_halves(embedder, groups[:middle], is_blocking)
        return [*first, *await _embed_in_halves(embedder, groups[middle:], is_blocking)]
    try:
        # The first failure may have been a short outage.
        return await _embed(embedder, groups, is_blocking)
    except EmbeddingError as error:
        return [error]


async def _is_down(embedder: Embedder, is_blocking: bool) -> bool:
    try:
        # A new text each time, which no cache in front of the model can answer.
        await _embed(embedder, [[f"test {uuid4().hex[:12]}"]], is_blocking)
    except EmbeddingError:
        return True
    return False


async def _embed(
    embedder: Embedder, groups: Sequence[Sequence[str]], is_blocking: bool
) -> list[Embedding | None]:
    return embedder.embed_texts(groups) if is_blocking else await embedder.aembed_texts(groups)
