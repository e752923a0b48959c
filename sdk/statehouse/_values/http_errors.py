"""Gives the text to store for an error, without what HTTP libraries say about a request.

Their messages quote paths, queries, headers and bodies, any of which can be a credential, and a
stored error stays in history. So such a message is never stored. A summary stands for it: the
class, the method, the scheme and host, and the status. An application's own error keeps its text,
and the summary replaces only what it quotes of an HTTP error that led to it, or of that URL.
The credentials in that request's headers go wherever they occur, because a service may echo them.

A thread also stores no password or query of any other URL. An effect does, because its failure is
raised again from the stored text, and a program may need a link in it.

Quotes are replaced first, and credentials last: a message with a part cut out is no longer found.
"""

import errno
import json
import os
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import cache
from http import HTTPStatus
from itertools import filterfalse, takewhile
from operator import eq
from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse._values.credential_names import REDACTED
from statehouse._values.http_requests import (
    DISTINCT_CHARS_MIN,
    is_http_error,
    read_texts,
    safe_details,
    secrets_of,
    urls_of,
    variables_of,
)

_QUOTE_START_CHARS: Final = 24
"""So much of a message makes a quote, because an application may have shortened it."""
_ESCAPE_LEVELS: Final = 3
"""How often a quote may have been escaped, as by the `repr` of each error that wraps it."""

# The user goes too, because many services take a token in its place.
_USER_AND_PASSWORD: Final = re.compile(r"(?<=://)[^\s/?\"]+(?=@)")
_USER_AND_UNESCAPED_PASSWORD: Final = re.compile(
    r"""
    # A web address often has an `@` in its path, so there a number is a port.
    (?: (?<=http://) | (?<=https://) | (?<=ws://) | (?<=wss://) )
        [^\s/?:"\[]* : (?!\d+[/?]) (?: (?!://|\\n) [^\s"@] )+ (?=@)
    | (?<=://) (?<!http://) (?<!https://) (?<!ws://) (?<!wss://)
        [^\s/?:"\[]* : (?: (?!://|\\n) [^\s"] )+ (?=@)
    """,
    re.VERBOSE,
)
"""A password may have a `/` or a `?`, which would otherwise end the host."""
_URL: Final = re.compile(
    r"""
    (?P<address>
        (?: https?://
          | (?: (?<![\w.:@\\-]) | (?<=\\n) ) [\w.:@-]* (?=[/?])   # It may lack a scheme or host.
        )
        (?: (?!https?://) [^\s'"\\?] | (?<=\w)\\*'(?=\w) )*
    )
    (?: \? (?P<query>
        (?: [^\s"\\]
          | \\+'                                  # An apostrophe is legal, and `repr` escapes it.
          | (?:[ ][^\s'"\\&]+){1,20} &            # A URL may have been rejected for its spaces.
        )+
    ) )?
    """,
    re.VERBOSE,
)
_QUERY: Final = re.compile(
    r"""
    (?P<address> :// [^\s"?]* \? | / [^\s"?]* \? (?=[\w%.\[\]-]+=) )
    (?P<query>
        (?: (?!\\n) [^\s"] )
        (?: (?!\\n) [^\s"] | (?:[ ][^\s"&]+){1,20} &[\w%.-]+= )*   # It may have spaces.
    )
    | / [^\s"?]*   # Skip a path, to stay linear.
    """,
    re.VERBOSE,
)
_ADDRESS: Final = re.compile(
    r"(?P<scheme>[^/]*://)? (?:[^/]*@)? (?P<host>[^/:]*) (?P<port>[^/]*) (?P<path>[\w/%.:~@-]*)",
    re.VERBOSE,
)
_ENDS_A_URL: Final = re.compile(r"""[\s'"\\]""")
_CUT_OFF_URL: Final = re.compile(r"""(?:https?://|(?<=://))[^\s'"]*""")
_CLOSING_PUNCTUATION: Final = "\\'),.>:;]"

_WORD: Final = re.compile(r"[^\s.,:]+")
_NETWORK_WORDS: Final = """
    a all an and attempts body broken chunked closed complete connect connection data disconnected
    end ended error exceeded failed from handshake host incomplete lost maximum of on operation out
    peer pool prematurely proxy read reading received redirects refused remote request reset
    response retries sending server socket the time timed timeout to unexpectedly was while without
    write writing
"""


