"""The texts and values that make a search for texts as expensive as the node accepts."""

import base64
import json
import random
import sys
import unicodedata
from functools import cache

from statehouse_server.core.limits import SEARCH_TEXT_BYTES_MAX, SEARCH_TEXTS_MAX

TEXTS = [
    "5550100199",  # A number makes the node decode everything that may be one.
    "z" * SEARCH_TEXT_BYTES_MAX,  # The longest text decides how much the windows overlap.
    # Each of these nearly matches at every position of a run of "a".
    *("a" * (20 + number) + "b" + "a" * 49 for number in range(SEARCH_TEXTS_MAX - 2)),
]


@cache
def hostile_values(size_bytes: int) -> dict[str, bytes]:
    """Returns binary values of this size. The node treats some keys specially."""
    rng = random.Random(1)
    characters = list(map(chr, range(0x80, sys.maxunicode // 8)))
    punctuation = "".join(each for each in characters if unicodedata.category(each)[0] == "P")
    escapes = r"\\\\\\\\na&amp;amp;amp;lt;%25252541"
    nested = base64.b64encode(base64.b64encode(escapes.encode() * 100))
    token = base64.urlsafe_b64encode(b"\x80" + bytes(4) + rng.randbytes(68)).decode()
    accents = "\u0301" * 16_000 + "\u0316" * 16_000
    patterns = {
        "unsorted accents": accents.encode(),
        "marks that decompose": "\u0f73".encode(),
        "longest ligature": "\ufdfa".encode(),
        "all punctuation": punctuation.encode(),
        "distinct characters": "".join(characters).encode(errors="ignore"),
        "near misses": b"a",
        "nested escapes": escapes.encode(),
        "single escapes": rb"\na",
        "unknown entities": b"&" + b"q" * 30 + b";",
        "nested base64": nested + b" ",
        "short base64": b" ".join(base64.b64encode(rng.randbytes(9)) for _ in range(9999)),
        "floats": b"".join(b"\xcb" + rng.randbytes(1) for _ in range(50_000)),
        "json floats": b",".join(b"%de299" % number for number in range(9999)),
        "dates": b"\xa4date\x93\x01\x01\x01",
        "reasoning": json.dumps({"type": "reasoning", "encrypted_content": token}).encode(),
        "header lines": b"[]\n",
        "noise": rng.randbytes(size_bytes),
        "langgraph/checkpoint/types": b':["' + b"\\a" * 255,
        "langgraph/write/types": b'{"path":""}\n[' + b'","' * size_bytes,
    }
    return {
        key: (pattern * (size_bytes // len(pattern) + 1))[:size_bytes]
        for key, pattern in patterns.items()
    }
