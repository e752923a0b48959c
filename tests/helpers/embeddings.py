"""An embedding function that needs no model."""

from zlib import crc32

from statehouse import Embedder

DIMS = 16
SYNONYMS = {"puppy": "dog", "hound": "dog", "nuts": "peanuts"}


def bag_of_words(texts):
    """Counts the words of each text in hashed buckets. Synonyms share a bucket."""
    vectors = [[0.0] * DIMS for _ in texts]
    for vector, text in zip(vectors, texts, strict=True):
        for word in text.lower().split():
            vector[crc32(SYNONYMS.get(word, word).encode()) % DIMS] += 1
    return vectors


def reversed_bag_of_words(texts):
    """Another model with as many dimensions."""
    return [vector[::-1] for vector in bag_of_words(texts)]


def short_texts_only(texts):
    """`bag_of_words`, with a limit as a hosted model has one."""
    if any(len(text) > 100 for text in texts):
        raise ValueError("400: the input is too long")
    return bag_of_words(texts)


EMBEDDER = Embedder(bag_of_words, model="bag-of-words", dims=DIMS)
