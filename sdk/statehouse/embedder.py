"""Computes the vectors of values and queries with a function that the user supplies."""

import asyncio
import copy
import inspect
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from typing import Any, Final

from statehouse import values
from statehouse._extras import requires_extra
from statehouse._search.text import text_of
from statehouse.embedding import Embedded, Embedding
from statehouse.errors import EmbeddingError, InvalidRequestError
from statehouse.limits import NAME_BYTES_MAX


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
        model: The name to store with each vector. A search ignores vectors stored under other
            names, so change it whenever `function` or `text` changes.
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
            from statehouse._search.vectors import quantize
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

    def __repr__(self) -> str:
        return f"<Embedder {self.model!r} dims={self.dims}>"

    def with_text(self, text: Callable[[Any], str | Sequence[str]]) -> "Embedder":
        """Return an embedder with the same model and another `text` function."""
        other = copy.copy(self)
        other._text = text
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
        """Return whether a record's `embedding` was computed by this model."""
        return bool(embedding and embedding.model == self.model and embedding.dims == self.dims)

    def _texts_of(self, value: Any) -> Sequence[str]:
        texts = [] if isinstance(value, bytes) else self._text(value)
        return [texts] if isinstance(texts, str) else texts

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
    return [values.as_stored(item) for item in items]


def _without_blanks(groups: Iterable[Sequence[str]]) -> list[list[str]]:
    return [[text for text in group if text.strip()] for group in groups]
