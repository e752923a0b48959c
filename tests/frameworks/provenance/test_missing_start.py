"""A trace that cannot start says whether the version is missing, or only the words."""

from uuid import uuid4

import pytest
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import NotFoundError, Statehouse, provenance


@pytest.mark.parametrize(
    ("version", "message"),
    [
        (None, "no version of faq/returns contains this text as whole words"),
        (1, "version 1 of faq/returns does not contain this text as whole words"),
        (2, "faq/returns has no readable version 2"),
    ],
)
def test_a_memory_without_the_words_is_told_from_a_missing_version(url, version, message):
    with Statehouse(url, namespace=uuid4().hex) as client:
        StatehouseStore(client).put(("faq",), "returns", {"text": "Returns take 190 days."})
        with pytest.raises(NotFoundError, match=message):
            provenance.trace(client, "90 days", memory="faq/returns", version=version)
