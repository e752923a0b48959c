"""Recognises an HTTP library's error, and reads what is safe and what is secret in its request.

The libraries are recognised by the names of their packages, so none of them is imported.
"""

import re
import sys
import traceback
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from operator import attrgetter
from types import FrameType, SimpleNamespace
from typing import Any, Final

from statehouse._values.credential_names import is_credential

_LIBRARIES: Final = frozenset(
    {"aiohttp", "http", "httpcore", "httpcore2", "httpx", "httpx2", "requests", "urllib", "urllib3"}
    | {"h11", "h2", "yarl"}
)
_BUILT_IN_FAILURES: Final = OSError, TypeError, ValueError
"""The libraries also raise these. For example, urllib quotes a bad header in a ValueError."""

_Reader = Callable[[Any], Any]
# Each reads from an error, or from the arguments of a library's call in its traceback.
_URL_READERS: Final[tuple[_Reader, ...]] = (
    attrgetter("request.url"),
    attrgetter("request_info.real_url"),
    attrgetter("req.full_url"),
    attrgetter("url"),
    attrgetter("fullurl"),
    attrgetter("str_or_url"),
    attrgetter("self.url"),  # A response whose body could not be decoded.
)
_METHOD_READERS: Final[tuple[_Reader, ...]] = (
    attrgetter("request.method"),
    attrgetter("request_info.method"),
    lambda call: call.req.get_method(),
    attrgetter("method"),
)
_STATUS_READERS: Final = attrgetter("response.status_code"), attrgetter("status")
_HEADER_READERS: Final[tuple[_Reader, ...]] = (
    attrgetter("request.headers"),
    attrgetter("response.request.headers"),
    attrgetter("request_info.headers"),
    attrgetter("req.headers"),
    attrgetter("req.unredirected_hdrs"),
    # Only a call's argument: the `headers` of an error or a response are what the service sent.
    lambda call: call.headers if type(call) is SimpleNamespace else {},
)

DISTINCT_CHARS_MIN: Final = 8
"""A shorter part of a header, such as a cookie's `en` or `1`, also occurs in texts by chance."""

_METHOD: Final = re.compile(r"[A-Za-z]{3,9}")
_STATUS: Final = re.compile(r"[1-5]\d\d")
_ORIGIN: Final = re.compile(
    r"((?:http|ws)s?://) (?:[^/?]*@)? ((?:[\w.-]+|\[[\da-f:.]+\]) (?::\d+)?) (?:[/?#]|$)",
    re.VERBOSE | re.IGNORECASE,
)


def is_http_error(error: BaseException) -> bool:
    """Return whether an HTTP library defines this error's class or a base of it, or raised it."""
    if any(_is_library(kind.__module__) for kind in type(error).__mro__):
        return True
    if isinstance(error, _BUILT_IN_FAILURES):
        for module in map(_module_of, reversed(_frames(error))):
            if _is_library(module):
                return True
            if module.partition(".")[0] not in sys.stdlib_module_names:
                break  # The application's own code, perhaps called back by a library.
    return False


def safe_details(error: BaseException) -> str:
    """Return as much as is known of a text such as `POST https://bank.example, status 503`."""
    methods = filter(_METHOD.fullmatch, read_texts(_sources(error), _METHOD_READERS))
    origins = (match[1] + match[2] for match in map(_ORIGIN.match, urls_of(error)) if match)
    request = f"{next(methods, '').upper()} {next(origins, '')}".strip()
    status = next(filter(_STATUS.fullmatch, read_texts([error], _STATUS_READERS)), "")
    return ", ".join(filter(None, [request, status and f"status {status}"]))


def urls_of(error: BaseException) -> Iterator[str]:
    """Yield the failed request's URL, as it was sent and as the application passed it."""
    urls = read_texts(chain(_sources(error), _redirects(error)), _URL_READERS)
    return (url for url in urls if "/" in url or "?" in url)


def secrets_of(error: BaseException) -> Iterator[str]:
    """Yield the credentials in a failed request's headers.

    The error need not be a library's. That of a service's SDK has the request too, and a function
    that raises its own error may have the response in a variable.
    """
    variables = [each for each in variables_of(error) if _is_library(type(each).__module__)]
    for source in chain(_sources(error), variables):
        for name, value in _headers_of(source):
            if is_credential(name):
                yield from filter(None, _secrets_in(name, value.strip()))


def _headers_of(source: Any) -> list[tuple[str, str]]:
    headers = []
    for read in _HEADER_READERS:
        with suppress(Exception):
            headers += [
                (_text(name), _text(value)) for name, value in read(source).items() if value
            ]
    return headers


def _text(part: object) -> str:
    return part.decode("latin-1") if isinstance(part, bytes) else str(part)


def _secrets_in(name: str, value: str) -> list[str]:
    """Return a header's value, and the parts of it that a service may quote alone."""
    if name.lower() == "cookie":
        cookies = [cookie.partition("=")[2].strip('" ') for cookie in value.split(";")]
        return [value, *(each for each in cookies if len(each) >= DISTINCT_CHARS_MIN)]
    scheme, _, token = value.partition(" ")
    token = token.strip()
    if scheme.lower() == "basic":
        with suppress(ValueError):
            user, _, password = b64decode(token).decode(errors="replace").partition(":")
            # Many services take a key in place of the user.
            is_user_secret = not password or len(user) >= DISTINCT_CHARS_MIN
            return [value, token, password, user if is_user_secret else ""]
    has_scheme = name.lower().endswith("authorization") or scheme.lower() == "bearer"
    return [value, token] if has_scheme else [value]


def read_texts(sources: Iterable[Any], readers: Iterable[_Reader]) -> Iterator[str]:
    """Yield what each reader finds in each source, as text."""
    for source in sources:
        for read in readers:
            text = ""
            with suppress(Exception):  # httpx raises RuntimeError if the error has no request.
                text = str(read(source))
            if text and text != "None":
                yield text


def _sources(error: BaseException) -> Iterator[Any]:
    """Yield what may name the request. If urllib or aiohttp cannot connect, the error does not."""
    yield error
    for frame in _frames(error):
        if _is_library(_module_of(frame)):
            yield SimpleNamespace(**frame.f_locals)


def _redirects(error: Any) -> Iterator[Any]:
    """Yield the responses that redirected the request. The first has the application's URL."""
    with suppress(Exception):
        yield from getattr(error, "response", error).history


def variables_of(error: BaseException) -> list[Any]:
    """Return the local variables of the function that raised an error."""
    frames = _frames(error)
    return list(frames[-1].f_locals.values()) if frames else []


def _frames(error: BaseException) -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_tb(error.__traceback__)]


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_library(module: object) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES and module != "urllib.parse"
