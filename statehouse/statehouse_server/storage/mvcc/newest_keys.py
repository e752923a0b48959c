"""Keeps the most recently written keys among those that a scan finds."""

from bisect import insort
from typing import Generic, TypeVar

Version = TypeVar("Version")


class NewestKeys(Generic[Version]):
    """The first `limit` keys by descending commit time, and then by key. `limit` is at least 1."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._entries: list[tuple[int, str, Version]] = []
        """The negated time, the key and its version, in ascending order."""

    @property
    def earliest_us(self) -> int:
        """A key that was written before this time is not admitted."""
        return -self._entries[-1][0] if len(self._entries) == self._limit else 0

    def admits(self, key: str, committed_at_us: int) -> bool:
        """Whether a key that was written at this time would be kept."""
        return len(self._entries) < self._limit or (-committed_at_us, key) < self._entries[-1][:2]

    def add(self, key: str, committed_at_us: int, version: Version) -> None:
        """Adds a key that has not been added before, and drops the one beyond the limit."""
        insort(self._entries, (-committed_at_us, key, version))
        del self._entries[self._limit :]

    def result(self) -> list[tuple[str, Version]]:
        """Returns the keys with their versions, in order."""
        return [(key, version) for _, key, version in self._entries]
