"""Validation of the write form."""

import asyncio
from types import SimpleNamespace

import pytest
from statehouse.console.pages.changes import CHANGES

from statehouse import InvalidRequestError


@pytest.mark.parametrize("text", ["", "{", "NaN", '{"limit": 1, "limit": 2}'])
def test_invalid_or_ambiguous_json_is_rejected(text):
    context = SimpleNamespace(text=str)
    with pytest.raises(InvalidRequestError, match="not valid JSON"):
        asyncio.run(CHANGES["write"].run(context, {"value": text, "version": "1"}, {}))
