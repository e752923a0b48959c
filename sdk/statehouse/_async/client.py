"""The client, and the two views that wrap it: claims and point-in-time reads."""

from __future__ import annotations

import math
import os
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from os import PathLike
from typing import Any, Final, Literal, Self, TypeVar, Unpack, overload

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse import config
from statehouse._async.auth import AsyncAuth
from statehouse._async.cluster import AsyncCluster
from statehouse._async.effects import STATE_METADATA, Action, EffectStore, OnUnknown
from statehouse._async.leases import AsyncLease
from statehouse._async.subscription import AsyncSubscription
from statehouse._async.transaction import AsyncTransaction
from statehouse._calls import (
    cluster,
    erasure,
    forks,
    history,
    impact,
    labels,
    leases,
    managed,
    merging,
    reads,
    replay,
    retention,
    search,
    subscription,
)
from statehouse._calls.backfill import BackfillJob
from statehouse._calls.managed import (
    CHECKPOINTS,
    PENDING_WRITES,
    check_erasable,
    check_erasable_before,
    check_no_references,
    check_unmanaged,
)
from statehouse._calls.transaction import BaseTransaction, committed
from statehouse._merge.three_way import Choices
from statehouse._search.embedder import Embedder
from statehouse._session.drivers import AsyncSession, open_session
from statehouse._session.retry import TRANSACT_ATTEMPTS, ConflictRetry
from statehouse._values import callbacks
from statehouse._values.converter import Default, Value, from_json
from statehouse._values.embedding import Embedded
from statehouse._wire import commits, requests
from statehouse._wire.requests import (
    Request,
    checked_name,
    checked_number,
    checked_us,
    checked_wait_s,
)
from statehouse.errors import (
    ConflictError,
    CursorMovedError,
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
)
from statehouse.limits import METADATA_CAUSES_MAX
from statehouse.models.activity import Activity, RecentAgents, RecentRuns
from statehouse.models.diff import Diff
from statehouse.models.effects import BEGUN, Effect
from statehouse.models.events import (
    ErasureChange,
    MetadataFields,
    Progress,
    ReplayEvent,
    RuleChange,
    TransactionFields,
    WriteFields,
    format_event_pretty,
    format_event_verbose,
)
from statehouse.models.explanation import Explanation
from statehouse.models.history import (
    Cursor,
    ForkPoint,
    Head,
    KeyBlame,
    KeyVersion,
    Label,
    Lineage,
    Verification,
)
from statehouse.models.impact import Impact
from statehouse.models.leases import HeldLease, LeaseHolder
from statehouse.models.merge import Merge, Resolver, Strategy
from statehouse.models.retention import ErasureStatus, RetentionPreview, RetentionRule
from statehouse.models.search import Backfill, SearchHit, SearchMode
from statehouse.models.state import At, Get, Scan, Snapshot, StateResult

Result = TypeVar("Result")

_MAX_AGE_US_MAX: Final = 10**18

_EFFECT_TTL_S_MAX: Final = 10.0
"""After a crash, the next owner of a claim waits at most this long for an effect's lease."""


