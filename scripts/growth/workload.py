"""A deterministic stream of writes for populating a store.

A few thousand agents with Zipf-distributed activity write 200-byte values through a few clients,
which acknowledge their responses.
"""

import random
from itertools import accumulate

from statehouse_server.core import codec, validation
from statehouse_server.core.model import Kind, Operation, Submission, Transaction

NAMESPACE = "default"
AGENTS = 3000
KEYS_PER_AGENT = 100
VALUE_BYTES = 200
_CLIENTS = 16
_UNACKNOWLEDGED = 64

_SHARES = list(accumulate(1 / rank for rank in range(1, AGENTS + 1)))


def agent_name(rank: int) -> str:
    """Agent 0 writes most, agent 1 half as much, and so on."""
    return f"agent-{rank:04d}"


def key_name(number: int) -> str:
    return f"key-{number:02d}"


def value_of(number: int, size_bytes: int = VALUE_BYTES) -> bytes:
    """Return poorly compressible JSON text of this size that differs for each number."""
    noise = random.Random(number).randbytes((size_bytes - 2) // 2)
    return b'"' + noise.hex().encode() + b'"'


class Writer:
    """An endless source of submissions, built as the RPC services build them."""

    def __init__(self, seed: int = 1, born_at: int = 0, value_bytes: int = VALUE_BYTES) -> None:
        self._born_at = born_at
        self._random = random.Random(seed)
        self._clients = [self._random.randbytes(16) for _ in range(_CLIENTS)]
        self._values = [value_of(number, value_bytes) for number in range(4096)]
        self._written = 0

    def random_key(self) -> tuple[str, str]:
        """Return an agent and key, distributed like the writes."""
        (rank,) = self._random.choices(range(AGENTS), cum_weights=_SHARES)
        return agent_name(rank), key_name(self._random.randrange(KEYS_PER_AGENT))

    def group(self, count: int) -> list[bytes]:
        """The next `count` submissions, encoded."""
        rng = self._random
        ranks = rng.choices(range(AGENTS), cum_weights=_SHARES, k=count)
        return [self._submission(agent_name(rank), rng.random()) for rank in ranks]

    def _submission(self, agent_id: str, fraction: float) -> bytes:
        turn, client = divmod(self._written, _CLIENTS)
        self._written += 1
        key = key_name(int(fraction * KEYS_PER_AGENT))
        value = self._values[int(fraction * 1e6) % len(self._values)]
        transaction = Transaction(
            client_id=self._clients[client],
            sequence=turn + 1,
            txn_id=f"txn-{client}-{turn + 1}",
            operations=(Operation(NAMESPACE, agent_id, key, Kind.JSON.value, value),),
        )
        submission = Submission(
            born_at=self._born_at,
            acknowledged_through=max(0, turn - _UNACKNOWLEDGED),
            transaction=validation.check_transaction(transaction),
        )
        return codec.encode_submission(submission)
