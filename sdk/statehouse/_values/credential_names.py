"""Recognizes a credential by its name, in metadata or in a request's headers."""

import re
from functools import lru_cache
from typing import Final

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

_CACHED_NAME_LENGTH_MAX: Final = 256
"""The cache keeps its names in memory, and an untrusted one can have any length."""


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
