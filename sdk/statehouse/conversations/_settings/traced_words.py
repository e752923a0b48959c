"""Gives traced words a random name, under which their verdicts are stored, and can erase both.

The words may be personal data, such as a phone number that a bot has leaked. A digest does not hide
those, since anyone can try all numbers. And the name of a key is never erased. So all names are
random, and digests are only in values of the namespace's settings agent:

    traces/words/NAME              the digests of the words
    traces/verdicts/NAME/RANDOM    some verdicts; see `provenance/_verdicts/store.py`

This module is below `provenance` because `forget` uses it too.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable
from contextlib import suppress
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final

from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.errors import NotFoundError, PermissionDeniedError
from statehouse.models.state import StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

WORDS_PREFIX: Final = "traces/words/"
_PAGE_RECORDS: Final = 1000
_LETTERS_AND_DIGITS: Final = re.compile(r"[^\W_]+")
_NUMBER: Final = re.compile(r"\d[\d ()./-]*")
_PART_CHARS_MIN: Final = 6
"""A shorter part identifies nobody: forgetting "15 Main Street" must keep the verdicts on "$15"."""


def verdicts_prefix(name: str) -> str:
    """Return the prefix of the keys with the verdicts about some named words."""
    return f"traces/verdicts/{name}/"


def random_name() -> str:
    """Return a name that is unique, and says nothing about what it names."""
    return secrets.token_hex(12)


def record_of(words: str) -> dict[str, Any]:
    """Return the value by which `names_of` and `erase_verdicts_about` recognize the words."""
    addresses = [word for word in words.split() if "@" in word]
    parts = map(_without_punctuation, [*addresses, *_NUMBER.findall(words)])
    spellings = {_without_punctuation(words), *filter(_may_identify, parts)}
    return {"words": _digest_of_words(words), "parts": sorted(map(_digest, spellings))}


async def names_of(client: AsyncStatehouse, words: str) -> dict[str, int]:
    """Return the names of the words, each with the version of its record.

    There are several only if two people stored the first verdicts at the same moment.
    """
    digest = _digest_of_words(words)
    names = {}
    for record in await read_records(client, WORDS_PREFIX):
        if record.value.get("words") == digest:
            names[record.key.removeprefix(WORDS_PREFIX)] = record.version
    return names


async def erase_verdicts_about(
    client: AsyncStatehouse, texts: Iterable[str], *, wait_s: float, actor: str, reason: str
) -> tuple[str, ...]:
    """Erase what is kept about the traces of some texts. Case and punctuation are ignored.

    That covers traced words that are one of the texts or a part of one, and those with a number or
    an email address that is. A caller who may not read the verdicts finds none.

    Returns:
        The members that have not cleared their disks within `wait_s`.

    Raises:
        PermissionDeniedError: There are such verdicts, and the caller may not erase them.
    """
    digests = {_digest(part) for text in texts for part in _parts_of(text)}
    try:
        records = await read_records(client, WORDS_PREFIX) if digests else []
    except PermissionDeniedError:
        return ()

    waiting: tuple[str, ...] = ()
    for record in records:
        parts = record.value.get("parts")
        if not isinstance(parts, list) or digests.isdisjoint(map(str, parts)):
            continue
        verdicts = verdicts_prefix(record.key.removeprefix(WORDS_PREFIX))
        # The verdicts go first, so that a repeat after an interruption still finds their name. They
        # go again at the end, because someone can add to them for as long as the name exists.
        scopes: list[dict[str, Any]] = [
            {"prefix": verdicts, "timeout": 0},
            {"key": record.key, "timeout": 0},
            {"prefix": verdicts, "timeout": wait_s},
        ]
        for scope in scopes:
            with suppress(NotFoundError):
                erasure = client.erase(SETTINGS_AGENT, **scope, actor=actor, reason=reason)
                waiting = (await erasure).waiting
    return waiting


async def read_records(client: AsyncStatehouse, prefix: str) -> list[StateResult]:
    """Return the settings agent's records with a prefix whose values are JSON objects."""
    records: list[StateResult] = []
    after = ""
    while True:
        page = await client.scan_prefix(
            SETTINGS_AGENT, prefix, after=after, limit=_PAGE_RECORDS, stale=False
        )
        records.extend(record for record in page if isinstance(record.value, dict))
        if len(page) < _PAGE_RECORDS:
            return records
        after = page[-1].key


def _parts_of(text: str) -> set[str]:
    """Return a text and each run of its words, without punctuation."""
    words = _LETTERS_AND_DIGITS.findall(text.casefold())
    parts = {"".join(words)}
    for start in range(len(words)):
        parts.update(filter(_may_identify, accumulate(words[start:])))
    return parts


def _may_identify(part: str) -> bool:
    return len(part) >= _PART_CHARS_MIN


def _without_punctuation(text: str) -> str:
    return "".join(_LETTERS_AND_DIGITS.findall(text.casefold()))


def _digest_of_words(words: str) -> str:
    return _digest(" ".join(words.casefold().split()))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]
