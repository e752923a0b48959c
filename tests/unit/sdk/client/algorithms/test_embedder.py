import asyncio
import math

import pytest
from statehouse._client.algorithms.search.vectors import VectorIndex
from statehouse._values import codec, embedding
from statehouse.errors import EmbeddingError, InvalidValueError

from statehouse import Embedder
from tests.helpers.embeddings import EMBEDDER


def test_vectors_are_stored_beside_the_value_at_their_real_size():
    embedded = EMBEDDER.embed({"text": "dog"})
    stored = codec.encode(embedded)

    assert stored.data == b'{"text":"dog"}'
    assert embedding.embedding_of(stored.attachment) == embedded.embedding
    assert len(stored.attachment) < len(embedded.embedding.data) + 64


@pytest.mark.parametrize(
    "attachment",
    [
        b"",
        b"\xc1",
        b"\x91" * 100_000,
        embedding.pack({"embedding": 1}),
        embedding.pack({"embedding": ["model", 0, b"ab"]}),
        embedding.pack({"embedding": ["model", 2, b"abc"]}),
    ],
    ids=["empty", "invalid", "nested", "number", "no dimensions", "incomplete"],
)
def test_other_attachments_have_no_vectors(attachment):
    assert embedding.embedding_of(attachment) is None


def test_an_embedded_value_is_a_copy_and_cannot_be_nested():
    value = {"text": "dog"}
    embedded = EMBEDDER.embed(value)
    value["text"] = "cat"

    assert embedded.value == {"text": "dog"}
    with pytest.raises(InvalidValueError):
        codec.encode([embedded])


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda texts: 1 / 0, "ZeroDivisionError"),
        (lambda texts: [[1, 2, 3]], r"dims=2, got the shape \(1, 3\)"),
        (lambda texts: [], "expected 1"),
        (lambda texts: None, "expected 1"),
        (lambda texts: [[1, math.nan]], "not a finite number"),
        (lambda texts: [["a", "b"]], "valid vectors"),
    ],
)
def test_a_failing_function_gives_a_clear_error(function, message):
    embedder = Embedder(function, model="m", dims=2)
    with pytest.raises(EmbeddingError, match=f"model 'm'.*{message}.*nothing was written"):
        embedder.embed("dog")
    with pytest.raises(EmbeddingError, match=message):
        asyncio.run(embedder.aembed("dog"))


def test_an_async_function_is_rejected_in_a_blocking_call():
    async def embed(texts):
        return [[1.0]]

    with pytest.raises(EmbeddingError, match="aembed"):
        Embedder(embed, model="m", dims=1).embed("dog")


def test_a_value_is_scored_by_its_most_similar_text():
    vectors = {"x": [1e-9, 0], "y": [0.3, 0.4], "zero": [0, 0]}
    embedder = Embedder(lambda texts: [vectors[t] for t in texts], model="m", dims=2, text=list)
    index = VectorIndex(2)
    for key, texts in {"both": ["y", "x"], "y": ["y"], "zero": ["zero"]}.items():
        index.add(key, embedder.embed(texts).embedding.data)

    scores = index.scores(embedder.embed(["x"]).embedding.data)
    assert scores == pytest.approx({"both": 1, "y": 0.6, "zero": 0}, abs=1e-4)
    assert embedder.embed([" "]).embedding is None