class AsyncStatehouse:
    """The asyncio client for a Statehouse cluster.

    Create one and share it among all tasks. It connects on the first call, finds
    the leader, and retries during a failover without ever applying a write twice.

    - Write one key with `put`, `delete`, `create`, `increment` or `append`.
    - Write several keys atomically with `begin_transaction`, or read and write with `transact`.
    - Read with `get`, `get_state`, `scan_prefix` or `snapshot`. Pass `at=` to read the past.
    - Inspect history with `replay`, `history`, `explain` and `diff`.
    - Branch with `fork` and `merge`.
    - Administer the cluster through `auth` and `cluster`.

    Each commit has a commit_ts: its sequence number in the cluster. A *point* in history is a
    commit_ts, a timezone-aware datetime, or a label of the agent. Reads are linearizable unless you
    pass `stale=True`.

    Besides the errors that it lists, any method that contacts the cluster can raise
    InvalidRequestError for a bad argument, PermissionDeniedError, or UnavailableError. When a
    transaction fails for such a reason, it is the `cause` of a TransactionError. Methods that
    return an iterator send their request, and raise these errors, during iteration.

    Example:
        ```python
        async with AsyncStatehouse() as client:
            await client.put("scout", "goal", {"find": "water"}, reason="user request")
            assert await client.get("scout", "goal") == {"find": "water"}
        ```
    """

    def __init__(
        self,
        url: str | PathLike[str] | Sequence[str] | None = None,
        namespace: str | None = None,
        timeout: float | timedelta | None = None,
        *,
        credentials: str | PathLike[str] | None = None,
        tracing: config.Tracing | None = None,
        search_cache_bytes: int = config.DEFAULT_SEARCH_CACHE_BYTES,
    ) -> None:
        """Configure the client, without connecting.

        Args:
            url: A `host:port`, or several in a list or separated by commas. One live node is enough
                to discover the others. Or a data directory, for embedded mode: a `Path`, or a
                string that starts with `./`, `../`, `/` or `~/`. Defaults to STATEHOUSE_URL, then
                to the URL in the credentials, then to localhost:50051.
            namespace: The default for all calls. Defaults to STATEHOUSE_NAMESPACE, then to
                "default".
            timeout: The deadline of each call including its retries, in seconds or as a timedelta.
                Defaults to STATEHOUSE_TIMEOUT, then to 30 seconds.
            credentials: The path of a credentials file from `statehousectl`, which enables TLS.
                Defaults to STATEHOUSE_CREDENTIALS; "" means none.
            tracing: Emit OpenTelemetry spans. With "links", emit none, and only store the current
                span in each commit. Defaults to STATEHOUSE_TRACING, then to False.
            search_cache_bytes: The memory that the indexes of `search` may keep between calls.
                Defaults to 512 MiB; 0 keeps none.

        Raises:
            InvalidRequestError: A setting is invalid.
        """
        self._config = config.resolve(
            url, namespace, timeout, os.environ, credentials, tracing, search_cache_bytes
        )
        self._session = open_session(AsyncSession, self._config)
        self.auth = AsyncAuth(self._session, self._config)
        """Users, roles, tokens and certificate revocation."""
        self.cluster = AsyncCluster(self._session)
        """Node status, membership, leadership and backups."""

    @property
    def namespace(self) -> str:
        """The default namespace of this client."""
        return self._config.namespace

    @property
    def timeout(self) -> float:
        """The deadline of each call including its retries, in seconds."""
        return self._config.timeout_s

    async def health(self) -> str:
        """Check that a node is serving and knows a leader.

        Returns:
            The string "ok".

        Raises:
            ConnectionError: No node is reachable, or none became ready within about 5 seconds.
        """
        return await self._session.run(cluster.health)

    async def version(self) -> tuple[str, str]:
        """Return the server version of one node.

        Returns:
            The version and the git commit hash.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        status = await self.cluster.status()
        return status.version, status.git_sha

    async def close(self) -> None:
        """Close all connections. Calls in flight in other tasks fail.

        The last client of a data directory also waits until its node has exited.
        """
        await self._session.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<AsyncStatehouse {','.join(self._config.endpoints)} namespace={self.namespace!r}>"

    # -- Reads ------------------------------------------------------------------------------------

    @overload
    async def get(
        self,
        agent_id: str,
        key: str,
        *,
        type: type[Value],
        at: At | None = None,
        namespace: str | None = None,
        stale: bool = False,
        verified: bool | Head = False,
    ) -> Value | None: ...
    @overload
    async def get(
        self,
        agent_id: str,
        key: str,
        default: Default,
        *,
        type: type[Value],
        at: At | None = None,
        namespace: str | None = None,
        stale: bool = False,
        verified: bool | Head = False,
    ) -> Value | Default: ...
    @overload
    async def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        type: Any = None,
        at: At | None = None,
        namespace: str | None = None,
        stale: bool = False,
        verified: bool | Head = False,
    ) -> Any: ...
    async def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        type: Any = None,
        at: At | None = None,
        namespace: str | None = None,
        stale: bool = False,
        verified: bool | Head = False,
    ) -> Any:
        """Read the value of a key.

        Args:
            agent_id: The agent.
            key: The key.
            default: Returned if the key has no value.
            type: Validate the value and return it as this type, such as `Order` or `list[Order]`.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            The value, or `default`. Use `get_state` to get the version as well.

        Raises:
            TypeMismatchError: The value is not valid for `type`.
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.

        Example:
            ```python
            first = await client.put("scout", "mood", "calm")
            await client.put("scout", "mood", "curious")
            assert await client.get("scout", "mood") == "curious"
            assert await client.get("scout", "mood", at=first) == "calm"
            assert await client.get("scout", "steps", default=0) == 0
            ```
        """
        result = await self.get_state(
            agent_id, key, namespace, at=at, stale=stale, verified=verified
        )
        if type is not None and result.exists:
            return from_json(result.value, type, f"key {key!r} of agent {agent_id!r}")
        return result.value if result.exists else default

    async def get_state(
        self,
        agent_id: str,
        key: str,
        namespace: str | None = None,
        *,
        at: At | None = None,
        version: int | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> StateResult:
        """Read a key with its version and commit.

        Args:
            agent_id: The agent.
            key: The key.
            namespace: Overrides the client's namespace.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            version: Read this version of the key; versions start at 1. Not allowed with `at`.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            The record. If the key is missing or deleted, `exists` is False.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.

        Example:
            ```python
            commit_ts = await client.put("scout", "mood", "calm")
            record = await client.get_state("scout", "mood")
            assert (record.value, record.version, record.commit_ts) == ("calm", 1, commit_ts)
            ```
        """
        if at is None and version is None and not (stale or verified) and preview_bytes is None:
            # Fast path: the most common read builds no protobuf message.
            namespace = self.namespace if namespace is None else namespace
            address = commits.key_address(namespace, agent_id, key)
            return await self._session.run(reads.get_by_address, address, key, None)
        fields: dict[str, Any] = {"agent_id": agent_id, "key": key, "at": at, "version": version}
        fields |= {"preview_bytes": preview_bytes, "verified": verified}
        request = self._request(state.GetRequest, namespace, stale=stale, **fields)
        if version == 0:
            return StateResult(None, 0, 0, False, key)
        return await self._session.run(reads.get, request)

    async def get_state_at_version(
        self, agent_id: str, key: str, version: int, namespace: str | None = None
    ) -> StateResult:
        """Read one version of a key. The v1 form of `get_state(version=...)`.

        Args:
            agent_id: The agent.
            key: The key.
            version: The version; versions start at 1.
            namespace: Overrides the client's namespace.

        Returns:
            The record. If there is no such version, or it is a tombstone, `exists` is False.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self.get_state(agent_id, key, namespace, version=version)

    async def read_state_at(
        self, agent_id: str, key: str, at: At, *, namespace: str | None = None
    ) -> StateResult:
        """Read a key at a point in history. An alias of `get_state(at=...)`.

        Args:
            agent_id: The agent.
            key: The key.
            at: A commit_ts, timezone-aware datetime or label.
            namespace: Overrides the client's namespace.

        Returns:
            The record. If the key had no value then, `exists` is False.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
        """
        return await self.get_state(agent_id, key, namespace, at=at)

    async def get_many(
        self,
        agent_id: str,
        keys: Iterable[str],
        *,
        namespace: str | None = None,
        at: At | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> dict[str, StateResult]:
        """Read several keys of an agent from one snapshot.

        Args:
            agent_id: The agent.
            keys: At most 1,024 keys.
            namespace: Overrides the client's namespace.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            A record for each key, including missing ones, in the given order.

        Raises:
            TooLargeError: There are too many keys.
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        fields: dict[str, Any] = {"agent_id": agent_id, "keys": keys, "at": at}
        fields |= {"preview_bytes": preview_bytes, "verified": verified}
        request = self._request(state.GetManyRequest, namespace, stale=stale, **fields)
        results = await self._session.run(reads.get_many, request) if request.keys else []
        return dict(zip(request.keys, results, strict=True))

    async def list_keys(
        self,
        agent_id: str,
        *,
        namespace: str | None = None,
        prefix: str = "",
        at: At | None = None,
        stale: bool = False,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        verified: bool | Head = False,
    ) -> list[str]:
        """List the keys of an agent that have a value, from one snapshot.

        Args:
            agent_id: The agent.
            namespace: Overrides the client's namespace.
            prefix: Only keys with this prefix.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            The keys in bytewise order.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        page = requests.page(prefix, limit, after, reverse)
        fields: dict[str, Any] = {"agent_id": agent_id, "prefix": prefix, "at": at}
        fields |= {"page": page, "verified": verified}
        request = self._request(state.ListKeysRequest, namespace, stale=stale, **fields)
        return await self._session.run(reads.items, request, "keys")

    async def scan_prefix(
        self,
        agent_id: str,
        prefix: str,
        namespace: str | None = None,
        *,
        at: At | None = None,
        stale: bool = False,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> list[StateResult]:
        """Read all keys with a prefix and their values, from one snapshot.

        To paginate over one snapshot, pass the `key` of the last record as `after`, and its
        `served_at` as `at`.

        Args:
            agent_id: The agent.
            prefix: The key prefix; "" means all keys.
            namespace: Overrides the client's namespace.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            The records in bytewise order of their keys.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.

        Example:
            ```python
            for step in range(3):
                await client.put("scout", f"step/{step}", step)
            page = await client.scan_prefix("scout", "step/", limit=2)
            last = page[-1]
            rest = await client.scan_prefix("scout", "step/", after=last.key, at=last.served_at)
            assert [record.value for record in page + rest] == [0, 1, 2]
            ```
        """
        page = requests.page(prefix, limit, after, reverse)
        fields: dict[str, Any] = {"agent_id": agent_id, "prefix": prefix, "at": at, "page": page}
        fields |= {"preview_bytes": preview_bytes, "verified": verified}
        request = self._request(state.ScanRequest, namespace, stale=stale, **fields)
        return (await self._session.run(reads.scan, request))[0]

    async def read(
        self,
        *queries: Get | Scan,
        at: int | datetime | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> list[Any]:
        """Run several reads, across agents, in one request and from one snapshot.

        Args:
            *queries: At most 1,024 `Get` and `Scan` queries.
            at: Read at this commit_ts or timezone-aware datetime. Defaults to now. A query's own
                `at` takes precedence.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            One item per query: a `StateResult` for a `Get`, and a list of them for a `Scan`.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        messages = [requests.query(self._namespace(query.namespace), query) for query in queries]
        options = {"at": at, "preview_bytes": preview_bytes, "verified": verified}
        request = requests.build(state.ReadManyRequest, queries=messages, stale=stale, **options)
        return (await self._session.run(reads.read_many, request))[0] if queries else []

    async def snapshot(
        self,
        agent_id: str,
        at: At | None = None,
        *,
        namespace: str | None = None,
        stale: bool = False,
        verified: bool | Head = False,
    ) -> Snapshot:
        """Read the entire state of an agent.

        Args:
            agent_id: The agent.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            All keys that have a value, and the commit_ts at which they were read.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        request = self._request(
            state.ScanRequest, namespace, stale=stale, agent_id=agent_id, at=at, verified=verified
        )
        results, commit_ts = await self._session.run(reads.scan, request)
        records = {result.key: result for result in results}
        return Snapshot(request.namespace, agent_id, commit_ts, records)

    async def list_agents(
        self,
        *,
        namespace: str | None = None,
        prefix: str = "",
        stale: bool = False,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        live: bool = False,
        removed: bool = False,
    ) -> list[str]:
        """List the agents that have been written to in a namespace.

        Args:
            namespace: Overrides the client's namespace.
            prefix: Only agent ids with this prefix.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this agent id: the last one of the previous page.
            live: Only agents that currently have at least one value.
            removed: List the removed agents whose ids have not been reused instead. Their history
                can still be read and erased.

        Returns:
            The agent ids in bytewise order.

        Raises:
            InvalidRequestError: Both `live` and `removed` are set.
        """
        if live and removed:
            raise InvalidRequestError("live and removed are mutually exclusive")
        page = requests.page(prefix, limit, after, reverse)
        fields = {"prefix": prefix, "page": page, "live": live, "removed": removed}
        request = self._request(state.ListAgentsRequest, namespace, stale=stale, **fields)
        return await self._session.run(reads.items, request, "agents")

    async def list_namespaces(self, *, stale: bool = False) -> list[str]:
        """List the namespaces that have been written to.

        Args:
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            The names in bytewise order.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = requests.build(state.ListNamespacesRequest, stale=stale)
        return await self._session.run(reads.items, request, "namespaces")

    async def as_of(
        self,
        at: At | None,
        agent_id: str | None = None,
        *,
        namespace: str | None = None,
        stale: bool = False,
    ) -> AsyncAsOf:
        """Return a read-only view that is pinned to a point in history.

        Args:
            at: A commit_ts, timezone-aware datetime or label; None means now.
            agent_id: The agent that owns the label, if `at` is one.
            namespace: Overrides the client's namespace.
            stale: Allow any node to serve this call and the view's reads. Needs no quorum.

        Returns:
            The view.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.

        Example:
            ```python
            await client.put("scout", "mood", "calm")
            view = await client.as_of(None)
            await client.put("scout", "mood", "curious")
            assert await view.get("scout", "mood") == "calm"
            ```
        """
        namespace = self._namespace(namespace)
        request = requests.resolve(namespace, agent_id, at, stale=stale)
        head = await self._session.run(history.resolve, request)
        return AsyncAsOf(self, head, namespace, stale=stale)

    # -- Search -----------------------------------------------------------------------------------

    async def search(
        self,
        agent_id: str,
        query: str,
        *,
        prefix: str = "",
        at: At | None = None,
        limit: int = 10,
        embedder: Embedder | None = None,
        mode: SearchMode | None = None,
        where: Callable[[StateResult], object] | None = None,
        text: Callable[[StateResult], str | None] | None = None,
        distinct: Callable[[StateResult], Hashable] | None = None,
        namespace: str | None = None,
        verified: bool | Head = False,
    ) -> list[SearchHit]:
        """Find the records of an agent that best match a query, now or at any point in history.

        The same state gives the same hits and scores. The first search of a prefix scans it into an
        index in this process, and later ones read only what has changed.

        Args:
            agent_id: The agent.
            query: Any text. It has no operators, and a blank one matches nothing.
            prefix: Search only the keys with this prefix.
            at: A commit_ts, timezone-aware datetime or label. Defaults to now.
            limit: The maximum number of hits.
            embedder: The model whose vectors to compare with the query's.
            mode: "keyword", "semantic" or "hybrid". Defaults to "hybrid" with an embedder, and to
                "keyword" without one. Only "semantic" omits the records without a vector.
            where: A filter on the matching records, applied before `limit`. It must not search.
            text: Maps a record to its searchable text, or to None to leave it out. Defaults to the
                key and the value's field names, strings and numbers. The index is cached per
                function, so pass the same pure function each time.
            distinct: Maps a record to a deduplication key. Of the records with the same key, only
                the last written can be a hit. As with `text`, pass the same pure function.
            namespace: Overrides the client's namespace.
            verified: Have the node verify the hits, as in `get_state`.

        Returns:
            The hits, best first, and those with equal scores in key order.

        Raises:
            EmbeddingError: The embedder failed on the query.
            TrimmedError: Retention has removed the state at that point.
        """
        scope = self._namespace(namespace), agent_id
        request = search.Search(
            *scope, query, prefix, limit, embedder, mode, text, where, distinct, verified
        )
        return (await self._session.run(search.search, request, at))[0]

    async def backfill_embeddings(
        self,
        agent_id: str,
        embedder: Embedder,
        *,
        prefix: str = "",
        on_progress: Callable[[Backfill], object] | None = None,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> Backfill:
        """Embed the records that have no embedding from this model, replacing any other model's.

        Each such record gets a new version with the same value and expiry time. Concurrent writes
        are never overwritten. If the backfill is interrupted, call it again to resume.

        Args:
            agent_id: The agent.
            embedder: The model.
            prefix: Only keys with this prefix.
            on_progress: Called after each batch of records.
            namespace: Overrides the client's namespace.
            **metadata: The metadata of its commits, as in `begin_transaction`.

        Returns:
            The final counts.

        Raises:
            EmbeddingError: The embedder failed. Earlier batches stay committed.
            ManagedKeyError: The keys belong to an integration. Nothing was written.
        """
        search.check_embedder(embedder)
        metadata.setdefault("reason", "embedding backfill")
        encoded = requests.metadata(**metadata)
        scope = self._namespace(namespace), agent_id, prefix
        job = BackfillJob(*scope, embedder, encoded, partial(datetime.now, UTC))
        callbacks.check_function(on_progress, "on_progress")
        return await self._session.run(job.run, on_progress)

    # -- Writes and transactions ------------------------------------------------------------------

    async def put(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        namespace: str | None = None,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> int:
        """Write one key and commit.

        Args:
            agent_id: The agent that owns the key. Its first write creates it.
            key: At most 1,024 bytes of UTF-8.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 1 MiB encoded.
            namespace: Overrides the client's namespace.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts. Pass it as `at=` to read this state later.

        Raises:
            InvalidRequestError: A name, the value or `ttl` is invalid or too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            commit_ts = await client.put("scout", "goal", {"find": "water"}, reason="user request")
            await client.put("scout", "seen/fox", True, ttl=3600, caused_by=commit_ts)
            ```
        """
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.put(agent_id, key, value, ttl=ttl)
        return tx.commit_ts

    async def delete(
        self,
        agent_id: str,
        key: str,
        *,
        namespace: str | None = None,
        **metadata: Unpack[WriteFields],
    ) -> int:
        """Delete one key and commit. Its earlier versions stay in history; see `erase`.

        Args:
            agent_id: The agent.
            key: The key.
            namespace: Overrides the client's namespace.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts.

        Raises:
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.delete(agent_id, key)
        return tx.commit_ts

    async def append(
        self,
        agent_id: str,
        prefix: str,
        value: Any,
        *,
        namespace: str | None = None,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> str:
        """Write a value to a new key that sorts after all earlier appends to the prefix.

        Args:
            agent_id: The agent.
            prefix: The start of the new key; not empty. The commit adds a sequence number to it.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 1 MiB encoded.
            namespace: Overrides the client's namespace.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The new key.

        Raises:
            InvalidRequestError: A name, the value or `ttl` is invalid or too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            first = await client.append("scout", "log/", "left the camp")
            second = await client.append("scout", "log/", "found water")
            assert await client.list_keys("scout", prefix="log/") == [first, second]
            ```
        """
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.append(agent_id, prefix, value, ttl=ttl)
        return str(tx.results[0])

    async def increment(
        self,
        agent_id: str,
        key: str,
        amount: int = 1,
        *,
        namespace: str | None = None,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> int:
        """Atomically add to a 64-bit counter. A missing key starts at 0.

        Args:
            agent_id: The agent.
            key: The key.
            amount: A signed 64-bit integer.
            namespace: Overrides the client's namespace.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The new value.

        Raises:
            NotAnIntegerError: The current or the new value is not a signed 64-bit integer. Nothing
                was written.
            NotFoundError: It committed, but the key was erased before a retry could get the result.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            assert await client.increment("scout", "steps") == 1
            assert await client.increment("scout", "steps", 10) == 11
            ```
        """
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.increment(agent_id, key, amount, ttl=ttl)
        if tx.results[0] is None:
            raise NotFoundError(
                f"the increment of key {key!r} committed at commit_ts {tx.commit_ts}, but its "
                "result was erased before the response arrived; do not repeat it"
            )
        return int(tx.results[0])

    async def create(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        namespace: str | None = None,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> bool:
        """Write a key only if it has no value.

        Args:
            agent_id: The agent.
            key: The key.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 1 MiB encoded.
            namespace: Overrides the client's namespace.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            True if the value was written, False if the key already had one.

        Raises:
            InvalidRequestError: A name, the value or `ttl` is invalid or too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            assert await client.create("scout", "name", "Ada")
            assert not await client.create("scout", "name", "Bob")
            ```
        """
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.create(agent_id, key, value, ttl=ttl)
        return bool(tx.results[0])

    def begin_transaction(
        self,
        timeout_ms: int | None = None,
        namespace: str | None = None,
        *,
        timeout: float | timedelta | None = None,
        actor: str = "",
        reason: str = "",
        run_id: str = "",
        tool_call_id: str = "",
        caused_by: int | Sequence[int] = (),
        extra: Mapping[str, str] | None = None,
        verified: bool = False,
        idempotency_key: str | None = None,
    ) -> AsyncTransaction:
        """Start a transaction. Nothing is sent until it reads or commits.

        Use it as a context manager to commit at the end of the block, or to abort on an exception.
        To retry on conflicts, use `transact`.

        Args:
            timeout_ms: The v1 form of `timeout`, in milliseconds.
            namespace: Overrides the client's namespace.
            timeout: The transaction expires after this long, in seconds or as a timedelta. By
                default it does not expire.
            actor: Who makes the change. Free text that is not authenticated.
            reason: Why the change is made.
            run_id: The run that the change belongs to.
            tool_call_id: The tool call that makes the change.
            caused_by: The commit_ts of one, or up to 64, earlier commits that led to this one.
            extra: Arbitrary string pairs. All metadata together is limited to 16 KiB.
            verified: Check everything that the transaction reads against the hash chain.
            idempotency_key: Commit at most once with this key in the namespace, from any process.
                A retry sees the original transaction's snapshot, writes nothing, and gets its
                commit_ts and results. With different writes, `commit` raises an
                IdempotencyKeyError.

        Returns:
            The open transaction.

        Raises:
            InvalidRequestError: An argument is invalid, or both timeouts are given.

        Example:
            ```python
            async with client.begin_transaction(actor="planner", reason="new plan") as tx:
                tx.put("scout", "goal", "water")
                tx.delete("scout", "route")
            assert await client.get("scout", "goal", at=tx.commit_ts) == "water"
            ```
        """
        if timeout is not None:
            if timeout_ms is not None:
                raise InvalidRequestError("pass timeout or timeout_ms, not both")
            timeout_ms = math.ceil(1000 * checked_wait_s(timeout))
        metadata = requests.metadata(actor, reason, run_id, tool_call_id, caused_by, extra)
        return AsyncTransaction(
            self._session,
            self._namespace(namespace),
            timeout_ms,
            metadata,
            verified,
            idempotency_key,
        )

    async def transact(
        self,
        fn: Callable[[AsyncTransaction], Awaitable[Result]],
        *,
        attempts: int = TRANSACT_ATTEMPTS,
        timeout: float | timedelta | None = None,
        namespace: str | None = None,
        **metadata: Unpack[TransactionFields],
    ) -> Result:
        """Run a function in a transaction and commit, retrying on conflicts.

        This is optimistic concurrency control: the commit fails if anything that was read through
        the transaction has changed, and `fn` runs again in a new transaction. It must therefore
        have no side effects.

        Args:
            fn: An async function that takes the transaction.
            attempts: The maximum number of times to run `fn`.
            timeout: Stop retrying after this long, in seconds or as a timedelta. Defaults to the
                client's timeout.
            namespace: Overrides the client's namespace.
            **metadata: Passed to `begin_transaction`.

        Returns:
            What `fn` returned in the attempt that committed.

        Raises:
            ConflictError: The attempts or the time ran out. A CursorMovedError is never retried.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            async def spend(tx):
                budget = await tx.get("scout", "budget", default=10)
                tx.put("scout", "budget", budget - 1)
                return budget - 1

            assert await client.transact(spend) == 9
            ```
        """
        timeout_s = self.timeout if timeout is None else checked_wait_s(timeout)
        callbacks.check_function(fn, "fn", is_awaited=not self._session.is_blocking)
        retry = ConflictRetry(attempts, time.monotonic() + timeout_s)
        while True:
            try:
                async with self.begin_transaction(namespace=namespace, **metadata) as tx:
                    result = await self._session.result_of(fn(tx))
                    callbacks.checked_result(result, "fn")
                return result
            except CursorMovedError:
                raise  # Retrying cannot help: the subscription's position is out of date.
            except ConflictError:
                pause_s = retry.pause_s(time.monotonic(), self._session.jitter())
                if pause_s is None:
                    raise
            await self._session.pause(pause_s)

    # -- Undo -------------------------------------------------------------------------------------

    async def revert(
        self,
        agent_id: str,
        commit_ts: int,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Undo one commit's changes to an agent's keys, in a new commit.

        A restored value that had a TTL gets the full TTL again.

        Args:
            agent_id: The agent.
            commit_ts: The commit to undo.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the reverting commit.

        Raises:
            ConflictError: One of the keys has changed since that commit; the error lists them.
            InvalidRequestError: The commit wrote no key of this agent, or an old value was erased.
            ManagedKeyError: It would corrupt an integration's data.
            HistoryRewrittenError: Verification failed.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            await client.put("scout", "limit", 100)
            mistake = await client.put("scout", "limit", 1000)
            await client.revert("scout", mistake)
            assert await client.get("scout", "limit") == 100
            ```
        """
        return await self._revert(agent_id, commit_ts, namespace, metadata)

    async def rollback(
        self,
        agent_id: str,
        at: At,
        *,
        prefix: str = "",
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int | None:
        """Reset an agent's keys to their values at an earlier point, in a new commit.

        History is not rewritten. A restored value that had a TTL gets the full TTL again.

        Args:
            agent_id: The agent.
            at: The commit_ts, timezone-aware datetime or label to return to.
            prefix: Only keys with this prefix.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the new commit, or None if nothing differed.

        Raises:
            ConflictError: A key with the prefix was written concurrently.
            InvalidRequestError: `at` is invalid, an old value was erased or trimmed, or the changes
                do not fit in one transaction.
            ManagedKeyError: It would corrupt an integration's data.
            HistoryRewrittenError: Verification failed.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            good = await client.put("scout", "goal", "water")
            await client.put("scout", "detour", "cave")
            await client.rollback("scout", good)
            assert await client.list_keys("scout") == ["goal"]
            ```
        """
        return await self._rollback(agent_id, at, prefix, namespace, metadata)

    async def _revert(
        self,
        agent_id: str,
        commit_ts: int,
        namespace: str | None,
        metadata: Mapping[str, Any],
        claim: HeldLease | None = None,
    ) -> int:
        versions: dict[str, int] = {}
        causes = {commit_ts}
        async for event in self.replay(
            agent_id, commit_ts, commit_ts, namespace, with_before=True, preview_bytes=0
        ):
            versions = {op.key: op.version for op in event.operations if op.system_change is None}
            causes |= {op.before.commit_ts for op in event.operations if op.before is not None}
        if not versions:
            raise InvalidRequestError(
                f"commit {commit_ts} wrote no key of agent {agent_id!r}; check with `replay`"
            )
        check_unmanaged("revert", agent_id, versions)
        reason = metadata.get("reason") or f"revert of commit {commit_ts}"
        metadata = {"caused_by": _latest_causes(causes), **metadata, "reason": reason}
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            if claim is not None:
                tx.require(claim)
            # Erasing a deleted key creates no new version. This range read detects such an erasure.
            await tx.list_keys(agent_id, prefix=min(versions), limit=1)
            before = await self.get_many(
                agent_id, versions, namespace=namespace, at=commit_ts - 1, verified=True
            )
            current = await self.get_many(agent_id, versions, namespace=namespace, preview_bytes=0)
            for key, version in versions.items():
                if current[key].version == version and current[key].commit_ts != commit_ts:
                    # The agent was removed, and a fork with its id inherited the same version
                    # number. This condition fails because of the removal.
                    tx.require(agent_id, key, unchanged_since=commit_ts)
                else:
                    tx.require(agent_id, key, version=version)
            check_no_references("revert", agent_id, {k: row.value for k, row in before.items()})
            advice = "write the correct values directly"
            await self._write_back(tx, agent_id, before, commit_ts - 1, advice)
        return tx.commit_ts

    async def _rollback(
        self,
        agent_id: str,
        at: At,
        prefix: str,
        namespace: str | None,
        metadata: Mapping[str, Any],
        claim: HeldLease | None = None,
    ) -> int | None:
        diff = await self.diff(agent_id, at, prefix=prefix, namespace=namespace)
        if not diff:
            return None
        keys = [change.key for change in diff.keys]
        operation: managed.Operation = "partial rollback" if prefix else "rollback"
        check_unmanaged(operation, agent_id, keys)
        causes = {change.before.commit_ts for change in diff.keys if change.before is not None}
        reason = metadata.get("reason") or f"rollback to commit {diff.a}"
        metadata = {"caused_by": _latest_causes(causes), **metadata, "reason": reason}
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            if claim is not None:
                tx.require(claim)
            # This also guards against concurrent writes to keys that did not differ or exist.
            tx._require_unwritten(agent_id, prefix, diff.b)
            before = await self.get_many(
                agent_id, keys, namespace=namespace, at=diff.a, verified=True
            )
            check_no_references(operation, agent_id, {k: row.value for k, row in before.items()})
            advice = "exclude the key with prefix=, or delete it first"
            await self._write_back(tx, agent_id, before, diff.a, advice)
        return tx.commit_ts

    async def _write_back(
        self,
        tx: AsyncTransaction,
        agent_id: str,
        before: dict[str, StateResult],
        at: int,
        advice: str,
    ) -> None:
        """Buffer writes that restore the records read at `at`, with their original TTLs.

        Callers read the records with `verified=True`, so that data that was tampered with on disk
        never becomes a valid commit. `advice` ends the error message for an erased value.
        """
        if erased_keys := [key for key, record in before.items() if record.erased]:
            raise InvalidRequestError(
                f"the value of key {erased_keys[0]!r} at commit {at} was erased and cannot be "
                f"restored; {advice}"
            )
        live_keys = [key for key, record in before.items() if record.exists]
        ttls: dict[str, timedelta] = {}
        if live_keys:
            fields = {"agent_id": agent_id, "keys": live_keys, "at": at, "preview_bytes": 0}
            request = self._request(state.GetManyRequest, tx.namespace, with_ttl=True, **fields)
            ttls = await self._session.run(reads.get_ttls, request)
        for key, record in before.items():
            if record.exists:
                tx.put(agent_id, key, Embedded(record.value, record.embedding), ttl=ttls.get(key))
            else:
                tx.delete(agent_id, key)

    # -- History ----------------------------------------------------------------------------------

    def replay(
        self,
        agent_id: str = "",
        start_ts: At | None = None,
        end_ts: At | None = None,
        namespace: str | None = None,
        *,
        limit: int | None = None,
        last: int | None = None,
        follow: bool = False,
        stale: bool = False,
        prefix: str = "",
        run_id: str = "",
        caused_by: int | None = None,
        with_proof: bool = False,
        with_reads: bool = False,
        with_before: bool = False,
        preview_bytes: int | None = None,
        everything: bool = False,
    ) -> AsyncIterator[ReplayEvent]:
        """Iterate over committed events in commit order.

        After a lost connection it resumes without gaps or duplicates.

        Args:
            agent_id: The agent; "" means the whole namespace.
            start_ts: The first point to include: a commit_ts, timezone-aware datetime or label.
            end_ts: The last point to include.
            namespace: Overrides the client's namespace.
            limit: Yield at most this many events.
            last: Start this many events before the end, like `tail -n`. Not allowed with `limit`.
            follow: Keep yielding new events indefinitely. Not allowed with `end_ts`, `limit`,
                `run_id` or `caused_by`.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            prefix: Only operations on keys with this prefix.
            run_id: Only events of this run.
            caused_by: Only events that name this commit_ts as a cause. Not allowed with `run_id`.
            with_proof: Include the input of each event's hash, for `check_events`.
            with_reads: Include what each transaction read.
            with_before: Include the previous record of each key.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.
            everything: Replay the whole cluster, including changes to users and roles. For admins
                only. Not allowed with `agent_id`, `namespace` or `run_id`.

        Yields:
            One event per transaction, with the operations that match.

        Raises:
            InvalidRequestError: Mutually exclusive arguments were passed.
            TrimmedError: Retention has removed events from `start_ts` on. Without `start_ts`, the
                replay starts at the oldest retained event.

        Example:
            ```python
            await client.put("scout", "goal", "water", reason="thirsty")
            async for event in client.replay("scout"):
                assert event.metadata.reason == "thirsty"
                assert [operation.key for operation in event.operations] == ["goal"]
            ```
        """
        request = requests.replay(
            self._namespace(namespace),
            agent_id,
            start_ts,
            end_ts,
            limit=limit,
            last=last,
            follow=follow,
            stale=stale,
            prefix=prefix,
            run_id=run_id,
            caused_by=caused_by,
            with_proof=with_proof,
            with_reads=with_reads,
            with_before=with_before,
            preview_bytes=preview_bytes,
        )
        if everything:
            requests.widen(request, agent_id, namespace)
        return self._session.iterate(replay.events, request)

    replay_events = replay
    """The v1 client's name for `replay`."""

    async def replay_pretty(
        self,
        agent_id: str = "",
        start_ts: At | None = None,
        end_ts: At | None = None,
        namespace: str | None = None,
        verbose: bool = False,
        *,
        limit: int | None = None,
        last: int | None = None,
        follow: bool = False,
    ) -> AsyncIterator[str]:
        """Iterate over committed events as human-readable text.

        Args:
            agent_id: The agent; "" means the whole namespace.
            start_ts: The first point to include: a commit_ts, timezone-aware datetime or label.
            end_ts: The last point to include.
            namespace: Overrides the client's namespace.
            verbose: Show complete values and transaction ids.
            limit: Yield at most this many events.
            last: Start this many events before the end, like `tail -n`. Not allowed with `limit`.
            follow: Keep yielding new events indefinitely. Not allowed with `end_ts` or `limit`.

        Yields:
            One string per operation.

        Raises:
            InvalidRequestError: Mutually exclusive arguments were passed.
            TrimmedError: Retention has removed events from `start_ts` on.
        """
        format_event = format_event_verbose if verbose else format_event_pretty
        async for event in self.replay(
            agent_id, start_ts, end_ts, namespace, limit=limit, last=last, follow=follow
        ):
            for line in format_event(event):
                yield line

    def history(
        self,
        agent_id: str,
        key: str,
        *,
        start_ts: At | None = None,
        end_ts: At | None = None,
        after_version: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
        namespace: str | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> AsyncIterator[KeyVersion]:
        """Iterate over the versions of a key, including tombstones.

        Versions that are committed during the iteration are not included. After a lost connection
        it resumes without gaps or duplicates.

        Args:
            agent_id: The agent.
            key: The key.
            start_ts: The first point to include: a commit_ts, timezone-aware datetime or label.
            end_ts: The last point to include.
            after_version: Start after this version: the last one of the previous page.
            reverse: Yield the newest version first.
            limit: Yield at most this many versions.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Yields:
            Each version with the commit that created it, oldest first by default.

        Raises:
            LabelNotFoundError: A bound is a label that the agent does not have.
            HistoryRewrittenError: Verification failed.

        Example:
            ```python
            await client.put("scout", "mood", "calm")
            await client.put("scout", "mood", "curious")
            values = [version.value async for version in client.history("scout", "mood")]
            assert values == ["calm", "curious"]
            ```
        """
        request = self._request(
            history_pb2.VersionsRequest,
            namespace,
            agent_id=agent_id,
            key=key,
            after_version=after_version,
            newest_first=reverse,
            limit=limit,
            stale=stale,
            preview_bytes=preview_bytes,
            verified=verified,
            **requests.span(start_ts, end_ts, limit),
        )
        return self._session.iterate(history.versions, request)

    async def blame(
        self,
        agent_id: str,
        at: At | None = None,
        *,
        prefix: str = "",
        fields: bool = True,
        namespace: str | None = None,
        stale: bool = False,
    ) -> list[KeyBlame]:
        """Find the commit that last set each key of an agent.

        Args:
            agent_id: The agent.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            prefix: Only keys with this prefix.
            fields: Also report the commit that set each top-level field of a JSON object.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            One entry for each key that has a value.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
        """
        request = self._request(
            history_pb2.BlameRequest,
            namespace,
            agent_id=agent_id,
            at=at,
            prefix=prefix,
            fields=fields,
            stale=stale,
        )
        return await self._session.run(reads.items, request, "keys")

    async def explain(
        self,
        agent_id: str,
        key: str,
        at: At | None = None,
        *,
        version: int | None = None,
        limit: int = 1000,
        namespace: str | None = None,
        stale: bool = False,
    ) -> Explanation:
        """Trace the provenance of a key's value.

        Starts at the commit that set the value, and recursively follows what each transaction read
        or observed, and the commits that it named as causes.

        Args:
            agent_id: The agent.
            key: The key.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            version: Explain this version of the key. Not allowed with `at`.
            limit: Include at most this many commits, nearest first.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            The graph of commits. Its `root` is None if the key was never written.

        Raises:
            InvalidRequestError: `version` or `limit` is 0.
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
        """
        _check_positive(version=version, limit=limit)
        fields = {"agent_id": agent_id, "key": key, "at": at, "version": version, "limit": limit}
        request = self._request(history_pb2.ExplainRequest, namespace, stale=stale, **fields)
        return await self._session.run(history.explain, request)

    async def impact(
        self,
        agent_id: str,
        key: str,
        version: int | None = None,
        *,
        last_version: int | None = None,
        limit: int | None = 100,
        after: int = 0,
        progress: Callable[[int, int], object] | None = None,
        namespace: str | None = None,
        stale: bool = False,
    ) -> Impact[ReplayEvent]:
        """Find the commits that read a version of a key: the reverse of `explain`.

        Scans the commits since that version was written, in all namespaces, and returns those that
        the caller may read. Reads through a fork that inherited the version count too.
        For the data of a framework, use `statehouse.conversations.impact`, which adds the steps.

        Args:
            agent_id: The agent.
            key: The key.
            version: Defaults to the latest.
            last_version: Also find the readers of the versions after `version`, up to this one.
            limit: The page size. None returns all readers.
            after: The `next` of the previous page.
            progress: Called during the scan with the number of commits scanned and the total.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            One page of commits, oldest first. The `reads` of each hold only the matching read.

        Raises:
            InvalidRequestError: `version` or `limit` is 0.
            NotFoundError: The key has no such version.
            PointOutOfRangeError: `after` is after the latest commit.

        Example:
            ```python
            await client.put("policy", "limit", 1000)
            async with client.begin_transaction() as tx:
                tx.put("clerk", "refund", await tx.get("policy", "limit"))
            impact = await client.impact("policy", "limit")
            assert [reader.commit_ts for reader in impact.readers] == [tx.commit_ts]
            ```
        """
        _check_positive(version=version, last_version=last_version, limit=limit)
        fields = {"agent_id": agent_id, "key": key, "after": after, "stale": stale}
        fields |= {"version": version, "last_version": last_version}
        request = self._request(history_pb2.ImpactRequest, namespace, **fields)
        callbacks.check_function(progress, "progress")
        return await self._session.run(impact.page, request, limit, progress)

    async def diff(
        self,
        agent_id: str,
        a: At | None = None,
        b: At | None = None,
        *,
        other: str | None = None,
        prefix: str = "",
        namespace: str | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
    ) -> Diff:
        """Compare an agent's state at two points, or the states of two agents.

        Args:
            agent_id: The agent.
            a: The point of the first state: a commit_ts, timezone-aware datetime or label. None
                means now.
            b: The point of the second state. None means now.
            other: Take the second state from this agent.
            prefix: Only keys with this prefix.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`,
                without comparing its fields.

        Returns:
            The keys that were added, removed or changed from `a` to `b`.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.

        Example:
            ```python
            before = await client.put("scout", "mood", "calm")
            await client.put("scout", "mood", "curious")
            diff = await client.diff("scout", before)
            assert [change.key for change in diff.changed] == ["mood"]
            ```
        """
        other = None if other is None else requests.checked_name(other, "other")
        fields = {"agent_id": agent_id, "a": a, "b": b, "other_agent_id": other, "prefix": prefix}
        fields["preview_bytes"] = preview_bytes
        request = self._request(history_pb2.DiffRequest, namespace, stale=stale, **fields)
        return await self._session.run(history.diff, request)

    async def label(
        self,
        agent_id: str,
        name: str,
        at: At | None = None,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Name a point in an agent's history, or move an existing label.

        Args:
            agent_id: The agent.
            name: The label. It must not parse as a number or a time, or start with "merged/" or
                "merged-keys/".
            at: The commit_ts, timezone-aware datetime or label to point to. Defaults to now.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts that the label points to.

        Raises:
            AgentNotFoundError: The agent has never been written to.
            InvalidRequestError: The name is not allowed, or `at` is not a valid point.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(labels.set_label, tx, agent_id, name, at)

    async def list_labels(
        self, agent_id: str, *, namespace: str | None = None, stale: bool = False
    ) -> list[Label]:
        """List the labels of an agent. A fork inherits those of its parent.

        Args:
            agent_id: The agent.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            The labels in bytewise order of their names.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._request(
            history_pb2.ListLabelsRequest, namespace, agent_id=agent_id, stale=stale
        )
        return await self._session.run(reads.items, request, "labels")

    async def delete_label(
        self,
        agent_id: str,
        name: str,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Delete a label.

        Args:
            agent_id: The agent.
            name: The label.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the deletion.

        Raises:
            LabelNotFoundError: The agent has no such label.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(labels.delete_label, tx, agent_id, name)

    # -- Activity ---------------------------------------------------------------------------------

    async def recent_keys(
        self,
        agent_id: str,
        prefix: str = "",
        *,
        limit: int = 50,
        namespace: str | None = None,
        at: At | None = None,
        stale: bool = False,
        preview_bytes: int | None = None,
        verified: bool | Head = False,
    ) -> list[StateResult]:
        """Read the keys that were written last, and their values, from one snapshot.

        The node examines the agent's events back to the oldest result, or the keys with the prefix
        if those are fewer.

        Args:
            agent_id: The agent.
            prefix: Only keys with this prefix.
            limit: Return at most this many, up to 1,024.
            namespace: Overrides the client's namespace.
            at: Read the state at this commit_ts, timezone-aware datetime or label. Defaults to now.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.
            verified: Check the data against the hash chain. With a `Head`, also check that history
                contains that commit.

        Returns:
            The live records in descending order of `committed_at`, and then in order of their keys.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        page = requests.page(prefix, limit, "", reverse=False)
        fields: dict[str, Any] = {"agent_id": agent_id, "prefix": prefix, "at": at, "page": page}
        fields |= {"preview_bytes": preview_bytes, "verified": verified, "recent": True}
        request = self._request(state.ScanRequest, namespace, stale=stale, **fields)
        return (await self._session.run(reads.scan, request))[0]

    async def recent_agents(
        self,
        prefix: str = "",
        *,
        delimiter: str = "",
        before: int | None = None,
        limit: int = 50,
        namespace: str | None = None,
        stale: bool = False,
    ) -> RecentAgents:
        """List agents by their last commit, most recent first.

        Args:
            prefix: Only agent ids with this prefix.
            delimiter: Group agents whose id contains this text, such as "/", after the prefix into
                one entry, as a directory listing does.
            before: Only agents whose last commit is before this commit_ts: `next` of the previous
                page.
            limit: The approximate page size.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            One page of agents.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        fields = {"prefix": prefix, "delimiter": delimiter, "before": before, "limit": limit}
        request = self._request(history_pb2.RecentAgentsRequest, namespace, stale=stale, **fields)
        return await self._session.run(history.recent, request, RecentAgents, "agents")

    async def recent_runs(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        before: int | None = None,
        limit: int = 50,
        namespace: str | None = None,
        stale: bool = False,
    ) -> RecentRuns:
        """List runs by their last commit, most recent first.

        Args:
            agent_id: Only runs that wrote to this agent; "" means the whole namespace.
            prefix: Only run ids with this prefix.
            before: Only runs whose last commit is before this commit_ts: `next` of the previous
                page.
            limit: The approximate page size.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            One page of runs.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        fields = {"prefix": prefix, "before": before, "limit": limit}
        request = self._request(history_pb2.RecentRunsRequest, namespace, stale=stale, **fields)
        request.agent_id = requests.checked_name(agent_id, "agent_id", empty=True)
        return await self._session.run(history.recent, request, RecentRuns, "runs")

    async def activity(
        self,
        agent_id: str,
        start_ts: At | None = None,
        end_ts: At | None = None,
        *,
        columns: int = 60,
        namespace: str | None = None,
        stale: bool = False,
    ) -> Activity:
        """Count an agent's events in time buckets of equal length.

        Args:
            agent_id: The agent.
            start_ts: The first point to include. Defaults to the agent's first event.
            end_ts: The last point to include. Defaults to the agent's last event.
            columns: The number of buckets, at most 1,000.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            The histogram.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        fields = {"agent_id": agent_id, "columns": columns, **requests.span(start_ts, end_ts, None)}
        request = self._request(history_pb2.ActivityRequest, namespace, stale=stale, **fields)
        return await self._session.run(reads.model, request, Activity)

    # -- Forks ------------------------------------------------------------------------------------

    async def fork(
        self,
        agent_id: str,
        new_agent_id: str,
        at: At | None = None,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> ForkPoint:
        """Create an agent that starts with another agent's state and history.

        No data is copied, and the parent does not change.

        Args:
            agent_id: The parent.
            new_agent_id: The id of the fork.
            at: Fork from this commit_ts, timezone-aware datetime or label. Defaults to now.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The point that was forked from, and the commit that created the fork.

        Raises:
            AgentExistsError: `new_agent_id` is in use.
            AgentNotFoundError: The parent did not exist at that point.
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            OutcomeUnknownError: The change may or may not have been committed.

        Example:
            ```python
            await client.put("scout", "route", "north")
            await client.fork("scout", "scout-trial")
            await client.put("scout-trial", "route", "east")
            assert await client.get("scout", "route") == "north"
            ```
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(forks.fork, tx, agent_id, new_agent_id, at)

    async def lineage(
        self, agent_id: str, *, namespace: str | None = None, stale: bool = False
    ) -> Lineage:
        """Look up the ancestors and the forks of an agent.

        Args:
            agent_id: The agent.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            The chain of forks that led to the agent, nearest first, and the forks made from it.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._request(
            history_pb2.LineageRequest, namespace, agent_id=agent_id, stale=stale
        )
        return await self._session.run(reads.model, request, Lineage)

    async def merge(
        self,
        source: str,
        target: str,
        *,
        strategy: Strategy | None = None,
        resolve: Resolver | None = None,
        prefix: str = "",
        source_at: At | None = None,
        atomic: bool = True,
        dry_run: bool = False,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> Merge:
        """Three-way merge `source` into `target`, in one transaction by default.

        A key that both agents changed to different values since their merge base is a conflict.

        Args:
            source: The agent whose changes are merged. It does not change.
            target: The agent that receives the changes.
            strategy: How to resolve conflicts: "source", "target", "union" (for lists), "error", or
                a function like `resolve`. It can also be a mapping from key prefixes to these, in
                which the longest matching prefix applies.
            resolve: Resolves the conflicts that `strategy` does not cover. It is called as
                `resolve(key, base, ours, theirs)`, where `ours` is the target's value, and returns
                the merged value. `ABSENT` stands for a missing key. It may be called again if the
                target changes concurrently.
            prefix: Only keys with this prefix.
            source_at: Merge the source as of this point. Defaults to now.
            atomic: If False, use several transactions when one is not enough. Call `merge` again to
                finish an interrupted merge.
            dry_run: Only report what would be written, and the conflicts.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The keys that were written, the merge base and the commit_ts.

        Raises:
            MergeConflictError: There are unresolved conflicts. Nothing was written.
            UnrelatedAgentsError: The agents have no common ancestor.
            TooLargeError: The changes do not fit in one transaction.
            ManagedKeyError: It would corrupt an integration's data.
            OutcomeUnknownError: The change may or may not have been committed.

        Example:
            ```python
            await client.put("scout", "route", "north")
            await client.fork("scout", "scout-trial")
            await client.put("scout-trial", "route", "east")
            await client.put("scout", "route", "west")
            await client.merge("scout-trial", "scout", strategy="source")
            assert await client.get("scout", "route") == "east"
            ```
        """
        request = merging.MergeRequest(
            self._namespace(namespace),
            source,
            target,
            Choices(strategy, resolve),
            requests.metadata(**metadata),
            dry_run,
            prefix,
            source_at,
            atomic,
        )
        return await self._session.run(merging.merge_agents, request)

    # -- Watches and subscriptions ----------------------------------------------------------------

    @overload
    def watch(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        namespace: str | None = None,
        after: int | None = None,
        progress: Literal[False] = False,
        stale: bool = False,
    ) -> AsyncIterator[ReplayEvent]: ...

    @overload
    def watch(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        namespace: str | None = None,
        after: int | None = None,
        progress: bool,
        stale: bool = False,
    ) -> AsyncIterator[ReplayEvent | Progress]: ...

    def watch(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        namespace: str | None = None,
        after: int | None = None,
        progress: bool = False,
        stale: bool = False,
    ) -> AsyncIterator[ReplayEvent] | AsyncIterator[ReplayEvent | Progress]:
        """Iterate over events as they are committed, indefinitely.

        Events arrive in order, without gaps or duplicates, even across node failures. To keep the
        position across restarts of your own process, use `subscribe`.

        Args:
            agent_id: The agent; "" means the whole namespace.
            prefix: Only operations on keys with this prefix.
            namespace: Overrides the client's namespace.
            after: Start after this commit_ts; 0 means the beginning. By default it starts when
                iteration begins.
            progress: Also yield `Progress` items between events, with the commit_ts up to which
                everything has been delivered. While the cluster is committing, they arrive several
                times a second, which increases the load on the node.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Yields:
            Each event, and `Progress` items if requested.

        Raises:
            UnavailableError: No node responded within the client's timeout. Resume by passing the
                last commit_ts that you received as `after`.
            TrimmedError: Retention has removed events that were not yet delivered.

        Example:
            ```python
            commit_ts = await client.put("scout", "mood", "calm")
            await client.put("scout", "mood", "curious")
            async for event in client.watch("scout", after=commit_ts):
                assert event.operations[0].value == "curious"
                break
            ```
        """
        request = requests.watch(self._namespace(namespace), agent_id, prefix, after, stale=stale)
        request.progress_notify = progress
        return self._session.iterate(replay.events, request, progress, after is None)

    async def subscribe(
        self,
        name: str,
        agent_id: str = "",
        *,
        prefix: str = "",
        namespace: str | None = None,
        start: int | None = None,
    ) -> AsyncSubscription:
        """Open a durable subscription, which resumes after the last acknowledged event.

        Run one subscriber per name. If there are two, the slower one gets a CursorMovedError.

        Args:
            name: The name of the cursor that stores the position in the cluster.
            agent_id: The agent; "" means the whole namespace.
            prefix: Only operations on keys with this prefix.
            namespace: Overrides the client's namespace.
            start: A new cursor starts after this commit_ts; 0 means the beginning. Defaults to now.

        Returns:
            The subscription.

        Raises:
            InvalidRequestError: The cursor exists with a different agent or prefix.
            OutcomeUnknownError: The change may or may not have been committed.

        Example:
            ```python
            await client.put("scout", "goal", "water")
            async with await client.subscribe("mailer", "scout", start=0) as subscription:
                async for event in subscription:
                    await subscription.ack(event)
                    break
            assert subscription.position == event.commit_ts
            ```
        """
        stream = AsyncSubscription(
            self._session, self._namespace(namespace), name, agent_id, prefix
        )
        return await self._session.run(stream._start, start)

    async def list_cursors(
        self, *, namespace: str | None = None, stale: bool = False
    ) -> list[Cursor]:
        """List the cursors of all subscriptions in a namespace.

        Args:
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            The cursors in bytewise order of their names.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._request(history_pb2.ListCursorsRequest, namespace, stale=stale)
        return await self._session.run(reads.items, request, "cursors")

    async def delete_cursor(
        self, name: str, *, namespace: str | None = None, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Delete the cursor of a subscription.

        Args:
            name: The name of the subscription.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the deletion.

        Raises:
            NotFoundError: There is no such cursor.
            ConflictError: The cursor moved concurrently.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(subscription.delete_cursor, tx, name)

    # -- Leases -----------------------------------------------------------------------------------

    def lease(
        self,
        agent_id: str,
        name: str,
        ttl: float | timedelta = 10.0,
        *,
        timeout: float | timedelta | None = None,
        holder: str | None = None,
        namespace: str | None = None,
    ) -> AsyncLease:
        """Return a distributed lock, scoped to an agent, that expires unless it is renewed.

        Use it as a context manager to acquire and release it; acquiring raises LeaseHeldError after
        `timeout`. Call `tx.require(lease)` to fence writes: a process can be paused for longer than
        the TTL without noticing.

        Args:
            agent_id: The agent.
            name: The name of the lock.
            ttl: The lease expires this long after its last renewal, in seconds or as a timedelta;
                from 1 second to 24 hours.
            timeout: How long to wait for another holder, in seconds or as a timedelta. Defaults to
                the client's timeout.
            holder: The name that other clients see. Defaults to the host name and process id.
            namespace: Overrides the client's namespace.

        Returns:
            The lease, not yet acquired.

        Raises:
            InvalidRequestError: A name or a duration is invalid.

        Example:
            ```python
            async with client.lease("scout", "map", ttl=10) as lease:
                async with client.begin_transaction() as tx:
                    tx.require(lease)
                    tx.put("scout", "map", ["north"])
            ```
        """
        name = checked_name(name, "name")
        namespace = self._namespace(namespace)
        return AsyncLease(self._session, namespace, agent_id, name, ttl, timeout, holder)

    def claim(
        self,
        agent_id: str,
        ttl: float | timedelta = 10.0,
        *,
        timeout: float | timedelta | None = None,
        holder: str | None = None,
        namespace: str | None = None,
    ) -> AsyncClaim:
        """Return a lease on a whole agent: while it is held, only its holder can write the agent.

        Other writers get a StaleOwnerError, except for keys that start with `inbox/`.

        Args:
            agent_id: The agent.
            ttl: The lease expires this long after its last renewal, in seconds or as a timedelta;
                from 1 second to 24 hours.
            timeout: How long to wait for another holder, in seconds or as a timedelta. Defaults to
                the client's timeout.
            holder: The name that other clients see. Defaults to the host name and process id.
            namespace: Overrides the client's namespace.

        Returns:
            The claim, not yet acquired. Use it as a context manager, and write through it.

        Raises:
            InvalidRequestError: A name or a duration is invalid.

        Example:
            ```python
            async with client.claim("scout", holder="worker-1") as claim:
                await claim.put("mood", "calm")
            ```
        """
        return AsyncClaim(self, self._namespace(namespace), agent_id, ttl, timeout, holder)

    async def list_leases(
        self, agent_id: str | None = None, *, namespace: str | None = None, stale: bool = False
    ) -> list[LeaseHolder]:
        """List the leases and claims that are currently held.

        Args:
            agent_id: Only those of this agent. Defaults to the whole namespace.
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            One entry per lease; a claim has an empty name.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        fields = {} if agent_id is None else {"agent_id": agent_id}
        request = self._request(state.ListLeasesRequest, namespace, stale=stale, **fields)
        return await self._session.run(reads.items, request, "leases")

    async def revoke_lease(
        self,
        agent_id: str,
        name: str = "",
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """End a lease or a claim, regardless of who holds it.

        The holder's transactions that require it fail from then on.

        Args:
            agent_id: The agent.
            name: The name of the lease; "" means the claim on the agent.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the revocation.

        Raises:
            LeaseLostError: The lease is not held.
            StaleOwnerError: The agent is not claimed.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(leases.revoke, tx, agent_id, name)

    # -- Effects ----------------------------------------------------------------------------------

    @overload
    async def effect(
        self,
        agent_id: str,
        run_id: str,
        name: str,
        action: Action,
        *,
        type: type[Value],
        key: str = "",
        arguments: Any = None,
        on_unknown: OnUnknown = None,
        failures: tuple[type[Exception], ...] = (),
        ttl: float | timedelta = 10.0,
        namespace: str | None = None,
    ) -> Value: ...
    @overload
    async def effect(
        self,
        agent_id: str,
        run_id: str,
        name: str,
        action: Action,
        *,
        type: Any = None,
        key: str = "",
        arguments: Any = None,
        on_unknown: OnUnknown = None,
        failures: tuple[type[Exception], ...] = (),
        ttl: float | timedelta = 10.0,
        namespace: str | None = None,
    ) -> Any: ...
    async def effect(
        self,
        agent_id: str,
        run_id: str,
        name: str,
        action: Action,
        *,
        type: Any = None,
        key: str = "",
        arguments: Any = None,
        on_unknown: OnUnknown = None,
        failures: tuple[type[Exception], ...] = (),
        ttl: float | timedelta = 10.0,
        namespace: str | None = None,
    ) -> Any:
        """Run an external action once per agent, run, name and key, and record its result.

        A worker that is paused for longer than `ttl` can resume after another one has retried the
        action. Only the external service can prevent that duplicate: send it the idempotency key.

        Args:
            agent_id: The agent that stores the record.
            run_id: The run that the effect belongs to.
            name: What the effect does, such as "charge".
            action: Performs the effect. If it has a required parameter, it receives an
                `EffectContext`.
            type: Return the result as this type, such as `Receipt`.
            key: Distinguishes effects with the same name.
            arguments: Any value that `put` accepts as JSON. It is recorded, and must be equal at
                every attempt.
            on_unknown: What to do if an earlier attempt began and recorded no outcome. None raises
                EffectUnknownError. "retry" runs the action again. A function, called like `action`,
                returns the result, or None if the effect did not happen.
            failures: Exceptions that mean the effect did not happen. They are recorded and
                re-raised.
            ttl: How long after a worker's crash another one may continue, in seconds or as a
                timedelta.
            namespace: Overrides the client's namespace.

        Returns:
            The recorded result, which is the same at every call: as `type`, or else as plain JSON.

        Raises:
            EffectFailedError: An earlier attempt raised one of `failures`.
            EffectResultError: It happened, but its result cannot be stored or is not a `type`.
            EffectUnknownError: No outcome is recorded; record one with `resolve_effect`.
            InvalidRequestError: An earlier attempt had other arguments, or `on_unknown` is invalid.
            LeaseHeldError: Another attempt was still running after the client's timeout.
            LeaseLostError: The lease expired before the action was called.

        Example:
            ```python
            charges = []

            def charge(context):
                charges.append(context.idempotency_key)
                return "receipt-1"

            for _ in range(2):
                assert await client.effect("shop", "order-7", "charge", charge) == "receipt-1"
            assert len(charges) == 1
            ```
        """
        store = self._effects(agent_id, namespace)
        effect = Effect(run_id, name, key, arguments)
        return await store.run(effect, action, on_unknown, failures, ttl, type)

    async def unknown_effects(
        self, agent_id: str, run_id: str | None = None, *, namespace: str | None = None
    ) -> list[Effect]:
        """List the effects that began, have no outcome, and are not being attempted now.

        This replays the commits of those effects. If there are hundreds, or retention has trimmed
        the agent, the node scans its whole history for them. Erased effects are not listed.

        Args:
            agent_id: The agent that stores the records.
            run_id: Only effects of this run.
            namespace: Overrides the client's namespace.

        Returns:
            The effects, to be passed to `resolve_effect`.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        prefix = "effects/" if run_id is None else Effect(run_id, "", "", None).record_key
        states: dict[str, str] = {}
        async for event in self.replay(
            agent_id, namespace=namespace, prefix=prefix, preview_bytes=0
        ):
            keys = [
                operation.key for operation in event.operations if operation.system_change is None
            ]
            effect_state = event.metadata.extra.get(STATE_METADATA, BEGUN)
            states |= dict.fromkeys(filter(Effect.is_record_key, keys), effect_state)
        leased_keys = {
            lease.name for lease in await self.list_leases(agent_id, namespace=namespace)
        }
        store = self._effects(agent_id, namespace)
        candidates = [key for key in sorted(states.keys() - leased_keys) if states[key] == BEGUN]
        effects = [(await store.find(Effect.from_record_key(key)))[0] for key in candidates]
        return [effect for effect in effects if effect is not None and effect.state == BEGUN]

    async def resolve_effect(
        self,
        agent_id: str,
        effect: Effect,
        *,
        result: Any = None,
        error: str = "",
        namespace: str | None = None,
    ) -> Effect:
        """Record the outcome of an effect that has none, or a result that could not be stored.

        Args:
            agent_id: The agent that stores the record.
            effect: From `unknown_effects`, or from an EffectError.
            result: What later calls of `effect` return.
            error: If not empty, the effect did not happen, and later calls raise EffectFailedError.
            namespace: Overrides the client's namespace.

        Returns:
            The effect as it is now recorded.

        Raises:
            EffectUnknownError: Another attempt has begun or finished since. Nothing was written.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        store = self._effects(agent_id, namespace)
        return await store.resolve(effect, result, error)

    # -- Retention and erasure --------------------------------------------------------------------

    async def set_retention(
        self,
        *,
        agents: str = "",
        keys: str = "",
        versions: int = 0,
        max_age: float | timedelta = 0,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Create or replace the retention rule for these agent and key prefixes.

        Versions that the rule does not keep are trimmed permanently, and an event is trimmed with
        its last version; call `preview_retention` first. Current values are always kept, as is
        anything that a label, a fork or a cursor needs. If `versions` and `max_age` are both 0, or
        no rule matches, everything is kept.

        If several rules match, the longest agent prefix wins, and then the longest key prefix.

        Args:
            agents: The rule applies to agents whose id has this prefix; "" means all.
            keys: The rule applies to keys with this prefix; "" means all.
            versions: Keep this many of the latest versions of each key.
            max_age: Keep a version this long after it is replaced, in seconds or as a timedelta.
                The last hour is always kept.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            OutcomeUnknownError: The change may or may not have been committed.

        Example:
            ```python
            await client.set_retention(keys="heartbeat", versions=1)
            await client.set_retention(agents="scratch/", max_age=timedelta(days=30))
            ```
        """
        rule = _checked_rule(agents, keys, versions, max_age)
        return await self._set_rule(rule, namespace, metadata)

    async def delete_retention(
        self,
        *,
        agents: str = "",
        keys: str = "",
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Delete the retention rule for exactly these prefixes.

        Args:
            agents: The agent prefix of the rule.
            keys: The key prefix of the rule.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the deletion.

        Raises:
            NotFoundError: There is no such rule.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        rules = await self.list_retention_rules(namespace=namespace)
        if all((rule.agents, rule.keys) != (agents, keys) for rule in rules):
            raise NotFoundError(f"no retention rule for agents {agents!r} and keys {keys!r}")
        return await self._set_rule(RuleChange(agents, keys, deleted=True), namespace, metadata)

    async def list_retention_rules(
        self, *, namespace: str | None = None, stale: bool = False
    ) -> list[RetentionRule]:
        """List the retention rules of a namespace.

        Args:
            namespace: Overrides the client's namespace.
            stale: Allow any node to respond. Needs no quorum, but may miss recent commits.

        Returns:
            The rules.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._request(history_pb2.ListRulesRequest, namespace, stale=stale)
        return await self._session.run(retention.rules, request)

    async def preview_retention(
        self,
        *,
        agents: str = "",
        keys: str = "",
        versions: int = 0,
        max_age: float | timedelta = 0,
        namespace: str | None = None,
    ) -> RetentionPreview:
        """Dry-run a retention rule.

        Args:
            agents: The rule applies to agents whose id has this prefix; "" means all.
            keys: The rule applies to keys with this prefix; "" means all.
            versions: Keep this many of the latest versions of each key.
            max_age: Keep a version this long after it is replaced, in seconds or as a timedelta.
                The last hour is always kept.
            namespace: Overrides the client's namespace.

        Returns:
            What the rule would trim, and what labels, forks and cursors would pin.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        rule = state.RuleChange(**_checked_rule(agents, keys, versions, max_age).to_dict())
        request = self._request(history_pb2.PreviewRuleRequest, namespace, rule=rule)
        return await self._session.run(retention.preview_rule, request)

    async def _set_rule(
        self, rule: RuleChange, namespace: str | None, metadata: Mapping[str, Any]
    ) -> int:
        tx = self._transaction(namespace, metadata)
        tx._buffer_system_change("", rule)
        return await self._session.run(committed, tx, "the retention rule", "it is safe to retry")

    async def remove_agent(
        self, agent_id: str, *, namespace: str | None = None, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Remove an agent with all its keys, labels and leases.

        Its history stays readable at earlier points; see `erase`. The id can be reused, and
        preconditions from before the removal never match the new agent.

        Args:
            agent_id: The agent.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the removal.

        Raises:
            AgentNotFoundError: There is no such agent.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(retention.remove_agent, tx, agent_id)

    async def erase(
        self,
        agent_id: str,
        *,
        key: str = "",
        prefix: str = "",
        everything: bool = False,
        before: int = 0,
        forks: bool = False,
        remove: bool = False,
        dry_run: bool = False,
        timeout: float | timedelta = 600.0,
        on_progress: Callable[[ErasureStatus], None] | None = None,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> ErasureStatus:
        """Erase values permanently: from all history and all disks, even if the id was reused.

        Values that forks inherited from the agent are erased too. Values that the agent inherited
        become unreadable through it, but stay in its ancestor. Key names and metadata are not
        erased. Check `remaining` in the result for agents that may hold copies.

        Pass exactly one of `key`, `prefix` and `everything`.

        Args:
            agent_id: The agent; it may have been removed.
            key: Erase the values of this key.
            prefix: Erase the values of all keys with this prefix.
            everything: Erase the values of all keys.
            before: Only values that were written before this commit_ts; 0 means all.
            forks: First erase the same keys in all descendants, in one commit each. A fork is
                skipped if the caller may not erase it, or an unrelated agent also had its id.
            remove: With `everything`, also remove the agent in the same commit, if it still exists.
                With `forks`, remove those too.
            dry_run: Only report what would be erased and what would remain.
            timeout: How long to wait for all members to clear their disks, in seconds or as a
                timedelta. Members that have not done so by then are listed in `waiting`.
            on_progress: Called once the erasure has committed, then whenever the pending members
                change. Without it, a wait of more than 5 seconds is logged as a warning.
            namespace: Overrides the client's namespace.
            **metadata: Stored with the commit and never erased. Include a `reason`.

        Returns:
            What was erased, what remains, and which members have confirmed.

        Raises:
            AgentNotFoundError: The agent never existed.
            ManagedKeyError: Erasing only these keys would silently corrupt an integration's data.
            NotFoundError: No agent with this id ever wrote or inherited such a key.
            OutcomeUnknownError: The erasure may have committed. It is safe to repeat.

        Example:
            ```python
            commit_ts = await client.put("customer-7", "phone", "555-0100")
            await client.erase("customer-7", key="phone", reason="GDPR request", timeout=0)
            assert await client.get("customer-7", "phone", at=commit_ts) is None
            ```
        """
        if sum(map(bool, (key, prefix, everything))) != 1:
            raise InvalidRequestError("pass exactly one of key, prefix and everything=True")
        if remove and (before or not everything):
            raise InvalidRequestError(
                "remove=True needs everything=True and no before=; nothing was erased"
            )
        target = ErasureChange(
            checked_name(key, "key", empty=True),
            checked_name(prefix, "prefix", empty=True),
            checked_number(before, "before"),
        )
        check_erasable(checked_name(agent_id, "agent_id"), target.key or target.prefix)
        if before and not key and PENDING_WRITES.startswith(prefix):
            await self._check_pending_writes(agent_id, before, namespace)
        request = erasure.ErasureRequest(
            self._namespace(namespace),
            agent_id,
            target,
            metadata.get("reason", ""),
            requests.metadata(**metadata),
            forks,
            remove,
        )
        if dry_run:
            return await self._session.run(erasure.dry_run, request)
        callbacks.check_function(on_progress, "on_progress")
        return await self._session.run(erasure.erase, request, checked_wait_s(timeout), on_progress)

    async def _check_pending_writes(
        self, agent_id: str, before: int, namespace: str | None
    ) -> None:
        async def scan(prefix: str) -> list[StateResult]:
            return await self.scan_prefix(agent_id, prefix, namespace, preview_bytes=0)

        # Skip the check for a caller who has the erase permission but not the read permission.
        with suppress(PermissionDeniedError):
            if writes := await scan(PENDING_WRITES):
                check_erasable_before(agent_id, before, writes, await scan(CHECKPOINTS))

    # -- Verification -----------------------------------------------------------------------------

    async def head(
        self,
        at: At | None = None,
        *,
        agent_id: str | None = None,
        namespace: str | None = None,
        address: str | None = None,
    ) -> Head:
        """Return the latest commit, with the hash of all history up to it.

        Store it outside the cluster, and pass it to `verify_consistency` or as `verified=` later to
        detect rewritten history.

        Args:
            at: Return the last commit at this point instead. If that was trimmed, the result is the
                next commit whose hash is still stored.
            agent_id: The agent that owns the label, if `at` is one.
            namespace: Overrides the client's namespace.
            address: Query the node at this `host:port`, which may lag behind the leader.

        Returns:
            The commit_ts and the chain hash.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
        """
        namespace = self._namespace(namespace)
        request = requests.resolve(namespace, agent_id, at, stale=address is not None)
        return await self._session.run(history.head, request, address)

    def verify(
        self,
        agent_id: str = "",
        *,
        namespace: str | None = None,
        address: str | None = None,
        after: int = 0,
    ) -> AsyncIterator[Verification]:
        """Have one node check its stored history against the hash chain.

        Args:
            agent_id: Check only this agent's events; "" means all events of the cluster.
            namespace: Overrides the client's namespace.
            address: The `host:port` of the node. Defaults to any live node.
            after: Start after this commit_ts. Not allowed with `agent_id`.

        Yields:
            Progress reports. The last one has `finished` set, and `ok` is the result: corruption
            is reported there, not raised.

        Raises:
            InvalidRequestError: Both `agent_id` and `after` are given.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = requests.verify(self._namespace(namespace), agent_id, after)
        return self._session.iterate(history.verify, request, address)

    async def verify_consistency(self, old: Head) -> Head:
        """Check that the current history extends an earlier head.

        Fetches all events since that head and recomputes the hash chain in this process, so no node
        has to be trusted.

        Args:
            old: A head from `head`, or from an earlier call of this method.

        Returns:
            The current head.

        Raises:
            HistoryRewrittenError: History has changed; the error names the first commit that does
                not match.
            HistoryReplacedError: The cluster has been restored or recovered to a point before
                `old`.

        Example:
            ```python
            old = await client.head()
            commit_ts = await client.put("scout", "goal", "water")
            new = await client.verify_consistency(old)
            assert new.commit_ts >= commit_ts
            ```
        """
        if not isinstance(old, Head) or len(old.chain_hash) != 32:
            raise InvalidRequestError(f"expected a Head from head(), got {old!r:.80}")
        return await self._session.run(history.verify_consistency, old, self.namespace)

    # -- Helpers ----------------------------------------------------------------------------------

    def _namespace(self, namespace: str | None) -> str:
        if namespace is None:
            return self.namespace
        return requests.checked_name(namespace, "namespace")

    def _transaction(self, namespace: str | None, metadata: Mapping[str, Any]) -> BaseTransaction:
        return BaseTransaction(self._namespace(namespace), None, requests.metadata(**metadata))

    def _request(
        self, kind: Callable[..., Request], namespace: str | None, **fields: Any
    ) -> Request:
        return requests.build(kind, namespace=self._namespace(namespace), **fields)

    def _effects(
        self, agent_id: str, namespace: str | None, claim: HeldLease | None = None
    ) -> EffectStore:
        return EffectStore(self._session, self._namespace(namespace), agent_id, claim)


class AsyncClaim(AsyncLease):
    """A lease on a whole agent, created by `AsyncStatehouse.claim`.

    Write to the agent through these methods. They require the claim in each transaction, so they
    cannot commit once it is lost.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        namespace: str,
        agent_id: str,
        ttl: float | timedelta,
        timeout: float | timedelta | None,
        holder: str | None,
    ) -> None:
        super().__init__(client._session, namespace, agent_id, "", ttl, timeout, holder)
        self._client = client

    def begin_transaction(self, **metadata: Unpack[TransactionFields]) -> AsyncTransaction:
        """Start a transaction that commits only while the claim is held.

        Args:
            **metadata: Passed to `AsyncStatehouse.begin_transaction`.

        Returns:
            The open transaction.

        Raises:
            StaleOwnerError: The claim is not held, or is known to be lost.
        """
        tx = self._client.begin_transaction(namespace=self.namespace, **metadata)
        tx.require(self)
        return tx

    async def transact(
        self, fn: Callable[[AsyncTransaction], Awaitable[Result]], **options: Any
    ) -> Result:
        """Run `AsyncStatehouse.transact` under the claim.

        Args:
            fn: An async function that takes the transaction. It may run several times.
            **options: Passed to `AsyncStatehouse.transact`.

        Returns:
            What `fn` returned in the attempt that committed.

        Raises:
            StaleOwnerError: The claim is not held. Nothing was written.
            ConflictError: The attempts or the time ran out.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """

        def fenced(tx: AsyncTransaction) -> Awaitable[Result]:
            tx.require(self)
            return fn(tx)

        return await self._client.transact(fenced, namespace=self.namespace, **options)

    @overload
    async def effect(
        self,
        run_id: str,
        name: str,
        action: Action,
        *,
        type: type[Value],
        key: str = "",
        arguments: Any = None,
        on_unknown: OnUnknown = None,
        failures: tuple[type[Exception], ...] = (),
    ) -> Value: ...
    @overload
    async def effect(
        self,
        run_id: str,
        name: str,
        action: Action,
        *,
        type: Any = None,
        key: str = "",
        arguments: Any = None,
        on_unknown: OnUnknown = None,
        failures: tuple[type[Exception], ...] = (),
    ) -> Any: ...
    async def effect(
        self,
        run_id: str,
        name: str,
        action: Action,
        *,
        type: Any = None,
        key: str = "",
        arguments: Any = None,
        on_unknown: OnUnknown = None,
        failures: tuple[type[Exception], ...] = (),
    ) -> Any:
        """Run `AsyncStatehouse.effect` under the claim.

        Args:
            run_id: The run that the effect belongs to.
            name: What the effect does, such as "charge".
            action: Performs the effect. If it has a required parameter, it receives an
                `EffectContext`.
            type: Return the result as this type, such as `Receipt`.
            key: Distinguishes effects with the same name.
            arguments: Any value that `put` accepts as JSON. It is recorded, and must be equal at
                every attempt.
            on_unknown: What to do if an earlier attempt began and recorded no outcome. None raises
                EffectUnknownError. "retry" runs the action again. A function, called like `action`,
                returns the result, or None if the effect did not happen.
            failures: Exceptions that mean the effect did not happen. They are recorded and
                re-raised.

        Returns:
            The recorded result, which is the same at every call: as `type`, or else as plain JSON.

        Raises:
            EffectFailedError: An earlier attempt raised one of `failures`.
            EffectResultError: It happened, but its result cannot be stored or is not a `type`.
            EffectUnknownError: No outcome is recorded; record one with `resolve_effect`.
            InvalidRequestError: An earlier attempt had other arguments, or `on_unknown` is invalid.
            LeaseHeldError: Another attempt was still running after the client's timeout.
            LeaseLostError: The lease expired before the action was called.
            StaleOwnerError: The claim is not held.
        """
        effect, ttl = Effect(run_id, name, key, arguments), min(self.ttl, _EFFECT_TTL_S_MAX)
        store = self._client._effects(self.agent_id, self.namespace, self)
        return await store.run(effect, action, on_unknown, failures, ttl, type)

    async def resolve_effect(
        self, effect: Effect, *, result: Any = None, error: str = ""
    ) -> Effect:
        """Record the outcome of an effect that has none, under the claim.

        Args:
            effect: From `unknown_effects`, or from an EffectError.
            result: What later calls of `effect` return.
            error: If not empty, the effect did not happen, and later calls raise EffectFailedError.

        Returns:
            The effect as it is now recorded.

        Raises:
            EffectUnknownError: Another attempt has begun or finished since. Nothing was written.
            StaleOwnerError: The claim is not held. Nothing was written.
        """
        store = self._client._effects(self.agent_id, self.namespace, self)
        return await store.resolve(effect, result, error)

    async def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> int:
        """Write one key of the claimed agent and commit.

        Args:
            key: The key.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 1 MiB encoded.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts.

        Raises:
            InvalidRequestError: A name, the value or `ttl` is invalid or too large.
            StaleOwnerError: The claim is not held. Nothing was written.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        async with self.begin_transaction(**metadata) as tx:
            tx.put(self.agent_id, key, value, ttl=ttl)
        return tx.commit_ts

    async def delete(self, key: str, **metadata: Unpack[WriteFields]) -> int:
        """Delete one key of the claimed agent and commit.

        Args:
            key: The key.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts.

        Raises:
            StaleOwnerError: The claim is not held. Nothing was written.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        async with self.begin_transaction(**metadata) as tx:
            tx.delete(self.agent_id, key)
        return tx.commit_ts

    async def revert(self, commit_ts: int, **metadata: Unpack[MetadataFields]) -> int:
        """Run `AsyncStatehouse.revert` under the claim.

        Args:
            commit_ts: The commit to undo.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the reverting commit.

        Raises:
            ConflictError: One of the keys has changed since that commit; the error lists them.
            InvalidRequestError: The commit wrote no key of this agent, or an old value was erased.
            ManagedKeyError: It would corrupt an integration's data.
            StaleOwnerError: The claim is not held. Nothing was written.
        """
        return await self._client._revert(self.agent_id, commit_ts, self.namespace, metadata, self)

    async def rollback(
        self, at: At, *, prefix: str = "", **metadata: Unpack[MetadataFields]
    ) -> int | None:
        """Run `AsyncStatehouse.rollback` under the claim.

        Args:
            at: The commit_ts, timezone-aware datetime or label to return to.
            prefix: Only keys with this prefix.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the new commit, or None if nothing differed.

        Raises:
            ConflictError: A key with the prefix was written concurrently.
            InvalidRequestError: `at` is invalid, an old value was erased or trimmed, or the changes
                do not fit in one transaction.
            ManagedKeyError: It would corrupt an integration's data.
            StaleOwnerError: The claim is not held. Nothing was written.
        """
        return await self._client._rollback(
            self.agent_id, at, prefix, self.namespace, metadata, self
        )


class AsyncAsOf:
    """A read-only view that is pinned to one commit, created by `AsyncStatehouse.as_of`.

    Its methods are those of the client, and read the state at that commit. Later writes do not
    affect the results, but erasure and retention do.
    """

    def __init__(
        self, client: AsyncStatehouse, head: Head, namespace: str, *, stale: bool = False
    ) -> None:
        self._client = client
        self._head = head
        self._namespace = namespace
        self._stale = stale

    @property
    def commit_ts(self) -> int:
        """The commit that the view is pinned to."""
        return self._head.commit_ts

    @property
    def committed_at(self) -> datetime | None:
        """The time of that commit; None for commit_ts 0, the empty state."""
        return self._head.committed_at

    @property
    def head(self) -> Head:
        """That commit with the hash of all history up to it."""
        return self._head

    @overload
    async def get(
        self, agent_id: str, key: str, *, type: type[Value], namespace: str | None = None
    ) -> Value | None: ...
    @overload
    async def get(
        self,
        agent_id: str,
        key: str,
        default: Default,
        *,
        type: type[Value],
        namespace: str | None = None,
    ) -> Value | Default: ...
    @overload
    async def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        type: Any = None,
        namespace: str | None = None,
    ) -> Any: ...
    async def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        type: Any = None,
        namespace: str | None = None,
    ) -> Any:
        """Read the value of a key.

        Args:
            agent_id: The agent.
            key: The key.
            default: Returned if the key has no value.
            type: Validate the value and return it as this type, such as `Order` or `list[Order]`.
            namespace: Overrides the view's namespace.

        Returns:
            The value, or `default`.

        Raises:
            TypeMismatchError: The value is not valid for `type`.
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self._client.get(agent_id, key, default, type=type, **self._pinned(namespace))

    async def get_state(
        self, agent_id: str, key: str, *, namespace: str | None = None
    ) -> StateResult:
        """Read a key with its version and commit.

        Args:
            agent_id: The agent.
            key: The key.
            namespace: Overrides the view's namespace.

        Returns:
            The record. If the key had no value, `exists` is False.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self._client.get_state(agent_id, key, **self._pinned(namespace))

    async def get_many(
        self, agent_id: str, keys: Iterable[str], *, namespace: str | None = None
    ) -> dict[str, StateResult]:
        """Read several keys of an agent.

        Args:
            agent_id: The agent.
            keys: At most 1,024 keys.
            namespace: Overrides the view's namespace.

        Returns:
            A record for each key, including missing ones, in the given order.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self._client.get_many(agent_id, keys, **self._pinned(namespace))

    async def list_keys(
        self,
        agent_id: str,
        *,
        namespace: str | None = None,
        prefix: str = "",
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
    ) -> list[str]:
        """List the keys of an agent that had a value.

        Args:
            agent_id: The agent.
            namespace: Overrides the view's namespace.
            prefix: Only keys with this prefix.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.

        Returns:
            The keys in bytewise order.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        page: dict[str, Any] = {"limit": limit, "reverse": reverse, "after": after}
        pinned = self._pinned(namespace)
        return await self._client.list_keys(agent_id, prefix=prefix, **page, **pinned)

    async def scan_prefix(
        self,
        agent_id: str,
        prefix: str,
        *,
        namespace: str | None = None,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
    ) -> list[StateResult]:
        """Read all keys with a prefix and their values.

        Args:
            agent_id: The agent.
            prefix: The key prefix; "" means all keys.
            namespace: Overrides the view's namespace.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.

        Returns:
            The records in bytewise order of their keys.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self._client.scan_prefix(
            agent_id, prefix, limit=limit, reverse=reverse, after=after, **self._pinned(namespace)
        )

    async def read(self, *queries: Get | Scan, preview_bytes: int | None = None) -> list[Any]:
        """Run several reads, across agents, in one request.

        Args:
            *queries: At most 1,024 `Get` and `Scan` queries.
            preview_bytes: Return each value longer than this many bytes as a truncated `Preview`.

        Returns:
            One item per query: a `StateResult` for a `Get`, and a list of them for a `Scan`.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        pinned = [replace(query, namespace=query.namespace or self._namespace) for query in queries]
        return await self._client.read(
            *pinned, at=self.commit_ts, stale=self._stale, preview_bytes=preview_bytes
        )

    async def snapshot(self, agent_id: str, *, namespace: str | None = None) -> Snapshot:
        """Read the entire state of an agent.

        Args:
            agent_id: The agent.
            namespace: Overrides the view's namespace.

        Returns:
            All keys that had a value.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self._client.snapshot(agent_id, **self._pinned(namespace))

    def history(
        self,
        agent_id: str,
        key: str,
        *,
        start_ts: At | None = None,
        after_version: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
        namespace: str | None = None,
    ) -> AsyncIterator[KeyVersion]:
        """Iterate over the versions of a key up to the view's commit.

        Args:
            agent_id: The agent.
            key: The key.
            start_ts: The first point to include: a commit_ts, timezone-aware datetime or label.
            after_version: Start after this version: the last one of the previous page.
            reverse: Yield the newest version first.
            limit: Yield at most this many versions.
            namespace: Overrides the view's namespace.

        Yields:
            Each version with the commit that created it, oldest first by default.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return self._client.history(
            agent_id,
            key,
            start_ts=start_ts,
            after_version=after_version,
            reverse=reverse,
            limit=limit,
            **self._pinned(namespace, "end_ts"),
        )

    async def blame(
        self, agent_id: str, *, prefix: str = "", fields: bool = True, namespace: str | None = None
    ) -> list[KeyBlame]:
        """Find the commit that had last set each key of an agent.

        Args:
            agent_id: The agent.
            prefix: Only keys with this prefix.
            fields: Also report the commit that set each top-level field of a JSON object.
            namespace: Overrides the view's namespace.

        Returns:
            One entry for each key that had a value.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        pinned = self._pinned(namespace)
        return await self._client.blame(agent_id, prefix=prefix, fields=fields, **pinned)

    async def explain(
        self, agent_id: str, key: str, *, limit: int = 1000, namespace: str | None = None
    ) -> Explanation:
        """Trace the provenance of a key's value; see `AsyncStatehouse.explain`.

        Args:
            agent_id: The agent.
            key: The key.
            limit: Include at most this many commits, nearest first.
            namespace: Overrides the view's namespace.

        Returns:
            The graph of commits.

        Raises:
            TrimmedError: Retention has removed the data since the view was created.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self._client.explain(agent_id, key, limit=limit, **self._pinned(namespace))

    async def diff(
        self,
        agent_id: str,
        to: At | None = None,
        *,
        other: str | None = None,
        prefix: str = "",
        namespace: str | None = None,
    ) -> Diff:
        """Compare an agent's state in this view with another state.

        Args:
            agent_id: The agent.
            to: The point of the other state: a commit_ts, timezone-aware datetime or label. None
                means now.
            other: Take the other state from this agent.
            prefix: Only keys with this prefix.
            namespace: Overrides the view's namespace.

        Returns:
            The keys that were added, removed or changed.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
        """
        pinned = self._pinned(namespace, "a")
        return await self._client.diff(agent_id, b=to, other=other, prefix=prefix, **pinned)

    def replay(
        self,
        agent_id: str = "",
        start_ts: At | None = None,
        *,
        namespace: str | None = None,
        limit: int | None = None,
        last: int | None = None,
        prefix: str = "",
        run_id: str = "",
        caused_by: int | None = None,
    ) -> AsyncIterator[ReplayEvent]:
        """Iterate over the events up to the view's commit, in commit order.

        Args:
            agent_id: The agent; "" means the whole namespace.
            start_ts: The first point to include: a commit_ts, timezone-aware datetime or label.
            namespace: Overrides the view's namespace.
            limit: Yield at most this many events.
            last: Start this many events before the end, like `tail -n`. Not allowed with `limit`.
            prefix: Only operations on keys with this prefix.
            run_id: Only events of this run.
            caused_by: Only events that name this commit_ts as a cause. Not allowed with `run_id`.

        Yields:
            One event per transaction, with the operations that match.

        Raises:
            TrimmedError: Retention has removed events from `start_ts` on.
        """
        return self._client.replay(
            agent_id,
            start_ts,
            limit=limit,
            last=last,
            prefix=prefix,
            run_id=run_id,
            caused_by=caused_by,
            **self._pinned(namespace, "end_ts"),
        )

    def __repr__(self) -> str:
        committed_at = f" of {self.committed_at.isoformat()}" if self.committed_at else ""
        return f"<{type(self).__name__} commit_ts {self.commit_ts}{committed_at}>"

    def _pinned(self, namespace: str | None, point: str = "at") -> dict[str, Any]:
        """Return the client arguments that pin a call; `point` names the one for the commit_ts."""
        namespace = self._namespace if namespace is None else namespace
        return {"namespace": namespace, point: self.commit_ts, "stale": self._stale}


def _checked_rule(agents: str, keys: str, versions: int, max_age: float | timedelta) -> RuleChange:
    return RuleChange(
        checked_name(agents, "agents", empty=True),
        checked_name(keys, "keys", empty=True),
        checked_number(versions, "versions"),
        checked_us(max_age, "max_age", 0, _MAX_AGE_US_MAX),
    )


def _latest_causes(causes: set[int]) -> list[int]:
    """Return the newest causes that fit in one commit; `explain` finds older ones through them."""
    return sorted(causes - {0})[-METADATA_CAUSES_MAX:]


def _check_positive(**numbers: int | None) -> None:
    for name, number in numbers.items():
        if number is not None and checked_number(number, name) == 0:
            raise InvalidRequestError(f"{name} must be at least 1, got 0")
