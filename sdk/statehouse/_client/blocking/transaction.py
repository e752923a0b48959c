# Generated from aio/transaction.py by scripts/tools/generate_sync.py; do not edit.
"""The methods of a transaction that do I/O. Its state is in `BaseTransaction`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Self, overload

from statehouse._client.algorithms.search.embedder import Embedder
from statehouse._client.blocking.driver import Runner
from statehouse._client.calls.reads import typed_records
from statehouse._client.calls.scope import Scope
from statehouse._client.calls.search.search import Search
from statehouse._client.calls.search_filter import where_function
from statehouse._client.calls.transactions import reading, sending
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._values.converter import Default, Value, from_json
from statehouse.models.history import Head
from statehouse.models.search import SearchHit, SearchMode
from statehouse.models.state import Get, Scan, StateResult


class Transaction(BaseTransaction):
    """Reads, writes and preconditions that commit atomically.

    Created by `Statehouse.begin_transaction`. As a context manager it commits at the end of
    the block, or aborts on an exception. After the commit, `commit_ts`, `versions` and `results`
    are set.

    Transactions are serializable, by optimistic concurrency control. Writes are buffered in the
    client. Reads see those writes on top of one snapshot, which the first read chooses. The commit
    fails with a ConflictError if anything that was read has changed since.

    Example:
        ```python
        client.put("depot", "ropes", 10)
        with client.begin_transaction(reason="hand out a rope") as tx:
            stock = tx.get("depot", "ropes")
            tx.put("depot", "ropes", stock - 1)
            tx.increment("scout", "ropes")
        assert tx.results == [None, 1]
        ```
    """

    def __init__(
        self,
        session: Runner,
        scope: Scope,
        timeout_ms: int | None,
        metadata: bytes | None,
        verified: bool | Head | None = None,
        idempotency_key: str | None = None,
    ) -> None:
        super().__init__(scope.namespace, timeout_ms, metadata, scope.write_claims())
        if idempotency_key is not None:
            self._set_idempotency_key(idempotency_key)
        self._verified = scope.verified if verified is None else verified
        self._session = session

    @overload
    def get(
        self, agent_id: str, key: str, *, type: type[Value], namespace: str | None = None
    ) -> Value | None: ...
    @overload
    def get(
        self,
        agent_id: str,
        key: str,
        default: Default,
        *,
        type: type[Value],
        namespace: str | None = None,
    ) -> Value | Default: ...
    @overload
    def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        type: Any = None,
        namespace: str | None = None,
    ) -> Any: ...
    def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        type: Any = None,
        namespace: str | None = None,
    ) -> Any:
        """Read the value of a key. The commit fails if the key has changed since.

        Args:
            agent_id: The agent.
            key: The key.
            default: Returned if the key has no value.
            type: Validate the value and return it as this type, such as `Order` or `list[Order]`.
            namespace: Overrides the transaction's namespace.

        Returns:
            The value, or `default`. Use `get_state` to get the version as well.

        Raises:
            TypeMismatchError: The value is not valid for `type`.
            InvalidRequestError: The value is only known at commit time, as after `increment`.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        result = self.get_state(agent_id, key, namespace=namespace)
        if type is not None and result.exists:
            return from_json(result.value, type, f"key {key!r} of agent {agent_id!r}")
        return result.value if result.exists else default

    def get_state(self, agent_id: str, key: str, *, namespace: str | None = None) -> StateResult:
        """Read a key with its version and commit. The commit fails if the key has changed since.

        Args:
            agent_id: The agent.
            key: The key.
            namespace: Overrides the transaction's namespace.

        Returns:
            The record. If the key has no value, `exists` is False. This transaction's own writes
            have version 0 and commit_ts 0.

        Raises:
            InvalidRequestError: The value is only known at commit time, as after `increment`.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        return self._session.run(reading.get, self, agent_id, key, namespace)

    def get_many(
        self, agent_id: str, keys: Iterable[str], *, namespace: str | None = None
    ) -> dict[str, StateResult]:
        """Read several keys of an agent in one request, as `get_state` does.

        Args:
            agent_id: The agent.
            keys: At most 1,024 keys.
            namespace: Overrides the transaction's namespace.

        Returns:
            A record for each key, including missing ones, in the given order.

        Raises:
            TooLargeError: There are too many keys, or the transaction has read more than 4,096.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        return self._session.run(reading.get_many, self, agent_id, keys, namespace)

    def read(self, *queries: Get | Scan) -> list[Any]:
        """Run several reads, across agents, in one request. The commit checks each of them.

        Args:
            *queries: At most 1,024 `Get` and `Scan` queries.

        Returns:
            One item per query: a `StateResult` for a `Get`, and a list of them for a `Scan`.

        Raises:
            InvalidRequestError: A query has its own `at`.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        return self._session.run(reading.read_all, self, queries)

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
        """List the keys of an agent that have a value, including this transaction's writes.

        The commit fails with a ConflictError if another transaction has since written or created
        any key in the range that was read. The range ends at the last key returned if `limit` was
        reached, and otherwise at the end of the prefix.

        Args:
            agent_id: The agent.
            prefix: Only keys with this prefix.
            namespace: Overrides the transaction's namespace.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.

        Returns:
            The keys in bytewise order.

        Raises:
            TooLargeError: The transaction has read more than 64 ranges.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        return self._session.run(
            reading.list_keys, self, agent_id, prefix, namespace, limit, reverse, after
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
        type: Any = None,
    ) -> list[StateResult]:
        """Read all keys with a prefix and their values. The commit checks them as for `list_keys`.

        Args:
            agent_id: The agent.
            prefix: The key prefix; "" means all keys.
            namespace: Overrides the transaction's namespace.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.
            type: Validate each record's value and convert it to this type, as `get` does.

        Returns:
            The records in bytewise order of their keys.

        Raises:
            TypeMismatchError: A value is not valid for `type`.
            TooLargeError: The transaction has read more than 64 ranges.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        records = self._session.run(
            reading.scan, self, agent_id, prefix, namespace, limit, reverse, after
        )
        return typed_records(records, type, agent_id)

    def search(
        self,
        agent_id: str,
        query: str,
        *,
        prefix: str = "",
        limit: int = 10,
        embedder: Embedder | None = None,
        mode: SearchMode | None = None,
        where: Mapping[str, Any] | Callable[[StateResult], object] | None = None,
        text: Callable[[StateResult], str | None] | None = None,
        namespace: str | None = None,
    ) -> list[SearchHit]:
        """Search the transaction's snapshot, as the client's `search` does.

        A hit that the transaction has deleted is omitted, and one that it has put has the new
        value. Its new keys are not found.

        The hits appear in `explain`. One that the transaction then puts or deletes must be
        unchanged at the commit. To require that of another hit, `get` it.

        Args:
            agent_id: The agent.
            query: Any text.
            prefix: Search only the keys with this prefix.
            limit: The maximum number of hits.
            embedder: The model whose vectors to compare with the query's.
            mode: "keyword", "semantic" or "hybrid".
            where: Conditions as in `query`, or a function. A hit that the transaction has put must
                pass with both its stored and its new value.
            text: Maps a record to its searchable text.
            namespace: Overrides the transaction's namespace.

        Returns:
            The hits, best first.

        Raises:
            EmbeddingError: The embedder failed on the query. The transaction stays usable.
        """
        scope = self.namespace if namespace is None else namespace, agent_id
        selects = where_function(where)
        request = Search(
            *scope, query, prefix, limit, embedder, mode, text, selects, verified=self._verified
        )
        return self._session.run(reading.search, self, request)

    def commit(self) -> int:
        """Commit the transaction, and wait until it is durable on a quorum.

        Returns:
            The commit_ts.

        Raises:
            ConflictError: A precondition failed, or something that was read has changed. Nothing
                was written; begin a new transaction.
            AlreadyCommittedError: Its idempotency key has committed, and it read something, or the
                first results were erased or trimmed. Nothing was written.
            IdempotencyKeyError: Its idempotency key was used by a commit with different writes.
                Nothing was written.
            TransactionAbortedError: Nothing was written; `cause` is the reason. If that is an
                UnavailableError, you can call `commit` again.
            OutcomeUnknownError: It may have committed. Call `commit` again to find out; that never
                writes twice.
            TransactionError: It has already ended or expired, a lease or claim prevents it, or an
                increment failed. This call wrote nothing.
        """
        return self._session.run(sending.commit, self)

    def __enter__(self) -> Self:
        if self._is_applications:
            self._follow(self._session.config)
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if self._followed is not None:
            self._stop_following()
        if error is not None:
            self._abort_on_error()
        elif self._is_unfinished():
            self.commit()
