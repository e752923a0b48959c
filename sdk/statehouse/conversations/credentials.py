"""Replaces the values of credentials in metadata.

See docs/design/integrations.md#credentials.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from statehouse._values.codec import Preview
from statehouse._values.credential_names import REDACTED as REDACTED
from statehouse._values.credential_names import is_credential as is_credential

_JSON_STRING: Final = re.compile(r'"(?P<text>(?:[^"\\]|\\.)*+)(?:"(?P<colon>\s*:)?)?')
"""A string in JSON text. If a colon follows, it is the name of a field. A string that is cut off
matches too, or else the search would start again at each escaped quote in it."""

_DEPTH_MAX: Final = 64
"""How deeply stored data is followed. It is untrusted, and must not overflow the stack."""


def redacted(metadata: Any, *, depth: int = 0) -> Any:
    """Return JSON-compatible metadata with `REDACTED` for each credential, at any depth."""
    if depth > _DEPTH_MAX:
        return REDACTED
    if isinstance(metadata, Mapping):
        shown = {}
        for name, value in metadata.items():
            if is_credential(str(name)):
                shown[name] = REDACTED
            else:
                shown[name] = redacted(value, depth=depth + 1)
        return shown
    if isinstance(metadata, list):
        return [redacted(item, depth=depth + 1) for item in metadata]
    return metadata


def with_redacted_field(record: Any, field: str, *, depth: int = 0) -> Any:
    """Return a stored value, or its `Preview`, without the credentials in one of its fields.

    The field holds metadata, and may be at any depth. Other fields are the application's data, and
    are shown whatever their names.
    """
    if isinstance(record, dict):
        if depth > _DEPTH_MAX:
            return REDACTED  # It may contain the field.
        shown = {}
        for name, value in record.items():
            if name == field:
                shown[name] = redacted(value)
            else:
                shown[name] = with_redacted_field(value, field, depth=depth + 1)
        return shown

    # A preview is incomplete JSON, which cannot be parsed. So it is cut off at the first credential
    # after the field's name. For example, `{"metadata":{"api_key":"sk-1","plan":"fr` becomes
    # `{"metadata":{"api_key":"<redacted>"`.
    content = record.start if isinstance(record, Preview) else record
    if isinstance(record, Preview) and isinstance(content, str):
        offset = _offset_of_first_credential(content, field)
        if offset is not None:
            return replace(record, start=f'{content[:offset]}"{REDACTED}"')

    # An item that is not strict JSON is stored as bytes. It is hidden as a whole.
    if isinstance(content, bytes):
        text = content.decode(errors="replace")
        if _offset_of_first_credential(text, field) is not None:
            return REDACTED
    return record


def _offset_of_first_credential(text: str, field: str) -> int | None:
    """Return where the value of the first credential after a field's name begins in JSON text.

    The text may be incomplete. The result is None if it has no such credential.
    """
    has_seen_field = False
    for string in _JSON_STRING.finditer(text):
        is_name = string["colon"] is not None
        if not is_name:
            continue
        if has_seen_field and is_credential(string["text"]):
            return string.end()
        if string["text"] == field:
            has_seen_field = True
    return None
