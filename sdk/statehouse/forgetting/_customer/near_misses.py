"""Rejects a request whose id would match, were it not for what a file or a spreadsheet adds to it.

A customer without data is a success, so `user_id=1042.0` would otherwise close the request of 1042
and erase nothing. A value that exists is always taken literally, and the other spelling is only
shown. A value without stray characters has no other spelling, and so costs no call.
"""

import re
import unicodedata
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import islice, product
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import Labels, grouped
from statehouse.errors import InvalidRequestError, NotFoundError, PermissionDeniedError
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.attempts import earlier_erasures
from statehouse.forgetting._customer.request import Request
from statehouse.forgetting._customer.threads import is_user
from statehouse.memories import store_layout

_BLANK_CHARACTERS: Final = re.compile("[\u034f\u115f\u1160\u2800\u3164\ufe00-\ufe0f\uffa0]")
"""Fillers and variation selectors. They show nothing, but are no control or format characters."""
_FOLDER_SPELLINGS_MAX: Final = 64

Lookup = Callable[[str], Awaitable[bool]]


async def reject_near_misses(client: AsyncStatehouse, request: Request) -> None:
    """Raise if a value of the request matches nothing, but another spelling of it does.

    Raises:
        InvalidRequestError: It has both spellings.
        NotFoundError: The same, for a request that names only memories.
    """
    # A caller who may not read everything fails for that reason instead.
    with suppress(PermissionDeniedError):
        for name, value in request.filter.metadata.items():
            is_user = name in user_metadata()
            lookup = partial(_has_user, client) if is_user else partial(_has_metadata, client, name)
            await _check_condition(client, request, name, value, lookup)
        for tag in request.filter.tag:
            await _check_condition(client, request, "the tag", tag, partial(_has_tag, client))
        for name in request.memories:
            await _check_folder(client, request, name)


def other_spellings(text: str) -> list[str]:
    """Return what a text may have been before it got stray characters, the closest first."""
    visible = [index for index, character in enumerate(text) if not _is_blank(character)]
    if not visible:
        return []
    trimmed = text[visible[0] : visible[-1] + 1]
    # Some scripts need a joiner inside a word, so the trimmed text is tried as it is, too.
    plain = "".join(character for character in trimmed if not _is_invisible(character))
    spellings = [trimmed, plain, trimmed.removesuffix(".0"), plain.removesuffix(".0")]
    return [spelling for spelling in dict.fromkeys(spellings) if spelling not in ("", text)]


def _is_blank(character: str) -> bool:
    return character.isspace() or _is_invisible(character)


def _is_invisible(character: str) -> bool:
    is_control = unicodedata.category(character) in ("Cc", "Cf")
    return is_control or _BLANK_CHARACTERS.match(character) is not None


async def _check_condition(
    client: AsyncStatehouse, request: Request, subject: str, value: str, exists: Lookup
) -> None:
    spellings = other_spellings(value)
    if not spellings or await exists(value):
        return
    for spelling in spellings:
        # If the request has erased something, its value existed, and this is a repeat.
        if await exists(spelling) and not await earlier_erasures(client, request):
            raise InvalidRequestError(_problem(request, subject, value, spelling))


async def _check_folder(client: AsyncStatehouse, request: Request, name: str) -> None:
    labels = store_layout.parse_namespace(name)
    combinations = product(*([label, *other_spellings(label)] for label in labels))
    # The first combination is the name as it was given.
    spellings = list(islice(combinations, 1, _FOLDER_SPELLINGS_MAX))
    if not spellings or await memories.resolve_name(client, name):
        return
    for spelling in map(store_layout.namespace_name, spellings):
        for item in await memories.resolve_name(client, spelling):
            if await memories.readable_versions(client, item.address):
                error = InvalidRequestError if request.filter else NotFoundError
                raise error(_problem(request, "the memory name", "/".join(labels), spelling))


async def _has_user(client: AsyncStatehouse, user_id: str) -> bool:
    """Return whether a user has a thread or a memory that can still be read."""
    if await is_user(client, user_id):
        return True
    for address in await memories.named_after(client, [user_id]):
        if await memories.memories_at(client, address):
            return True
    return bool(await memories.written_for_users(client, [user_id]))


async def _has_metadata(client: AsyncStatehouse, name: str, value: str) -> bool:
    return await _has_label(client, Labels.of([{name: value}]))


async def _has_tag(client: AsyncStatehouse, tag: str) -> bool:
    return await _has_label(client, Labels.of([], [tag]))


async def _has_label(client: AsyncStatehouse, label: Labels) -> bool:
    """Return whether an agent has ever had a label. One that is never indexed is not found."""
    where = grouped(label.indexed_pairs())
    return bool(where and await client.tooling.attribute_history(where, limit=1))


def _problem(request: Request, subject: str, given: str, found: str) -> str:
    # A checked text must reach no log, and an error does.
    if request.mentions_check(given):
        difference = f"{subject} matches nothing as given, but does without its stray characters"
    else:
        difference = f"{subject} {_quoted(given)} matches nothing, but {_quoted(found)} does"
    return f"{difference}; nothing was erased. If you mean that one, correct the request"


def _quoted(text: str) -> str:
    """Quote a text so that every character shows. `repr` escapes all but the blank ones."""
    return _BLANK_CHARACTERS.sub(lambda match: ascii(match[0])[1:-1], repr(text))
