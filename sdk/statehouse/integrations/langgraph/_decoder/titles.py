"""Chooses the title of a thread whose input is not a message."""

import json
from collections.abc import Iterator
from typing import Any

from statehouse._values.text_matching import WORD
from statehouse.conversations.credentials import is_credential, redacted
from statehouse.conversations.model import Placeholder


def title_of_input(value: Any) -> str:
    """Return the text that best describes a graph's decoded input, or "" if it is empty."""
    # The title is the text with the most words, at any depth, because ids, names and options are
    # shorter than what a person wrote. For example, the input
    # {"customer": "c7", "email": {"to": "help@shop.example", "body": "Where is my order?"}}
    # has the title "Where is my order?".
    texts = list(_texts_in(value))
    if texts:
        return max(texts, key=lambda text: len(WORD.findall(text)))
    if isinstance(value, Placeholder) or value in (None, "", [], {}):
        return ""
    if isinstance(value, dict) and any(isinstance(item, Placeholder) for item in value.values()):
        return ""  # Its text may be in the part that cannot be read.
    return json.dumps(redacted(value), ensure_ascii=False)  # Such as {"order": 4711}.


def _texts_in(value: Any) -> Iterator[str]:
    """Yield the texts in decoded data, whose depth the decoder has limited."""
    if isinstance(value, dict):
        for name, item in value.items():
            if not is_credential(name):
                yield from _texts_in(item)
    elif isinstance(value, list):
        for item in value:
            yield from _texts_in(item)
    elif isinstance(value, str) and not isinstance(value, Placeholder) and value.strip():
        yield value
