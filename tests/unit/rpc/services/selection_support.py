"""Shared by the tests of selections and of Nearest."""

import math
import struct

from tests.helpers.served_node import run, serving


def packed(*vectors):
    return b"".join(struct.pack(f"<{len(vector)}h", *vector) for vector in vectors)


def on_a_node(scenario):
    def test(tmp_path):
        async def serve():
            async with serving(tmp_path) as served:
                await scenario(served)

        run(serve)

    return test


def cosine(first, second):
    product = sum(a * b for a, b in zip(first, second, strict=True))
    return product / (math.hypot(*first) * math.hypot(*second) or 1)
