# Generated from _async/transaction.py by scripts/generate_sync.py; do not edit.
"""Reads and commits through a session; `ReadingTransaction` does the rest."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

from statehouse._calls.transaction_reads import ReadingTransaction

if TYPE_CHECKING:
    from collections.abc import Iterable

    from statehouse._session.drivers import BlockingSession
    from statehouse.models.state import Get, Scan, StateResult


class Transaction(ReadingTransaction):
    """Writes, deletes, reads and preconditions that commit together or not at all.

    Made by `Statehouse.begin_transaction`. ``with`` commits at its end, or aborts when
    an exception leaves it. After the commit, `commit_ts` and `versions` are set.
    """

    def __init__(
        self,
        session: BlockingSession,
        namespace: str,
        timeout_ms: int | None,
        metadata: bytes | None,
        verified: bool = False,
    ) -> None:
        super().__init__(namespace, timeout_ms, metadata)
        self._verified = verified
        self._session = session

    def get(
        self, agent_id: str, key: str, default: Any = None, *, namespace: str | None = None
    ) -> Any:
        """The value of the key, or `default` if it has none; reads as `get_state` does."""
        result = self.get_state(agent_id, key, namespace=namespace)
        return result.value if result.exists else default

    def get_state(self, agent_id: str, key: str, *, namespace: str | None = None) -> StateResult:
        """Reads a key: this transaction's own write, else the committed value.

        All reads see the state at one commit_ts, chosen by the first. `commit` raises ConflictError
        if a key that was read has changed since. An own write has version 0 and commit_ts 0.
        """
        return self._session.run(self._get, agent_id, key, namespace)

    def get_many(
        self, agent_id: str, keys: Iterable[str], *, namespace: str | None = None
    ) -> dict[str, StateResult]:
        """Reads several keys of an agent as `get` does, in one call; missing ones included."""
        return self._session.run(self._get_many, agent_id, keys, namespace)

    def read(self, *queries: Get | Scan) -> list[Any]:
        """Several reads in one call, as the client's `read`; `commit` checks each of them."""
        return self._session.run(self._read_all, queries)

    def list_keys(
        self,
        agent_id: str,
        *,
        prefix: str = "",
        namespace: str | None = None,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
    ) -> list[str]:
        """Lists keys as the client's `list_keys` does, own writes included.

        `commit` raises ConflictError if anybody has written since to a key in the stretch that was
        walked, or to a new one there: from the first key asked for to the last one returned, or to
        the end of the prefix.
        """
        return self._session.run(
            self._list_keys, agent_id, prefix, namespace, limit, reverse, after
        )

    def scan_prefix(
        self,
        agent_id: str,
        prefix: str,
        *,
        namespace: str | None = None,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
    ) -> list[StateResult]:
        """Lists keys with their values; `commit` checks them as those of `list_keys`."""
        return self._session.run(self._scan, agent_id, prefix, namespace, limit, reverse, after)

    def commit(self) -> int:
        """Commits and returns the commit_ts.

        Raises ConflictError (nothing was written: begin a new transaction), TransactionAbortedError
        (nothing was written: see its `cause`; after an UnavailableError, commit the same object
        again), OutcomeUnknownError (commit the same object again to learn the outcome).
        """
        return self._session.run(self._commit)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is not None:
            self._abort_on_error()
        elif self._is_unfinished():
            self.commit()
