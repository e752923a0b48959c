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
      (\ (v|value|header))?$
    """,
    re.VERBOSE,
)
_LOOKUP_KEY: Final = re.compile(
    r"\b(cache|customer|foreign|idempotency|input|issue|memory|messages|output|partition|primary"
    r"|project|public|routing|sort|state|tenant|thread) key$"
)
"""Keys that identify something. Any other, such as `stripe_key`, is taken to unlock something."""
_JSON_NAME: Final = re.compile(r'"((?:[^"\\]|\\.)*)"(\s*:)?')
_DEPTH_MAX: Final = 64


@lru_cache(maxsize=4096)
def is_credential(name: str) -> bool:
    """Return whether a name, in any case style, looks like that of a credential.

    The index depends on this: a name that it accepts once must always be accepted.
    """
    words = " ".join(_WORD.findall(name)).lower()
    return _CREDENTIAL.search(_LOOKUP_KEY.sub(r"\1 id", words)) is not None


def redacted(metadata: Any, depth: int = 0) -> Any:
    """Return JSON-compatible metadata without the values of its credentials, at any depth."""
    if depth > _DEPTH_MAX:
        return REDACTED
    if isinstance(metadata, Mapping):
        return {
            name: REDACTED if is_credential(str(name)) else redacted(value, depth + 1)
            for name, value in metadata.items()
        }
    if isinstance(metadata, list):
        return [redacted(item, depth + 1) for item in metadata]
    return metadata


def with_redacted_field(record: Any, field: str, depth: int = 0) -> Any:
    """Redact the metadata in a field, at any depth of a stored value or its `Preview`."""
    match record:
        case dict() if depth < _DEPTH_MAX:
            return {
                name: redacted(inner)
                if name == field
                else with_redacted_field(inner, field, depth + 1)
                for name, inner in record.items()
            }
        case Preview(start=str(text)) if (end := _first_credential(text, field)) is not None:
            return replace(record, start=f'{text[:end]}"{REDACTED}"')
        case Preview(start=bytes(data)) | bytes(data):
            # Items that are not strict JSON are stored as bytes.
            has_any = _first_credential(data.decode(errors="replace"), field) is not None
            return REDACTED if has_any else record
    return record


def _first_credential(text: str, field: str) -> int | None:
    """Return where the first credential after the field begins, in incomplete JSON."""
    is_after_field = False
    for match in _JSON_NAME.finditer(text):
        if match[2] and is_after_field and is_credential(match[1]):
            return match.end()
        is_after_field = is_after_field or bool(match[2] and match[1] == field)
    return None
