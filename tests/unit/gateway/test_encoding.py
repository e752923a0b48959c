"""JSON passes through the gateway unchanged."""

import json
from typing import Any

from statehouse.conversations import Placeholder
from statehouse.gateway.call import Body
from statehouse.gateway.encoding import decode, encode


class Sample(Body):
    value: Any
    data: bytes


def test_half_a_surrogate_pair_changes_nothing_else():
    for text in ("whole 🙂", "cut \ud83d", "\ude42 cut"):
        body = {"value": [text, 2**80 + 1, 0.1], "data": "AP8="}
        sample = decode(json.dumps(body).encode(), Sample)
        assert sample == Sample(body["value"], b"\x00\xff")
        assert json.loads(encode([sample, Placeholder.of("erased")])) == [body, "<erased>"]
