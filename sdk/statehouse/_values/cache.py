"""A least-recently-used cache with a bound in bytes."""

import threading
from collections import OrderedDict
from collections.abc import Hashable
from typing import Any, Final
from weakref import WeakValueDictionary

SMALL_OBJECT_BYTES: Final = 1024 * 1024
"""An object below this size is small."""

_SMALL_CAPACITY_BYTES_MIN: Final = 16 * SMALL_OBJECT_BYTES
_SMALL_COUNT_MIN: Final = 40
"""Enough for 20 threads that take turns, with two objects each. One less would miss every time."""


class Cache:
    """Holds objects up to a total size. Thread-safe.

    Small objects, such as one for each customer, would in time fill any capacity, although they are
    cheap to read again. Large ones are few, and expensive to lose. So the small ones together take
    only `small_share` of the capacity, or 16 MiB if that is more, and beyond it evict each other.
    That limit spares the 40 most recently stored.
    """

    def __init__(self, capacity_bytes: int, *, small_share: float = 1.0) -> None:
        self.capacity_bytes = capacity_bytes
        self.size_bytes = 0
        self.generation = 0
        """Counts the calls of `clear`."""
        self._entries: OrderedDict[Hashable, tuple[Any, int]] = OrderedDict()
        self._small_sizes: OrderedDict[Hashable, int] = OrderedDict()
        self._small_bytes = 0
        self._small_capacity_bytes = max(capacity_bytes * small_share, _SMALL_CAPACITY_BYTES_MIN)
        self._lock = threading.RLock()

    def get(self, key: Hashable) -> Any:
        """Return the object of a key, or None."""
        with self._lock:
            return self._entries.get(key, (None, 0))[0]

    def keys(self) -> list[Any]:
        """Return the keys that have an object."""
        with self._lock:
            return list(self._entries)

    def put(self, key: Hashable, item: Any, size_bytes: int, generation: int) -> None:
        """Store an object, unless it is too large or the cache was cleared since `generation`."""
        with self._lock:
            self.discard(key)
            if size_bytes > self.capacity_bytes or generation != self.generation:
                return
            self._entries[key] = item, size_bytes
            self.size_bytes += size_bytes
            if size_bytes < SMALL_OBJECT_BYTES:
                self._small_sizes[key] = size_bytes
                self._small_bytes += size_bytes
            while (
                self._small_bytes > self._small_capacity_bytes
                and len(self._small_sizes) > _SMALL_COUNT_MIN
            ):
                self.discard(next(iter(self._small_sizes)))
            while self.size_bytes > self.capacity_bytes:
                self.discard(next(iter(self._entries)))

    def discard(self, key: Hashable) -> None:
        """Drop the object of a key, if there is one."""
        with self._lock:
            self.size_bytes -= self._entries.pop(key, (None, 0))[1]
            self._small_bytes -= self._small_sizes.pop(key, 0)

    def clear(self) -> None:
        """Drop all objects, and reject those that are being computed."""
        with self._lock:
            self._entries.clear()
            self._small_sizes.clear()
            self.size_bytes = self._small_bytes = 0
            self.generation += 1


class SharingCache(Cache):
    """A cache whose callers also share the objects that are in use, even unfinished or large ones.

    A key has at most one shared object. It stays shared while it is cached or a caller holds it.
    """

    def __init__(self, capacity_bytes: int, *, small_share: float = 1.0) -> None:
        super().__init__(capacity_bytes, small_share=small_share)
        self.has_reported_overflow = False
        """Whether the user was told of an object that does not fit."""
        self._shared: WeakValueDictionary[Hashable, Any] = WeakValueDictionary()

    def shared(self, key: Hashable) -> Any:
        """Return the shared object of a key, or None."""
        return self._shared.get(key)

    def share(self, key: Hashable, item: Any, *, instead_of: Any) -> Any:
        """Replace a key's shared object, unless another caller has. Return the one to use."""
        with self._lock:
            current = self._shared.get(key)
            if current is not None and current is not instead_of:
                return current
            self.discard(key)
            self._shared[key] = item
            return item

    def keep(self, key: Hashable, item: Any, size_bytes: int) -> None:
        """Store an object, unless it is too large or no longer shared."""
        with self._lock:
            if self._shared.get(key) is item:
                self.put(key, item, size_bytes, self.generation)

    def withdraw(self, key: Hashable) -> None:
        """Drop the object of a key, and stop sharing it."""
        with self._lock:
            self.discard(key)
            self._shared.pop(key, None)

    def clear(self) -> None:
        """Drop all objects, and stop sharing them."""
        with self._lock:
            super().clear()
            self._shared.clear()


class Partition:
    """One owner's entries in a `Cache`. Owners share its capacity, but never see each other's."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache

    def get(self, key: Hashable) -> Any:
        """Return the object of a key, or None."""
        return self._cache.get((self, key))

    def keys(self) -> list[Any]:
        """Return the keys that have an object."""
        return [key for owner, key in self._cache.keys() if owner is self]  # noqa: SIM118

    def put(self, key: Hashable, item: Any, size_bytes: int) -> None:
        """Store an object, unless it is too large. That may evict the objects of any owner."""
        self._cache.put((self, key), item, size_bytes, self._cache.generation)

    def discard(self, key: Hashable) -> None:
        """Drop the object of a key, if there is one."""
        self._cache.discard((self, key))