def safe_str(error: BaseException) -> str:
    """Return what an effect stores for `str(error)`."""
    if is_http_error(error):
        return safe_details(error)
    text = str(error)
    if _http_causes(error):
        text = _USER_AND_UNESCAPED_PASSWORD.sub(REDACTED, _without_quotes(text, error))
    return _without_secrets(text, error)


def safe_repr(error: BaseException) -> str:
    """Return what a thread stores for `repr(error)`."""
    if not is_http_error(error):
        return _without_secrets(_without_queries(_without_quotes(repr(error), error)), error)
    details = safe_details(error)
    return f"{type(error).__name__}({details and repr(details)})"


def without_failed_urls(text: str, error: BaseException) -> str:
    """Return a thread's text with summaries for the URLs that led to an error, and no queries."""
    causes = _http_causes(error)
    text = _FailedUrls(causes).replace(text) if causes else text
    return _without_secrets(_without_queries(text), error)


def _without_secrets(text: str, error: BaseException) -> str:
    """Redact the credentials of the requests that led to an error, also if escaped."""
    secrets = {secret for cause in _with_causes(error) for secret in secrets_of(cause)}
    in_urls = {quote(secret, safe, errors="replace") for secret in secrets for safe in ("", "/")}
    in_json = {secret.replace("/", r"\/") for secret in secrets}
    patterns = map(_pattern_of, _escaped_forms(secrets | in_urls | in_json))
    return _redact(text, [match.span() for each in patterns for match in re.finditer(each, text)])


def _pattern_of(secret: str) -> str:
    """A short secret, such as the key `x` for a local model, must not take letters from words."""
    if len(secret) >= DISTINCT_CHARS_MIN:
        return f"(?i){re.escape(secret)}"
    return rf"(?:(?<![^\W_])|(?<=\\[nrt])|(?<=%[0-9A-F]{{2}})){re.escape(secret)}(?![^\W_])"


def _redact(text: str, spans: Iterable[tuple[int, int]]) -> str:
    """Replace parts of a text. Those that overlap become one."""
    parts: list[str] = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            parts += text[position:start], REDACTED
        position = max(position, end)
    return "".join(parts) + text[position:]


def _without_queries(text: str) -> str:
    """Redact the user, password and query of every URL: nothing tells which of them is a key."""
    users = *_USER_AND_PASSWORD.finditer(text), *_USER_AND_UNESCAPED_PASSWORD.finditer(text)
    spans = [match.span() for match in users]
    # A `?` before an `@` is part of a password or starts a query, so both readings are cut.
    masked = _USER_AND_PASSWORD.sub(lambda user: "*" * len(user[0]), text)
    for match in _QUERY.finditer(masked):
        if query := (match["query"] or "").rstrip(_CLOSING_PUNCTUATION):
            spans.append((match.start("query"), match.start("query") + len(query)))
    return _redact(text, spans)


def _without_quotes(text: str, error: BaseException) -> str:
    causes = _http_causes(error)
    if not causes:
        return text
    # URLs go first, and from the messages too. Otherwise the quote of a similar request would be
    # replaced only up to the first difference in its URL.
    urls = _FailedUrls(causes)
    summaries: dict[str, str] = {}
    for cause, summary in causes:
        for message in _escaped_forms(filterfalse(_is_plain, _messages_of(cause))):
            summaries.setdefault(urls.replace(message), summary)
    return _replace_quotes(urls.replace(text), summaries)


def _replace_quotes(text: str, summaries: dict[str, str]) -> str:
    """Replace each message, or as much of its beginning as the text has, by its summary."""
    if not summaries:
        return text
    messages, longest = sorted(summaries), max(map(len, summaries))
    starts = re.compile("|".join({re.escape(each[:_QUOTE_START_CHARS]) for each in messages}))
    parts: list[str] = []
    position = 0
    while match := starts.search(text, position):
        rest = text[match.start() : match.start() + longest]
        # In sorted order, the message that agrees with the text for longest is next to it.
        index = bisect_left(messages, rest)
        neighbors = messages[max(index - 1, 0) : index + 1]
        length, message = max((_common_length(each, rest), each) for each in neighbors)
        parts += text[position : match.start()], summaries[message]
        if message.startswith("<", length) and (cut_off := _CUT_OFF_URL.match(rest, length)):
            length = cut_off.end()  # Too little of the URL is left to have been recognised.
        position = max(match.start() + len(rest[:length].rstrip()), match.end())
    return "".join(parts) + text[position:]


