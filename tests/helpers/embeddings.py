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


EMBEDDER = Embedder(bag_of_words, model="bag-of-words", dims=DIMS)
