"""The contents of a benchmark store: conversation threads, one agent each.

A turn is one commit. It adds a prompt and a response under new keys, and replaces the key `state`.
Values are JSON strings of random text, which the store cannot compress.

A real store of this size has had months to compact, so most of its data is sorted into the deepest
level. Writing it all in random order would spend most of the time on those compactions. The first
turns are therefore written in the order of the thread names. The last tenth is written in random
order, which fills the upper levels and leaves every thread with rows in several files.
"""

import base64
import random
from collections.abc import Iterator
from typing import NamedTuple

from statehouse_server.core import codec
from statehouse_server.core.model import Kind, Operation, Submission, Transaction

NAMESPACE = "default"
STATE_KEY = "state"
TURNS = 22
BATCH_COMMITS = 200
PROMPT_BYTES = range(200, 1_801)
RESPONSE_BYTES = range(1_000, 17_001)
STATE_BYTES = range(2_000, 6_001)
TURN_BYTES = 14_000
"""The mean size of the values of one turn."""
WRITES_PER_TURN = 3

_ORDERED_TURNS = 20
_CLIENTS = 16
_UNACKNOWLEDGED = 64
_TEXT_BYTES = 12 * 1024 * 1024
"""Values are slices of one random text. It is far larger than a block, the unit of compression."""


def thread_name(number: int) -> str:
    return f"thread-{number:08d}"


def message_key(number: int) -> str:
    return f"messages/{number:04d}"


class Dataset(NamedTuple):
    """A number of threads with `TURNS` turns each."""

    threads: int

    @classmethod
    def of_size(cls, size_bytes: int) -> "Dataset":
        """The smallest dataset whose values take at least this much space."""
        return cls(-(-size_bytes // (TURNS * TURN_BYTES)))

    @property
    def commits(self) -> int:
        return self.threads * TURNS

    @property
    def size_bytes(self) -> int:
        return self.commits * TURN_BYTES

    def random_thread(self, rng: random.Random) -> str:
        return thread_name(rng.randrange(self.threads))

    def random_message(self, rng: random.Random) -> tuple[str, str]:
        """Return the agent and key of a message; all are equally likely."""
        return self.random_thread(rng), message_key(rng.randrange(2 * TURNS))

    def batches(self) -> Iterator[list[bytes]]:
        """Yield all commits as encoded submissions, the same ones on every call."""
        rng = random.Random(1)
        encoder = _TurnEncoder(rng)
        threads = list(range(self.threads))
        for start in range(0, self.threads, BATCH_COMMITS):
            for turn in range(_ORDERED_TURNS):
                yield encoder.encode(threads[start : start + BATCH_COMMITS], turn)
        for turn in range(_ORDERED_TURNS, TURNS):
            rng.shuffle(threads)
            for start in range(0, self.threads, BATCH_COMMITS):
                yield encoder.encode(threads[start : start + BATCH_COMMITS], turn)


class _TurnEncoder:
    """Builds submissions as the RPC services do, for a few clients that take turns."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._client_ids = [rng.randbytes(16) for _ in range(_CLIENTS)]
        self._text = memoryview(base64.b64encode(rng.randbytes(_TEXT_BYTES)))
        self._count = 0

    def encode(self, threads: list[int], turn: int) -> list[bytes]:
        writes = (
            (message_key(2 * turn), PROMPT_BYTES),
            (message_key(2 * turn + 1), RESPONSE_BYTES),
            (STATE_KEY, STATE_BYTES),
        )
        return [self._submission(thread_name(thread), writes) for thread in threads]

    def _submission(self, agent_id: str, writes: tuple[tuple[str, range], ...]) -> bytes:
        last_sequence, client = divmod(self._count, _CLIENTS)
        self._count += 1
        operations = tuple(
            Operation(NAMESPACE, agent_id, key, Kind.JSON.value, self._value(sizes))
            for key, sizes in writes
        )
        transaction = Transaction(self._client_ids[client], last_sequence + 1, "", operations)
        return codec.encode_submission(
            Submission(
                0, max(0, last_sequence - _UNACKNOWLEDGED), codec.encode_transaction(transaction)
            )
        )

    def _value(self, sizes: range) -> bytes:
        size_bytes = self._rng.choice(sizes)
        start = self._rng.randrange(len(self._text) - size_bytes)
        return b"".join((b'"', self._text[start : start + size_bytes], b'"'))
