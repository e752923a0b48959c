"""Extracts the text of a record."""

from statehouse._shared.selection.words import record_text
from statehouse._shared.selection.words import text_of as text_of
from statehouse.models.state import StateResult


def key_and_value(record: StateResult) -> str | None:
    """Return the text by which a record is found by default, or None for Statehouse's own keys."""
    return record_text(record.key, record.value)
