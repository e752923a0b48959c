"""Decodes JSON's escapes wherever they occur in a text, for the searches of node and client.

A tool's result is often JSON that no parser would accept, because it follows a sentence or was cut
off. So whatever looks like an escape is decoded, and the result is searched beside the original.
"""

import json
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

NESTING_MAX: Final = 4
"""How often a text may have been escaped."""
LETTER_ESCAPE: Final = re.compile(r"\\[bfnrtu]")
"""Matches the start of an escape that is more than a backslash before the character itself."""
_ESCAPES: Final = re.compile(r'(?:\\(?:u[0-9a-fA-F]{4}|["\\/bfnrt])){1,16}')


def json_spellings(text: str, *, ignore_backslashes: bool = False) -> Iterator[str]:
    r"""Yield a text, and then the result of each round of decoding its escapes.

    Every round counts, because what looks like an escape may be none: in JSON, `C:\\new` becomes
    `C:\new`, and one more round would make that a line break. `ignore_backslashes` leaves out the
    rounds that only remove backslashes, for a caller that does not compare those.
    """
    yield text
    for _ in range(NESTING_MAX):
        if "\\" not in text or (ignore_backslashes and not LETTER_ESCAPE.search(text)):
            return
        decoded = decode_json_escapes(text)
        if decoded == text:
            return
        text = decoded
        yield text


def decode_json_escapes(text: str) -> str:
    """Decode one level of escapes. Half of a surrogate pair is dropped."""
    text = _ESCAPES.sub(lambda escapes: _decoded(escapes[0]), text)
    # A surrogate pair may have been decoded in two halves.
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "ignore")


@lru_cache(maxsize=1024)
def _decoded(escapes: str) -> str:
    decoded: str = json.loads(f'"{escapes}"')
    return decoded
