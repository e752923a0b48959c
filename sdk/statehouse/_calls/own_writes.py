"""Shows a transaction or a chat step the writes that it has buffered."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from statehouse._calls.outside_reads import Agent, names_in
from statehouse._values import callbacks, codec
from statehouse._wire import commits, requests
from statehouse.errors import InvalidRequestError
from statehouse.models.search import SearchHit
from statehouse.models.state import StateResult

Written = Mapping[bytes, codec.Encoded | None]
"""The last buffered value of each key, by its `commits.key_address`. None is a delete."""


def record_of(key: str, value: codec.Encoded | None) -> StateResult:
    """Return a key as it will be after the commit, without a version."""
    if value == codec.UNKNOWN:
        raise InvalidRequestError(
            f"the value of key {key!r} after increment() or create() is only known at commit"
            " time; read it before that call or after the commit"
        )
    if value is None:
        return StateResult(None, 0, 0, False, key)
    return StateResult(value.decoded(), 0, 0, True, key, attachment=value.attachment)


def under(
    written: Written, agent: Agent, prefix: str
) -> Iterator[tuple[str, codec.Encoded | None]]:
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
        """Omit the deleted hits, and give the replaced ones their new value and version 0."""
        hits = []
        for hit in stored_hits:
            value = self._written.get(commits.key_address(*self._agent, hit.key), codec.UNKNOWN)
            if value == codec.UNKNOWN:
                hits.append(hit)
            elif (record := record_of(hit.key, value)).exists and self._selects(record):
                hits.append(SearchHit(record, hit.score))
        return hits[: self._limit]

    def _selects(self, record: StateResult) -> bool:
        return not self._where or bool(callbacks.checked_result(self._where(record), "where"))
