"""Shows a transaction or a chat step the writes that it has buffered."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from statehouse._client.calls.transactions.outside_reads import Agent, names_in
from statehouse._client.wire import commits, requests
from statehouse._values import callbacks, codec
from statehouse.errors import InvalidRequestError
from statehouse.models.search import SearchHit
from statehouse.models.state import StateResult


@dataclass(slots=True)
class Incremented:
    """A sum that is added to an earlier write of the block, or with UNKNOWN to the stored value."""

    base: codec.Encoded | None
    amount: int


OwnWrite = codec.Encoded | Incremented | None
"""What a block has buffered for a key. None is a delete."""

Written = Mapping[bytes, OwnWrite]
"""By `commits.key_address`."""


def incremented(written: Written, address: bytes, amount: int) -> Incremented:
    """Return what is buffered for a key after one more increment."""
    earlier = written.get(address, codec.UNKNOWN)
    if isinstance(earlier, Incremented):
        return Incremented(earlier.base, earlier.amount + amount)
    return Incremented(earlier, amount)


def record_of(key: str, value: OwnWrite) -> StateResult:
    """Return a key as it will be after the commit, without a version."""
    if isinstance(value, Incremented) or value == codec.UNKNOWN:
        raise InvalidRequestError(
            f"the value of key {key!r} after increment() or create() is only known at commit"
            " time; read it before that call or after the commit"
        )
    if value is None:
        return StateResult(None, 0, 0, False, key)
    return StateResult(value.decoded(), 0, 0, True, key, attachment=value.attachment)


def _after(stored: StateResult, write: OwnWrite) -> StateResult:
    """Return a record after a write. A sum keeps the version of the value that it adds to."""
    if not isinstance(write, Incremented):
        return stored if write == codec.UNKNOWN else record_of(stored.key, write)
    base = _after(stored, write.base)
    count = base.value if base.exists else 0
    # Any other value fails the commit.
    return replace(base, value=count + write.amount, exists=True) if type(count) is int else base


def under(written: Written, agent: Agent, prefix: str) -> Iterator[tuple[str, OwnWrite]]:
    """Yield each written key of an agent that has the prefix, and its value."""
    for address, value in list(written.items()):  # Another thread may write to a step.
        names = names_in(address)
        if (names.namespace, names.agent_id) == agent and names.key.startswith(prefix):
            yield names.key, value


class SearchOverlay:
    """Applies buffered writes to the hits of a search, which sees only what is committed."""

    def __init__(
        self,
        written: Written,
        agent: Agent,
        prefix: str,
        limit: int,
        where: Callable[[StateResult], Any] | None,
    ) -> None:
        self._written, self._agent, self._where = written, agent, where
        self._limit = requests.checked_number(limit, "limit")
        own = under(written, agent, requests.checked_name(prefix, "prefix", empty=True))
        self.stored_limit = limit and limit + sum(bool(where) or value is None for _, value in own)
        """How many hits to ask for, given that some may be omitted."""

    def apply(self, stored_hits: list[SearchHit]) -> list[SearchHit]:
        """Omit the deleted hits, and give the written ones their new value."""
        hits = []
        for hit in stored_hits:
            value = self._written.get(commits.key_address(*self._agent, hit.key), codec.UNKNOWN)
            if value == codec.UNKNOWN:
                hits.append(hit)
            elif (record := _after(hit.record, value)).exists and self._selects(record):
                hits.append(SearchHit(record, hit.score))
        return hits[: self._limit]

    def _selects(self, record: StateResult) -> bool:
        return not self._where or bool(callbacks.checked_result(self._where(record), "where"))
