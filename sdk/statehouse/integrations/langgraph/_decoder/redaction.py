"""Redacts the metadata in a thread's records. LangGraph copies `configurable` into it."""

import base64
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from statehouse.conversations._formats.content import MALFORMED_ERRORS
from statehouse.conversations.credentials import REDACTED, redacted, with_redacted_field
from statehouse.integrations.langgraph._decoder.serialization import loads
from statehouse.integrations.langgraph._format.layout import CHANNELS, CHECKPOINTS, LARGE_METADATA
from statehouse.models import Preview

_SERIALIZED: Final = '"metadata":{"serialized":'


def redacted_record(key: str, value: Any) -> Any:
    """Return the value of a key without credentials. Metadata that cannot be read is left out."""
    if key.startswith(CHANNELS) and f"/{LARGE_METADATA}/" in key and value is not None:
        return REDACTED  # A chunk cannot be decoded by itself.
    if not key.startswith(CHECKPOINTS):
        return value
    match value:
        case {"metadata": {"serialized": [str(kind), str(data)]}}:
            value = value | {"metadata": _without_serialized_credentials(kind, data)}
        case Preview(start=str(text)) if _SERIALIZED in text:
            value = replace(value, start=text.partition(_SERIALIZED)[0] + _SERIALIZED)
    return with_redacted_field(value, "metadata")


def _without_serialized_credentials(kind: str, data: str) -> Any:
    with suppress(*MALFORMED_ERRORS):
        metadata = loads(kind, base64.b64decode(data))
        shown = redacted(metadata)
        if isinstance(metadata, dict) and shown == metadata:
            return {"serialized": [kind, data]}
        return shown
    return REDACTED
