"""Cuts the credentials out of the URLs that HTTP libraries quote in their errors.

The application never chose to put these into a message, and a stored error stays in history.
The libraries are recognised by the names of their packages, so none of them is imported.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from operator import attrgetter
from typing import Final

_LIBRARIES: Final = frozenset(
    {"aiohttp", "http", "httpcore", "httpcore2", "httpx", "httpx2", "requests", "urllib", "urllib3"}
)
_URL_ATTRIBUTES: Final = attrgetter("request.url"), attrgetter("url")
_REDACTED: Final = "<redacted>"

# The user goes too, because many services take a token in its place.
_USER_AND_PASSWORD: Final = re.compile(r"(?<=://)[^\s/?\"]+(?=@)")
_ADDRESS_AND_QUERY: Final = re.compile(
    r"""
    (?<![^\s'"]) (?P<address> [^\s'"?]* ) \?      # urllib3 quotes no scheme or host.
    (?P<query>
        (?: [^\s"\\]
          | \\+'                                  # An apostrophe is legal, and `repr` escapes it.
          | (?:[ ][^\s'"\\&]+){1,20} &            # A URL may have been rejected for its spaces.
        )+
    )
    """,
    re.VERBOSE,
)
_CLOSING_PUNCTUATION: Final = "\\'),.>"


def without_url_secrets(text: str, error: BaseException) -> str:
    """Return a text that describes `error`, without the queries and passwords of failed requests.

    The text is unchanged unless an HTTP library raised the error, one of its causes, or a member of
    its group. A link to an address that none of those errors names keeps its query.
    """
    descriptions = [_describe(each) for each in _with_causes(error) if _is_from_http_library(each)]
    if not descriptions:
        return text
    requested = "\n".join(descriptions)

    def without_query(match: re.Match[str]) -> str:
        address, query = match["address"], match["query"].rstrip(_CLOSING_PUNCTUATION)
        is_url = bool(query) and ("/" in address or "=" in query)
        host_and_path = address.rpartition("://")[2].rpartition("@")[2]
        if not is_url or host_and_path not in requested:
            return match[0]
        return f"{address}?{_REDACTED}{match['query'].removeprefix(query)}"

    return _USER_AND_PASSWORD.sub(_REDACTED, _ADDRESS_AND_QUERY.sub(without_query, text))


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and all that led to it. `from None` hides a cause, but not its quoted text."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        pending += current.__cause__, current.__context__
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions


def _is_from_http_library(error: BaseException) -> bool:
    return any(str(kind.__module__).partition(".")[0] in _LIBRARIES for kind in type(error).__mro__)


def _describe(error: BaseException) -> str:
    """Return every text in which an error may name its request."""
    texts = []
    for read in (str, repr, *_URL_ATTRIBUTES):
        with suppress(Exception):  # httpx raises RuntimeError if the error has no request.
            texts.append(str(read(error)))
    return "\n".join(texts)
