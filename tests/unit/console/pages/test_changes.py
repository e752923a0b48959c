"""What a person types is written as it was meant, or not at all."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from statehouse.console.pages.changes import CHANGES

from statehouse import InvalidRequestError


@pytest.mark.parametrize("text", ["", "{", "NaN", '{"limit": 1, "limit": 2}'])
def test_a_value_that_would_not_be_what_was_typed_is_refused(text):
    visit = SimpleNamespace(text=str)
    with pytest.raises(InvalidRequestError, match="the value is no JSON"):
        asyncio.run(CHANGES["write"].run(visit, {"value": text, "version": "1"}, {}))
