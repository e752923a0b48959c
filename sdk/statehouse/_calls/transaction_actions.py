"""Writes whose outcome the commit decides: appends, sums, and writes to absent keys only."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_proto.v2 import state_pb2 as state

from statehouse import values
from statehouse._calls.transaction import BaseTransaction
from statehouse._wire import commits, requests
from statehouse.errors import InvalidRequestError

if TYPE_CHECKING:
    from datetime import timedelta
    from typing import Any, Final

    from statehouse.values import Encoded

    Lifetime = float | timedelta | None


Result = str | int | bool | None
"""The result of an operation."""

_NUMBER_MAX: Final = 2**63 - 1
_APPENDED: Final = "0000000000000000-0000"
"""What a commit adds to the prefix of an append."""


class ActingTransaction(BaseTransaction):
    """Adds writes that never conflict with those of others."""

    _results: dict[int, Result] | None = None
    """By index, of the operations that have one; None: no operation has."""

    def append(
        self,
        agent_id: str,
        prefix: str,
        value: Any,
        *,
        ttl: Lifetime = None,
        namespace: str | None = None,
    ) -> None:
        """Writes a value to a new key behind all that were appended to the prefix before.

        The commit makes the key, and `results` holds it: keys sort in the order of their commits.
        ttl: as in `write`.
        """
        self._check_usable()
        requests.checked_name(f"{prefix}{_APPENDED}" if prefix else prefix, "prefix")
        place = self._place(agent_id, prefix, namespace)
        self._act(place, values.encode(value), ttl, state.ACTION_APPEND, None)

    def increment(
        self,
        agent_id: str,
        key: str,
        amount: int = 1,
        *,
        ttl: Lifetime = None,
        namespace: str | None = None,
    ) -> None:
        """Adds a whole number to that of a key; an absent key counts as 0. `results` has the sum.

        `commit` raises NotAnIntegerError if the key holds anything but a whole number of 64 bits,
        or if the sum would be none.
        """
        self._check_usable()
        is_whole = isinstance(amount, int) and not isinstance(amount, bool)
        if not is_whole or not -_NUMBER_MAX - 1 <= amount <= _NUMBER_MAX:
            raise InvalidRequestError(
                f"amount is {amount!r:.60}; only whole numbers of 64 bits can be added"
            )
        place = self._place(agent_id, key, namespace)
        self._act(place, values.encode(amount), ttl, state.ACTION_ADD, None)
        self._written[place] = values.UNKNOWN

    def create(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        ttl: Lifetime = None,
        namespace: str | None = None,
    ) -> None:
        """Writes a value unless the key holds one; `results` says whether it did.

        Unlike ``write(..., if_absent=True)``, it lets the rest of the transaction commit.
        """
        self._check_usable()
        place = self._place(agent_id, key, namespace)
        self._act(place, values.encode(value), ttl, state.ACTION_CREATE, True)
        self._written[place] = values.UNKNOWN

    @property
    def results(self) -> list[Any]:
        """The result of each operation, in order; empty until the commit.

        The key of an append, the sum of an `add`, whether `create` wrote; None for all others,
        and for a sum that was erased before a retry of the commit could get it.
        """
        results = self._results or {}
        return [results.get(place) for place in range(len(self.versions))]

    def _act(
        self, place: bytes, value: Encoded, ttl: Lifetime, action: int, result: Result
    ) -> None:
        self._check_room()
        ttl_us = self._ttl_us(ttl)
        self._results = self._results or {}
        self._results[len(self._operations)] = result
        self._operations.append(commits.operation(place, value, ttl_us, action))

    def _record_commit(self, response: state.CommitResponse) -> int:
        if self._results is not None:
            for result in response.results:
                outcome: Result = not result.skipped
                if result.HasField("key"):
                    outcome = result.key
                elif result.HasField("sum"):
                    outcome = result.sum
                self._results[result.operation] = outcome
        return super()._record_commit(response)
