"""Recognizes credentials in metadata by their names, and replaces their values.

See docs/design/integrations.md#credentials.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final

from statehouse._values.codec import Preview

REDACTED: Final = "<redacted>"

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
"""One word of a name in any case style. Digits and punctuation only separate words."""

_CREDENTIAL: Final = re.compile(
    r"""
    # Anywhere in a name, these mean a credential.
    (password|passwd|passphrase|secret|credential)s?\b
    | (api|access|private|signing|encryption)\ ?keys?\b
    | \b(api|access|refresh|auth|oauth|bearer)\ ?tokens?\b
    # These do only as its last word: `token_count` is a count, and `auth_method` a method.
    | (token|\b(key|auth|authorization|bearer|cookies?|jwt|pwd|pass|pat|dsn)
       |conn(ection)?\ str(ing)?
       |(database|db|postgres|postgresql|mysql|redis|mongo|mongodb)\ ur[il])
      # A suffix changes nothing: `token_v2` and `auth_header` are credentials too.
      (\ (v|value|header))?$
    """,
    re.VERBOSE,
)
"""Matches the name of a credential, written as lowercase words with single spaces."""

_LOOKUP_KEY: Final = re.compile(
    r"\b(cache|customer|foreign|idempotency|input|issue|memory|messages|output|partition|primary"
    r"|project|public|routing|sort|state|tenant|thread) key$"
)
"""Matches the name of a key that only identifies something, in the same form."""

_JSON_STRING: Final = re.compile(r'"(?P<text>(?:[^"\\]|\\.)*+)(?:"(?P<colon>\s*:)?)?')
"""A string in JSON text. If a colon follows, it is the name of a field. A string that is cut off
matches too, or else the search would start again at each escaped quote in it."""

_CACHED_NAME_LENGTH_MAX: Final = 256
"""The cache keeps its names in memory, and an untrusted one can have any length."""

_DEPTH_MAX: Final = 64
"""How deeply stored data is followed. It is untrusted, and must not overflow the stack."""


def is_credential(name: str) -> bool:
    """Return whether a name, in any case style, looks like that of a credential.

    Credentials are not indexed, so a later release must not reject a name that this one accepts:
    a filter on that name would use the index, and miss the threads that are already stored.
    """
    if len(name) > _CACHED_NAME_LENGTH_MAX:
        return _is_credential.__wrapped__(name)
    return _is_credential(name)


@lru_cache(maxsize=4096)
def _is_credential(name: str) -> bool:
    # "OPENAI_API_KEY", "openaiApiKey" and "openai-api-key" all become "openai api key".
    words = " ".join(_WORD.findall(name)).lower()
    # A name that ends in "key" is a credential, unless it is a known kind of lookup key. Hiding a
    # harmless value costs less than showing a secret. For example, "stripe key" is a credential,
    # while "cache key" is read as "cache id", which is not.
    words = _LOOKUP_KEY.sub(r"\1 id", words)
    return _CREDENTIAL.search(words) is not None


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
