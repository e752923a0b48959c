"""A text that the model refuses is told apart from a model that is down."""

import asyncio

import pytest
from statehouse._client.algorithms.search.refusals import Unembedded, embed_accepted
from statehouse.errors import EmbeddingError

from statehouse import Embedder
from tests.helpers.embeddings import DIMS, EMBEDDER, bag_of_words


def embed(function, texts):
    batch = [Unembedded(f"key {number}", [text]) for number, text in enumerate(texts)]
    embedder = Embedder(function, model=EMBEDDER.model, dims=DIMS)
    return asyncio.run(embed_accepted(embedder, batch, is_blocking=False))


def test_only_the_refused_texts_are_left_out():
    def picky(texts):
        if "bad" in texts:
            raise ValueError("too long")
        return bag_of_words(texts)

    embeddings, refused = embed(picky, ["bad", "dog", " ", "cat", "bad"])

    assert embeddings == EMBEDDER.embed_texts([[], ["dog"], [], ["cat"], []])
    assert refused == ["key 0", "key 4"]


def test_one_failed_call_is_no_refusal():
    failures = [ConnectionError("reset")]

    def flaky(texts):
        if failures:
            raise failures.pop()
        return bag_of_words(texts)

    assert embed(flaky, ["dog"]) == (EMBEDDER.embed_texts([["dog"]]), [])


def test_a_cache_does_not_hide_that_the_model_is_down():
    cached, is_down = set(), False

    def caching(texts):
        if "bad" in texts or (is_down and not cached.issuperset(texts)):
            raise ConnectionError("503")
        cached.update(texts)
        return bag_of_words(texts)

    assert embed(caching, ["bad"]).refused == ["key 0"]
    is_down = True
    with pytest.raises(EmbeddingError, match="503"):
        embed(caching, ["dog"])