def _common_length(first: str, second: str) -> int:
    return sum(takewhile(bool, map(eq, first, second)))


class _FailedUrls:
    """Finds the URLs of failed requests in a text, also if shortened or escaped."""

    def __init__(self, causes: list[tuple[BaseException, str]]) -> None:
        self._summaries: dict[str, str] = {}
        """By the text of everything in which an error names its request."""
        self._irregular: set[str] = set()
        """URLs with a character that usually ends one, such as a space."""
        for cause, summary in causes:
            urls = set(urls_of(cause))
            named = "\n".join([*urls, *_messages_of(cause)])
            self._summaries.setdefault(f"{named}\n{unquote(named)}".lower(), summary)
            self._irregular |= _escaped_forms(filter(_ENDS_A_URL.search, urls))
        self._summary_of = cache(self._find_summary)

    def replace(self, text: str) -> str:
        for url in sorted(self._irregular, key=len, reverse=True):
            text = text.replace(url, _ENDS_A_URL.sub(lambda match: quote(match[0]), url))
        return _URL.sub(self._replacement, _USER_AND_PASSWORD.sub(REDACTED, text))

    def _replacement(self, match: re.Match[str]) -> str:
        url = match[0].rstrip(_CLOSING_PUNCTUATION)
        summary = self._summary_of(url)
        return summary + match[0].removeprefix(url) if summary else match[0]

    def _find_summary(self, url: str) -> str:
        address, _, query = url.lower().partition("?")
        scheme, host, port, path = _ADDRESS.findall(address)[0]
        is_address = bool(scheme or port) or not host or "." in host  # Unlike `and/or`.
        has_path = is_address and len(path) > 1
        if not (has_path or (query and ("/" in address or "=" in query))):
            return ""
        # Up to an escape, which the libraries may write otherwise.
        path = path.partition("%")[0].rstrip(".:")
        found = (each for named, each in self._summaries.items() if path in named and host in named)
        return next(found, "")


def _http_causes(error: BaseException) -> list[tuple[BaseException, str]]:
    """Return each HTTP error that led to an error, with its summary, the outermost first."""
    return [(each, _summary(each)) for each in _with_causes(error) if is_http_error(each)]


def _summary(error: BaseException) -> str:
    return "<" + ": ".join(filter(None, [type(error).__name__, safe_details(error)])) + ">"


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and all that led to it. `from None` hides a cause, but not its quoted text.

    After a retry loop, or `gather` with `return_exceptions`, only a variable holds the cause.
    """
    seen: set[int] = set()
    pending: list[Any] = [error]
    while pending:
        current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        # By its type, because `isinstance` would make a lazy proxy load its object.
        if issubclass(type(current), BaseException):
            yield current
            pending += *variables_of(current), current.__cause__, current.__context__, *current.args
            if isinstance(current, BaseExceptionGroup):
                pending += current.exceptions
        elif type(current) in (list, tuple, dict):
            items = current.values() if isinstance(current, dict) else current
            pending += [item for item in list(items) if issubclass(type(item), BaseException)]


def _messages_of(error: BaseException) -> list[str]:
    """Return the texts that an application may quote. A short argument could be any word."""
    arguments = read_texts(error.args, [str])
    long_arguments = [each for each in arguments if len(each) >= _QUOTE_START_CHARS]
    unencodable = [error.object] if isinstance(error, UnicodeEncodeError) else []
    return [*read_texts([error], [str, repr]), *long_arguments, *unencodable]


def _is_plain(message: str) -> bool:
    """Return whether a message, such as "timed out", has only the usual words for a failure.

    Other errors have those words too, without quoting it. Any other word could be a password.
    """
    return _plain_words().issuperset(_WORD.findall(message.lower()))


@cache
def _plain_words() -> frozenset[str]:
    phrases = [*map(os.strerror, errno.errorcode), *(status.phrase for status in HTTPStatus)]
    words = _WORD.findall(" ".join([_NETWORK_WORDS, *phrases]).lower())
    return frozenset(filter(str.isalpha, words))


def _escaped_forms(texts: Iterable[str]) -> set[str]:
    """Return texts as they are, and as they appear inside a `repr` or a JSON string."""
    forms = set(texts)
    for _ in range(_ESCAPE_LEVELS):
        for text in list(forms):
            # `repr` escapes an apostrophe only if the string also has a quotation mark.
            forms |= {repr(text)[1:-1], repr(text + '"')[1:-2], json.dumps(text)[1:-1]}
    return forms
