"""Computes the vectors of values and queries with a function that the user supplies."""

import asyncio
import copy
import inspect
import logging
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from typing import Any, Final

from statehouse._client.algorithms.search.text import text_of
from statehouse._shared.extras import requires_extra
from statehouse._values import codec
from statehouse._values.embedding import Embedded, Embedding
from statehouse.errors import EmbeddingError, InvalidRequestError
from statehouse.limits import NAME_BYTES_MAX
from statehouse.models.state import StateResult

_log = logging.getLogger("statehouse")


class Embedder:
    """An embedding model, for semantic and hybrid search. Requires the `search` extra.

    Example:
        ```py
        embedder = Embedder(model.encode, model="all-MiniLM-L6-v2", dims=384)
        client.put("ada", "allergy", embedder.embed("is allergic to peanuts"))
        hits = client.search("ada", "what must she not eat?", embedder=embedder)
        ```

    Args:
        function: Maps a list of texts to one vector each; it may be async. Or a LangChain
            `Embeddings` object, whose `embed_query` is then used for queries.
        model: The name to store with each vector. Change it whenever the model or `text` changes.
            A search uses the vectors of another name only if `function` reproduces them.
        dims: The number of dimensions of a vector.
        text: Maps a JSON value to the text to embed, or to a list of texts, of which the most
            similar one counts. By default, all field names, strings and numbers are one text.

    Raises:
        InvalidRequestError: An argument is invalid.
    """

    def __init__(
        self,
        function: Any,
        *,
        model: str,
        dims: int,
        text: Callable[[Any], str | Sequence[str]] = text_of,
    ) -> None:
        with requires_extra("search"):
            from statehouse._client.algorithms.search.vectors import quantize
        if not (callable(function) or hasattr(function, "embed_documents")):
            raise InvalidRequestError(f"expected an embedding function, got {function!r:.60}")
        if not (
            isinstance(model, str) and model.isprintable() and 0 < len(model) <= NAME_BYTES_MAX
        ):
            raise InvalidRequestError(f"model must be the model's name, got {model!r:.60}")
        if not isinstance(dims, int) or isinstance(dims, bool) or dims < 1:
            raise InvalidRequestError(f"dims must be a positive integer, got {dims!r:.60}")
        self.model: Final = model
        self.dims: Final = dims
        self._function = function
        self._text = text
        self._quantize = quantize
        self._query_vectors: dict[str, bytes] | None = None
        self._reported_models: set[tuple[str, int] | None] = set()
        """Shared with copies of this embedder."""
        self._is_same_model: dict[str, bool] = {}
        """By the name of stored vectors. `same_model` keeps this and its evidence."""
        self._matched_text_hashes: dict[str, set[int]] = {}

    def __repr__(self) -> str:
        return f"<Embedder {self.model!r} dims={self.dims}>"

    def with_text(self, text: Callable[[Any], str | Sequence[str]]) -> "Embedder":
        """Return an embedder with the same model and another `text` function."""
        other = copy.copy(self)
        other._text = text
        other._is_same_model, other._matched_text_hashes = {}, {}
        return other

    def with_query_cache(self) -> "Embedder":
        """Return an embedder that embeds each query once, for one search of several agents.

        The cache is never evicted, so discard the result afterwards.
        """
        other = copy.copy(self)
        other._query_vectors = {}
        return other

    def embed(self, value: Any) -> Embedded:
        """Compute the vectors of a value. Nothing is written until you put the result.

        Raises:
            EmbeddingError: The function failed, or did not return one valid vector per text.
            InvalidValueError: The value cannot be stored.
        """
        return self.embed_many([value])[0]

    def embed_many(self, items: Iterable[Any]) -> list[Embedded]:
        """Like `embed`, for several values in one call of the function."""
        stored = _copies(items)
        return list(map(Embedded, stored, self.embed_texts(map(self._texts_of, stored))))

    def embed_texts(self, groups: Iterable[Sequence[str]]) -> list[Embedding | None]:
        """Compute one embedding per group of texts; None for a group with only blank ones."""
        texts = _without_blanks(groups)
        return self._group_vectors(texts, self._vectors(list(chain.from_iterable(texts))))

    async def aembed(self, value: Any) -> Embedded:
        """The asyncio version of `embed`. A function that is not async runs in a thread."""
        return (await self.aembed_many([value]))[0]

    async def aembed_many(self, items: Iterable[Any]) -> list[Embedded]:
        """The asyncio version of `embed_many`."""
        stored = _copies(items)
        return list(map(Embedded, stored, await self.aembed_texts(map(self._texts_of, stored))))

    async def aembed_texts(self, groups: Iterable[Sequence[str]]) -> list[Embedding | None]:
        """The asyncio version of `embed_texts`."""
        texts = _without_blanks(groups)
        return self._group_vectors(texts, await self._avectors(list(chain.from_iterable(texts))))

    def matches(self, embedding: Embedding | None) -> bool:
        """Return whether a record's `embedding` has this model's name and dimensions."""
        return bool(embedding and embedding.model == self.model and embedding.dims == self.dims)

    async def _query_vector(self, query: str, is_blocking: bool) -> bytes:
        cache = {} if self._query_vectors is None else self._query_vectors
        if query not in cache:
            if is_blocking:
                (cache[query],) = self._vectors([query], is_query=True)
            else:
                (cache[query],) = await self._avectors([query], is_query=True)
        return cache[query]

    def _warn_of_skipped(self, agent_id: str, stored: tuple[str, int] | None, count: int) -> None:
        """Warn, once per stored model and dimension, of records that a query cannot be compared to.

        `stored` is None for records without a vector.
        """
        if stored in self._reported_models:
            return
        self._reported_models.add(stored)
        problem = "no vector"
        if stored is not None:
            model, dims = stored
            problem = f"vectors of model {model!r} with dims={dims}"
        _log.warning(
            "search with model %r and dims=%d cannot find %d record(s) of agent %r by meaning,"
            " because they have %s. Call backfill_embeddings() to embed them. Other agents may be"
            " affected; this is logged only once.",
            *(self.model, self.dims, count, agent_id, problem),
        )

    def _texts_of(self, value: Any) -> Sequence[str]:
        texts = [] if isinstance(value, bytes) else self._text(value)
        return [texts] if isinstance(texts, str) else texts

    def _texts_of_vectors(self, record: StateResult) -> Sequence[str]:
        """Return the texts that a record's stored vectors stand for, in their order."""
        return self._texts_of(record.value)

    def _group_vectors(
        self, texts: list[list[str]], vectors: list[bytes]
    ) -> list[Embedding | None]:
        remaining = iter(vectors)
        joined = [b"".join(islice(remaining, len(group))) for group in texts]
        return [Embedding(self.model, self.dims, data) if data else None for data in joined]

    def _vectors(self, texts: list[str], is_query: bool = False) -> list[bytes]:
        if not texts:
            return []
        try:
            result = self._call(texts, is_query)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("it is async; use aembed() and AsyncStatehouse")
        except Exception as error:
            raise self._error(f"failed ({error!r})") from error
        return self._validate_and_quantize(result, len(texts))

    async def _avectors(self, texts: list[str], is_query: bool = False) -> list[bytes]:
        if not texts:
            return []
        try:
            if not hasattr(self._function, "aembed_documents"):
                result = await asyncio.to_thread(self._call, texts, is_query)
                result = await result if inspect.isawaitable(result) else result
            elif is_query:
                result = [await self._function.aembed_query(text) for text in texts]
            else:
                result = await self._function.aembed_documents(texts)
        except Exception as error:
            raise self._error(f"failed ({error!r})") from error
        return self._validate_and_quantize(result, len(texts))

    def _call(self, texts: list[str], is_query: bool) -> Any:
        if not hasattr(self._function, "embed_documents"):
            return self._function(texts)
        if is_query:
            return [self._function.embed_query(text) for text in texts]
        return self._function.embed_documents(texts)

    def _validate_and_quantize(self, result: Any, count: int) -> list[bytes]:
        try:
            return self._quantize(result, count, self.dims)
        except (TypeError, ValueError) as error:
            raise self._error(f"did not return valid vectors ({error})") from None

    def _error(self, problem: str) -> EmbeddingError:
        return EmbeddingError(
            f"the embedding function of model {self.model!r} {problem}; nothing was written for"
            " these texts"
        )


def _copies(items: Iterable[Any]) -> list[Any]:
    """Copy values, so that a later change of the caller's object cannot make its vectors stale."""
    return [codec.as_stored(item) for item in items]


def _without_blanks(groups: Iterable[Sequence[str]]) -> list[list[str]]:
    return [[text for text in group if text.strip()] for group in groups]
