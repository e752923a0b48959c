"""The client, and the claim, which derives a client from it."""

from __future__ import annotations

import math
import os
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
)
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property
from os import PathLike
from typing import Any, Literal, Self, TypeVar, Unpack, overload

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse import config
from statehouse._client.aio.activity import AsyncActivityLog
from statehouse._client.aio.auth import AsyncAuth
from statehouse._client.aio.cluster import AsyncCluster
from statehouse._client.aio.cursors import AsyncCursors
from statehouse._client.aio.driver import AsyncDriver
from statehouse._client.aio.effect_runner import Action, EffectRunner, OnUnknown
from statehouse._client.aio.effects import AsyncEffects
from statehouse._client.aio.integrity import AsyncIntegrity
from statehouse._client.aio.labels import AsyncLabels
from statehouse._client.aio.leases import AsyncLease, AsyncLeases
from statehouse._client.aio.ownership import AsyncOwnerships
from statehouse._client.aio.retention import AsyncRetention
from statehouse._client.aio.subscription import AsyncSubscription
from statehouse._client.aio.tooling import AsyncTooling
from statehouse._client.aio.transaction import AsyncTransaction
from statehouse._client.algorithms.merge.three_way import Choices
from statehouse._client.algorithms.search.embedder import Embedder
from statehouse._client.calls import (
    cluster,
    erasure,
    fork_users,
    forks,
    history,
    impact,
    merging,
    ownership,
    querying,
    reads,
    replay,
    retention,
    text_search,
    undo,
)
from statehouse._client.calls.attachments import Attacher, touch
from statehouse._client.calls.backfill import BackfillJob
from statehouse._client.calls.backtest import Backtest, batches, warn_of_unread
from statehouse._client.calls.effect_writes import attribution
from statehouse._client.calls.overlap import AsyncOverlap
from statehouse._client.calls.past import BoundSession, Past
from statehouse._client.calls.rerun import Decisions, Replacements
from statehouse._client.calls.scope import Scope
from statehouse._client.calls.search import search
from statehouse._client.calls.search_filter import where_function
from statehouse._client.calls.transactions import outside_reads, reading, slips
from statehouse._client.session.drivers import AsyncSession, open_session
from statehouse._client.session.retry import TRANSACT_ATTEMPTS, ConflictRetry
from statehouse._client.session.watches import AsyncWatch
from statehouse._client.wire import attributes as wire_attributes
from statehouse._client.wire import commits, requests
from statehouse._client.wire.requests import checked_name, checked_number, checked_wait_s
from statehouse._values import callbacks
from statehouse._values.converter import Default, Value, from_json
from statehouse._values.formatting import counted
from statehouse._values.options import OMITTED, unknown_option_error
from statehouse.errors import (
    ConflictError,
    CursorMovedError,
    InvalidRequestError,
    NotFoundError,
)
from statehouse.models.attributes import Attributes, FoundAgent, SortKey
from statehouse.models.diff import Diff
from statehouse.models.effects import Effect
from statehouse.models.events import (
    ErasureChange,
    MetadataFields,
    Progress,
    ReplayEvent,
    TransactionFields,
    WriteFields,
    format_event_pretty,
    format_event_verbose,
)
from statehouse.models.explanation import Explanation
from statehouse.models.history import (
    ForkPoint,
    Head,
    KeyBlame,
    KeyVersion,
    Lineage,
    ReadOptions,
)
from statehouse.models.impact import Impact
from statehouse.models.merge import Merge, Resolver, Strategy
from statehouse.models.rerun import Rerun
from statehouse.models.retention import ErasureStatus
from statehouse.models.search import Backfill, FoundRecord, SearchHit, SearchMode
from statehouse.models.state import At, Get, Scan, Snapshot, StateResult
from statehouse.models.text_matches import TextMatches

Result = TypeVar("Result")

_TRANSACTION_OPTIONS = TransactionFields.__optional_keys__ | {"timeout"}


class AsyncStatehouse:
    """The asyncio client for a Statehouse cluster.

    Create one and share it among all tasks. It connects on the first call, finds
    the leader, and retries during a failover without ever applying a write twice.

    - Write one key with `put`, `delete`, `create`, `increment` or `append`.
    - Write several keys atomically with `begin_transaction`, or read and write with `transact`.
    - Read with `get`, `get_state`, `scan_prefix` or `snapshot`. Pass `at=` to read the past.
    - Inspect history with `replay`, `history`, `explain` and `diff`.
    - Branch with `fork` and `merge`.
    - Derive a client for another namespace with `with_options`, for a point in history with
      `as_of`, or for the single writer of an agent with `claim`.
    - Manage `labels`, `cursors`, `leases`, `effects` and `retention`, and see recent `activity`.
    - Administer the cluster through `auth`, `cluster` and `integrity`.

    Each commit has a commit_ts: its sequence number in the cluster. A *point* in history is a
    commit_ts, a timezone-aware datetime, or a label of the agent. Reads are linearizable unless you
    pass `stale=True`; see `ReadOptions`.

    Besides the errors that it lists, any method that contacts the cluster can raise
    InvalidRequestError for a bad argument, PermissionDeniedError, or UnavailableError. When a
    transaction fails for such a reason, it is the `cause` of a TransactionError. Methods that
    return an iterator raise these errors during iteration.

    Example:
        ```python
        async with AsyncStatehouse() as client:
            await client.put("scout", "goal", {"find": "water"}, reason="user request")
            assert await client.get("scout", "goal") == {"find": "water"}
        ```
    """

    _owns_session = True

    def __init__(
        self,
        url: str | PathLike[str] | Sequence[str] | None = None,
        namespace: str | None = None,
        timeout: float | timedelta | None = None,
        *,
        credentials: str | PathLike[str] | None = None,
        token: str | None = OMITTED,
        tracing: config.Tracing | None = None,
        search_cache_bytes: int = config.DEFAULT_SEARCH_CACHE_BYTES,
        follower_reads: bool | None = None,
    ) -> None:
        """Configure the client, without connecting.

        Args:
            url: A `host:port`, or several in a list or separated by commas. One live node is enough
                to discover the others. Or a data directory, for embedded mode: a `Path`, or a
                string that starts with `./`, `../`, `/` or `~/`. Defaults to STATEHOUSE_URL, then
                to the URL in the credentials, then to localhost:50051.
            namespace: The namespace of all calls. Defaults to STATEHOUSE_NAMESPACE, then to
                "default".
            timeout: The deadline of each call including its retries, in seconds or as a timedelta.
                Defaults to STATEHOUSE_TIMEOUT, then to 30 seconds.
            credentials: The path of a credentials file from `statehousectl`, which enables TLS.
                Defaults to STATEHOUSE_CREDENTIALS; "" means none.
            token: Act as the user of this bearer token. Only the URL and the CA are then taken from
                `credentials`; STATEHOUSE_CA can name the CA instead. Defaults to STATEHOUSE_TOKEN,
                unless `credentials` is passed. None is refused if the client has such credentials
                of its own, so that a request without a token does not get the program's rights.
            tracing: Emit OpenTelemetry spans. With "links", emit none, and only store the current
                span in each commit. Defaults to STATEHOUSE_TRACING, then to False.
            search_cache_bytes: The memory that the indexes of `search` may keep between calls.
                Defaults to 512 MiB; 0 keeps none.
            follower_reads: Send gets, scans and listings of keys to the followers among the nodes
                in `url`, to relieve a busy leader. They return the same results, but take longer.
                Defaults to STATEHOUSE_FOLLOWER_READS, then to False.

        Raises:
            InvalidRequestError: A setting is invalid.
        """
        self._config = config.resolve(
            url,
            namespace,
            timeout,
            os.environ,
            credentials,
            tracing,
            search_cache_bytes,
            None if token is OMITTED else token,
            follower_reads=follower_reads,
        )
        if token is None and self._config.credentials is not None:
            raise InvalidRequestError(
                "token is None, so this client would have the program's own rights. Reject a"
                " request that has no token; to act as the program, omit the argument"
            )
        self._session: AsyncDriver = open_session(AsyncSession, self._config)
        self._scope = Scope(self._config.namespace)

    @classmethod
    def _on_session(
        cls,
        session: AsyncDriver,
        settings: config.ClientConfig,
        scope: Scope,
        *,
        owns_session: bool,
    ) -> Self:
        """Construct a client from resolved settings, on an existing session."""
        client = cls.__new__(cls)
        client._session, client._config, client._scope = session, settings, scope
        client._owns_session = owns_session
        return client

    @property
    def namespace(self) -> str:
        """The namespace of this client."""
        return self._scope.namespace

    @property
    def timeout(self) -> float:
        """The deadline of each call including its retries, in seconds."""
        return self._config.timeout_s

    async def health(self) -> str:
        """Check that a node is serving and knows a leader.

        As in v1, this is a readiness check: it passes while full disks reject writes, because reads
        go on. The leader reports that in `write_rejection` of `cluster.status`.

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

        It first waits up to 5 s for the clean-up of abandoned calls, also after a cancellation.
        The last client of a data directory also waits until its node has exited. Closing a
        client from `with_options`, `as_of` or a claim does nothing.
        """
        if self._owns_session:
            await self._session.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        scope = f"namespace={self.namespace!r}"
        if self.commit_ts is not None:
            scope += f" commit_ts={self.commit_ts}"
        scope += "".join(f" claim={claim.agent_id!r}" for claim in self._scope.claims)
        return f"<AsyncStatehouse {','.join(self._config.endpoints)} {scope}>"

    # -- Scopes -----------------------------------------------------------------------------------

    def with_options(
        self,
        *,
        namespace: str = OMITTED,
        stale: bool | None = None,
        verified: bool | Head | None = None,
    ) -> Self:
        """Return a client with other options that shares this one's connections.

        This is cheap and sends nothing. The new client keeps the options that you omit, and always
        keeps the point of `as_of` and any claim. It works until this client is closed.

        Args:
            namespace: The namespace of all calls.
            stale: The default of this read option; see `ReadOptions`. Transactions and other writes
                never read stale data.
            verified: The default of this read option, for the methods that support it and for the
                reads of transactions.

        Returns:
            The client.

        Raises:
            InvalidRequestError: An option is invalid, or `namespace` is None or empty.

        Example:
            ```python
            support = client.with_options(namespace="support", verified=True)
            await support.put("ticket-7", "status", "open")
            assert await support.get("ticket-7", "status") == "open"
            ```
        """
        if namespace is None:
            raise InvalidRequestError(
                f"namespace is None, which would select this client's own, {self.namespace!r}."
                " Reject a request that has no tenant; to keep the namespace, omit the argument"
            )
        name = None if namespace is OMITTED else namespace
        return self._with_scope(self._scope.with_options(name, stale, verified))

    async def as_of(self, at: At | None, agent_id: str | None = None) -> Self:
        """Return a read-only client that is pinned to a point in history.

        For that client, "now" is the point: reads default to it, history ends there, and a later
        point is out of range. Later writes do not affect its results, but erasure and retention do.

        It raises InvalidRequestError for every write, for a label or a version number in place of a
        point, and for methods that can only read the present, such as `watch` and `list_agents`.

        Args:
            at: A commit_ts, timezone-aware datetime or label; None means now.
            agent_id: The agent that owns the label, if `at` is one.

        Returns:
            A client that shares this one's connections and options. Its `commit_ts` is the point.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.

        Example:
            ```python
            await client.put("scout", "mood", "calm")
            past = await client.as_of(None)
            await client.put("scout", "mood", "curious")
            assert await past.get("scout", "mood") == "calm"
            ```
        """
        scope = self._scope
        request = requests.resolve(scope.namespace, agent_id, scope.at(at), stale=scope.stale)
        point = await self._session.run(history.resolve, request)
        return self._with_scope(replace(scope, point=point))

    @property
    def commit_ts(self) -> int | Any:
        """The commit that a client from `as_of` is pinned to; None for any other client."""
        # Any rather than None, so that callers of as_of need no None check.
        return self._scope.point and self._scope.point.commit_ts

    @property
    def committed_at(self) -> datetime | None:
        """The time of that commit; also None for commit 0, the empty state."""
        return None if self._scope.point is None else self._scope.point.committed_at

    def _with_scope(self, scope: Scope) -> Self:
        return self._on_session(self._session, self._config, scope, owns_session=False)

    def _scope_in(self, namespace: str | None) -> Scope:
        """Apply the `namespace` argument of a v1 method."""
        return self._scope if namespace is None else self._scope.with_options(namespace)

    # -- Groups of methods ------------------------------------------------------------------------

    @cached_property
    def labels(self) -> AsyncLabels:
        """Named points in an agent's history."""
        return AsyncLabels(self._session, self._scope)

    @cached_property
    def ownerships(self) -> AsyncOwnerships:
        """The keys that integrations own."""
        return AsyncOwnerships(self._session, self._scope)

    @cached_property
    def cursors(self) -> AsyncCursors:
        """The stored positions of subscriptions."""
        return AsyncCursors(self._session, self._scope)

    @cached_property
    def leases(self) -> AsyncLeases:
        """The leases and claims that are held."""
        return AsyncLeases(self._session, self._scope)

    @cached_property
    def effects(self) -> AsyncEffects:
        """The effects whose outcome is unknown."""
        return AsyncEffects(self._session, self._scope)

    @cached_property
    def retention(self) -> AsyncRetention:
        """The rules for how much history is kept."""
        return AsyncRetention(self._session, self._scope)

    @cached_property
    def activity(self) -> AsyncActivityLog:
        """Which agents and runs have committed, and when."""
        return AsyncActivityLog(self._session, self._scope)

    @cached_property
    def integrity(self) -> AsyncIntegrity:
        """Checks of the history against its hash chain."""
        return AsyncIntegrity(self._session, self._scope)

    @cached_property
    def auth(self) -> AsyncAuth:
        """Users, roles, tokens and certificate revocation."""
        return AsyncAuth(self._session, self._scope, self._config)

    @cached_property
    def cluster(self) -> AsyncCluster:
        """Node status, membership, leadership and backups."""
        return AsyncCluster(self._session, self._scope)

    @cached_property
    def tooling(self) -> AsyncTooling:
        """The calls that Statehouse's own integrations and commands use."""
        return AsyncTooling(self._session, self._scope)

    # -- Reads ------------------------------------------------------------------------------------

    @overload
    async def get(
        self,
        agent_id: str,
        key: str,
        *,
        type: type[Value],
        at: At | None = None,
        **options: Unpack[ReadOptions],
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
        **options: Unpack[ReadOptions],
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
        **options: Unpack[ReadOptions],
    ) -> Any: ...
    async def get(
        self,
        agent_id: str,
        key: str,
        default: Any = None,
        *,
        type: Any = None,
        at: At | None = None,
        **options: Unpack[ReadOptions],
    ) -> Any:
        """Read the value of a key.

        Args:
            agent_id: The agent.
            key: The key.
            default: Returned if the key has no value.
            type: Validate the value and return it as this type, such as `Order` or `list[Order]`.
            at: The point to read. Defaults to now.
            **options: `stale` and `verified`; see `ReadOptions`.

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
        result = await self._read_key(self._scope, agent_id, key, at, None, options)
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
        **options: Unpack[ReadOptions],
    ) -> StateResult:
        """Read a key with its version and commit.

        Args:
            agent_id: The agent.
            key: The key.
            namespace: The v1 form of `with_options(namespace=...)`.
            at: The point to read. Defaults to now.
            version: Read this version of the key; versions start at 1. Not allowed with `at`.
            **options: `stale`, `verified` and `preview_bytes`; see `ReadOptions`.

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
        return await self._read_key(self._scope_in(namespace), agent_id, key, at, version, options)

    async def _read_key(
        self,
        scope: Scope,
        agent_id: str,
        key: str,
        at: At | None,
        version: int | None,
        options: ReadOptions,
    ) -> StateResult:
        is_latest = at is None and version is None and scope.point is None
        if is_latest and not (options or scope.stale):
            # Fast path: the most common read builds no protobuf message.
            address = commits.key_address(scope.namespace, agent_id, key)
            result = await self._session.run(
                reads.get_by_address, address, key, None, scope.verified
            )
        else:
            fields = {"agent_id": agent_id, "key": key, "at": at, "version": version}
            request = scope.request(state.GetRequest, options, **fields)
            if version == 0:
                return StateResult(None, 0, 0, False, key)
            result = await self._session.run(reads.get, request)
        if is_latest and outside_reads.blocks.get():
            outside_reads.note_records(self._config, (scope.namespace, agent_id), [result])
        return result

    def _is_read_for_transaction(self, at: At | None) -> bool:
        """Whether a read is of the present, and made in the block of a transaction."""
        return at is None and self._scope.point is None and bool(outside_reads.blocks.get())

    async def get_state_at_version(
        self, agent_id: str, key: str, version: int, namespace: str | None = None
    ) -> StateResult:
        """Read one version of a key. The v1 form of `get_state(version=...)`.

        Args:
            agent_id: The agent.
            key: The key.
            version: The version; versions start at 1.
            namespace: The v1 form of `with_options(namespace=...)`.

        Returns:
            The record. If there is no such version, or it is a tombstone, `exists` is False.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        return await self.get_state(agent_id, key, namespace, version=version)

    async def read_state_at(self, agent_id: str, key: str, at: At) -> StateResult:
        """Read a key at a point in history. An alias of `get_state(at=...)`.

        Args:
            agent_id: The agent.
            key: The key.
            at: A commit_ts, timezone-aware datetime or label.

        Returns:
            The record. If the key had no value then, `exists` is False.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
        """
        return await self.get_state(agent_id, key, at=at)

    async def get_many(
        self,
        agent_id: str,
        keys: Iterable[str],
        *,
        at: At | None = None,
        **options: Unpack[ReadOptions],
    ) -> dict[str, StateResult]:
        """Read several keys of an agent from one snapshot.

        Args:
            agent_id: The agent.
            keys: At most 1,024 keys.
            at: The point to read. Defaults to now.
            **options: `stale`, `verified` and `preview_bytes`; see `ReadOptions`.

        Returns:
            A record for each key, including missing ones, in the given order.

        Raises:
            TooLargeError: There are too many keys.
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        fields = {"agent_id": agent_id, "keys": keys, "at": at}
        request = self._scope.request(state.GetManyRequest, options, **fields)
        results = await self._session.run(reads.get_many, request) if request.keys else []
        if self._is_read_for_transaction(at):
            outside_reads.note_records(self._config, (self.namespace, agent_id), results)
        return dict(zip(request.keys, results, strict=True))

    async def list_keys(
        self,
        agent_id: str,
        *,
        namespace: str | None = None,
        prefix: str = "",
        delimiter: str = "",
        at: At | None = None,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        **options: Unpack[ReadOptions],
    ) -> list[str]:
        """List the keys of an agent that have a value, from one snapshot.

        Args:
            agent_id: The agent.
            namespace: The v1 form of `with_options(namespace=...)`.
            prefix: Only keys with this prefix.
            delimiter: Cut keys off after the first occurrence of this text, such as "/", that
                follows the prefix, and list each result once, as a directory listing does.
            at: The point to read. Defaults to now.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.
            **options: `stale` and `verified`; see `ReadOptions`.

        Returns:
            The keys in bytewise order.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        page = requests.page(prefix, limit, after, reverse)
        fields = {"agent_id": agent_id, "prefix": prefix, "at": at, "page": page}
        scope = self._scope_in(namespace)
        request = scope.request(state.ListKeysRequest, options, delimiter=delimiter, **fields)
        keys, served_at = await self._session.run(reads.list_keys, request)
        if self._is_read_for_transaction(at):
            outside_reads.note_scan(self._config, request, dict.fromkeys(keys), served_at)
        return keys

    async def scan_prefix(
        self,
        agent_id: str,
        prefix: str,
        namespace: str | None = None,
        *,
        at: At | None = None,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        type: Any = None,
        **options: Unpack[ReadOptions],
    ) -> list[StateResult]:
        """Read all keys with a prefix and their values, from one snapshot.

        To paginate over one snapshot, pass the `key` of the last record as `after`, and its
        `served_at` as `at`.

        Args:
            agent_id: The agent.
            prefix: The key prefix; "" means all keys.
            namespace: The v1 form of `with_options(namespace=...)`.
            at: The point to read. Defaults to now.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this key: the last one of the previous page.
            type: Validate each record's value and convert it to this type, as `get` does.
            **options: `stale`, `verified` and `preview_bytes`; see `ReadOptions`.

        Returns:
            The records in bytewise order of their keys.

        Raises:
            TypeMismatchError: A value is not valid for `type`.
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
        fields = {"agent_id": agent_id, "prefix": prefix, "at": at, "page": page}
        request = self._scope_in(namespace).request(state.ScanRequest, options, **fields)
        records, served_at = await self._session.run(reads.scan, request)
        if self._is_read_for_transaction(at):
            versions = outside_reads.versions_of(records)
            outside_reads.note_scan(self._config, request, versions, served_at)
        return reads.typed_records(records, type, agent_id)

    async def read(
        self, *queries: Get | Scan, at: int | datetime | None = None, **options: Unpack[ReadOptions]
    ) -> list[Any]:
        """Run several reads, across agents, in one request and from one snapshot.

        Args:
            *queries: At most 1,024 `Get` and `Scan` queries.
            at: Read at this commit_ts or timezone-aware datetime. Defaults to now. A query's own
                `at` takes precedence.
            **options: `stale`, `verified` and `preview_bytes`; see `ReadOptions`.

        Returns:
            One item per query: a `StateResult` for a `Get`, and a list of them for a `Scan`.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        messages = [self._scope.query(query) for query in queries]
        request = self._scope.request(state.ReadManyRequest, options, queries=messages, at=at)
        if not queries:
            return []
        results, served_at = await self._session.run(reads.read_many, request)
        if self._is_read_for_transaction(at):
            outside_reads.note_queries(self._config, messages, results, served_at)
        return results

    async def snapshot(
        self, agent_id: str, at: At | None = None, **options: Unpack[ReadOptions]
    ) -> Snapshot:
        """Read the entire state of an agent.

        Args:
            agent_id: The agent.
            at: The point to read. Defaults to now.
            **options: `stale` and `verified`; see `ReadOptions`.

        Returns:
            All keys that have a value, and the commit_ts at which they were read.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        request = self._scope.request(state.ScanRequest, options, agent_id=agent_id, at=at)
        results, commit_ts = await self._session.run(reads.scan, request)
        records = {result.key: result for result in results}
        if self._is_read_for_transaction(at):
            versions = outside_reads.versions_of(results)
            outside_reads.note_scan(self._config, request, versions, commit_ts)
        return Snapshot(request.namespace, agent_id, commit_ts, records)

    async def list_agents(
        self,
        *,
        prefix: str = "",
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
        live: bool = False,
        removed: bool = False,
        **options: Unpack[ReadOptions],
    ) -> list[str]:
        """List the agents that have been written to in a namespace.

        Args:
            prefix: Only agent ids with this prefix.
            limit: Return at most this many.
            reverse: Use descending order.
            after: Start after this agent id: the last one of the previous page.
            live: Only agents that currently have at least one value.
            removed: List the removed agents whose ids have not been reused instead. Their history
                can still be read and erased.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The agent ids in bytewise order.

        Raises:
            InvalidRequestError: Both `live` and `removed` are set.
        """
        if live and removed:
            raise InvalidRequestError("live and removed are mutually exclusive")
        page = requests.page(prefix, limit, after, reverse)
        fields = {"prefix": prefix, "page": page, "live": live, "removed": removed}
        request = self._scope.request(state.ListAgentsRequest, options, **fields)
        return await self._session.run(reads.items, request, "agents")

    async def list_namespaces(self, **options: Unpack[ReadOptions]) -> list[str]:
        """List the namespaces that have been written to.

        Args:
            **options: `stale`; see `ReadOptions`.

        Returns:
            The names in bytewise order.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._scope.request(state.ListNamespacesRequest, options)
        return await self._session.run(reads.items, request, "namespaces")

    # -- Queries ----------------------------------------------------------------------------------

    async def query(
        self,
        agent_prefix: str,
        *,
        key: str | None = None,
        key_prefix: str = "",
        where: Mapping[str, Any] | None = None,
        order_by: str | Sequence[str] | None = None,
        descending: bool | Sequence[bool] = False,
        at: int | datetime | None = None,
        type: Any = None,
        limit: int | None = None,
        cursor: str | None = None,
        **options: Unpack[ReadOptions],
    ) -> list[FoundRecord]:
        """List the records of many agents by their fields, now or at any point in history.

        The node examines each record with these names, and sends only the page. Agents that the
        user may not read are left out. A removed agent is there at a point before its removal.

        Args:
            agent_prefix: The prefix of the agent ids; "" means all agents.
            key: Only this key of each agent.
            key_prefix: Only the keys with this prefix.
            where: For each field, its value, or a dict of the operators `$eq`, `$ne`, `$gt`,
                `$gte`, `$lt`, `$lte`, `$in`, `$nin`, `$exists` and `$contains`. A field may be a
                dotted path. JSON that is no object has the one field "value". A range compares two
                numbers or two times by value, also if text spells them, and else two strings as
                text. It matches nothing else.
            order_by: The field to sort by, or a list of up to 8. Numbers sort before times, and
                times before other text. Records without a field are always last. The default
                order, which also breaks ties, is by agent and key.
            descending: Put the highest values first: for all fields, or a list with one for each.
            at: A commit_ts or timezone-aware datetime. Defaults to now.
            type: Validate each record's value and convert it to this type, as `get` does. A field
                that it declares as `str` sorts as text, and compares with a string as text.
            limit: Return at most this many.
            cursor: Continue after the record with this `cursor`, in that record's snapshot. If
                `at` is given too, it must name that snapshot.
            **options: `stale`, `verified` and `preview_bytes`; see `ReadOptions`.

        Returns:
            The records, each with its agent.

        Raises:
            InvalidRequestError: An argument is invalid, such as an operator or the cursor.
            TypeMismatchError: A value is not valid for `type`.
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            TrimmedError: Retention has removed the state at that point.

        Example:
            ```python
            for number, amount in enumerate([7000, 300, 9000]):
                await client.put(f"claim/{number}", "claim", {"amount": amount})
            large = {"amount": {"$gt": 5000}}
            found = await client.query("claim/", key="claim", where=large, order_by="amount")
            assert [row.agent_id for row in found] == ["claim/0", "claim/2"]
            ```
        """
        names = agent_prefix, key, key_prefix
        wanted = querying.Query(self._scope, options, *names, where, at, type)
        order = querying.Order(order_by, descending)
        rows = (await self._session.run(querying.page, wanted, order, limit, cursor)).rows
        if cursor is None and self._is_read_for_transaction(at):
            for row in rows:
                outside_reads.note_records(
                    self._config, (self.namespace, row.agent_id), [row.record]
                )
        return rows

    async def count(
        self,
        agent_prefix: str,
        *,
        key: str | None = None,
        key_prefix: str = "",
        where: Mapping[str, Any] | None = None,
        at: int | datetime | None = None,
        type: Any = None,
        **options: Unpack[ReadOptions],
    ) -> int:
        """Count the records that `query` would return, without downloading them.

        Args:
            agent_prefix: The prefix of the agent ids; "" means all agents.
            key: Only this key of each agent.
            key_prefix: Only the keys with this prefix.
            where: Conditions on the fields, as in `query`.
            at: A commit_ts or timezone-aware datetime. Defaults to now.
            type: Says which fields are text, as in `query`. No value is validated.
            **options: `stale` and `verified`; see `ReadOptions`.

        Returns:
            The number of records.

        Raises:
            InvalidRequestError: An argument is invalid.
            TrimmedError: Retention has removed the state at that point.
        """
        names = agent_prefix, key, key_prefix
        wanted = querying.Query(self._scope, options, *names, where, at, type)
        return (await self._session.run(querying.count, wanted)).number

    # -- Agent attributes -------------------------------------------------------------------------

    async def set_attributes(
        self,
        agent_id: str,
        attributes: Attributes,
        *,
        sort_key: SortKey | None = None,
        **metadata: Unpack[WriteFields],
    ) -> int:
        """Replace the attributes of an agent, by which `find_agents` finds it.

        A thread keeps its framework, user and status, unless `attributes` has their names.

        Args:
            agent_id: The agent. Its first write creates it.
            attributes: One value or several for each name; see `Transaction.set_attributes`.
            sort_key: `find_agents` lists the highest first. Defaults to the time of the commit.
            **metadata: The commit's metadata and `idempotency_key`; see `begin_transaction`.

        Returns:
            The commit_ts.

        Raises:
            InvalidRequestError: An argument is invalid or too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        async with self._begin(metadata) as tx:
            tx.set_attributes(agent_id, attributes, sort_key=sort_key)
        return tx.commit_ts

    async def get_attributes(
        self, agent_id: str, *, at: At | None = None, **options: Unpack[ReadOptions]
    ) -> dict[str, list[str]]:
        """Read the attributes of an agent.

        Args:
            agent_id: The agent.
            at: The point to read. Defaults to now.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The values of each attribute. Empty if the agent has none, or does not exist.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
        """
        request = self._scope.request(state.GetAttributesRequest, options, agent_id=agent_id, at=at)
        response = await self._session.run(reads.read_one, request)
        return wire_attributes.values_by_name(response.attributes)

    async def find_agents(
        self,
        where: Attributes | None = None,
        *,
        prefix: str = "",
        sort_key_from: SortKey | None = None,
        sort_key_before: SortKey | None = None,
        updated_from: datetime | None = None,
        updated_before: datetime | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        **options: Unpack[ReadOptions],
    ) -> list[FoundAgent]:
        """Find agents by their attributes, newest first, in one snapshot of an index.

        Only agents that have attributes, and that the user may read, are found.

        Args:
            where: An agent must have every one of these values.
            prefix: Only agent ids with this prefix.
            sort_key_from: Only agents with this sort key or a higher one.
            sort_key_before: Only agents with a lower sort key.
            updated_from: Only agents whose attributes were last written at or after this time.
                Unlike sort keys, these times are not indexed.
            updated_before: Only agents whose attributes were last written before this time.
            limit: Return at most this many.
            cursor: Start after this agent: `cursor` of the last result of the previous page. An
                agent that has since moved ahead of it is not on any later page.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The agents by descending sort key, then by descending commit_ts.

        Raises:
            InvalidRequestError: An argument is invalid or too large.

        Example:
            ```python
            await client.set_attributes("chat-7", {"user_id": "u217", "status": "waiting"})
            (agent,) = await client.find_agents({"user_id": "u217"}, limit=10)
            assert agent.attributes["status"] == ["waiting"]
            ```
        """
        request = self._scope.request(
            state.FindAgentsRequest,
            options,
            where=wire_attributes.pairs(where, "where"),
            prefix=prefix,
            sort_keys=wire_attributes.interval(sort_key_from, sort_key_before, "sort_key"),
            times_us=wire_attributes.interval(updated_from, updated_before, "updated"),
            limit=limit,
            cursor=wire_attributes.cursor(cursor),
        )
        return [] if limit == 0 else await self._session.run(reads.items, request, "agents")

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
        where: Mapping[str, Any] | Callable[[StateResult], object] | None = None,
        text: Callable[[StateResult], str | None] | None = None,
        distinct: Callable[[StateResult], Hashable] | None = None,
        embed_missing: Callable[[StateResult], Sequence[str]] | None = None,
        **options: Unpack[ReadOptions],
    ) -> list[SearchHit]:
        """Find the records of an agent that best match a query, now or at any point in history.

        The same state gives the same hits and scores. The node ranks a keyword or a semantic
        search. A hybrid search, one with `distinct`, and one of keywords with a function as `text`
        or `where` scans the prefix into an index in this process, and later ones read only what
        has changed.

        Args:
            agent_id: The agent.
            query: Any text. It has no operators, and a blank one matches nothing.
            prefix: Search only the keys with this prefix.
            at: A commit_ts, timezone-aware datetime or label. Defaults to now.
            limit: The maximum number of hits.
            embedder: The model whose vectors to compare with the query's.
            mode: "keyword", "semantic" or "hybrid". Defaults to "hybrid" with an embedder, and to
                "keyword" without one. Only "semantic" omits the records without a vector.
            where: Conditions on the fields, as in `query`, or a function of a record, which must
                not search. It filters the matches before `limit` applies.
            text: Maps a record to its searchable text, or to None to leave it out. Defaults to the
                key and the value's field names, strings and numbers. The index is cached per
                function, so pass the same pure function each time.
            distinct: Maps a record to a deduplication key. Of the records with the same key, only
                the last written can be a hit. As with `text`, pass the same pure function.
            embed_missing: Maps a record without a vector to the texts to embed for it, if any. The
                vectors are kept in the index, and never written. Pass the same pure function.
            **options: `verified`; see `ReadOptions`.

        Returns:
            The hits, best first, and those with equal scores in key order.

        Raises:
            EmbeddingError: The model refused the query, or fails for any text.
            TrimmedError: Retention has removed the state at that point.
        """
        verified = self._scope.read_fields(["verified"], options)["verified"]
        agent = self.namespace, agent_id
        request = search.Search(
            *agent,
            query,
            prefix,
            limit,
            embedder,
            mode,
            text,
            where_function(where),
            distinct,
            verified,
            embed_missing,
        )
        found, served_at = await self._session.run(search.search, request, self._scope.at(at))
        hits = search.Hits(found)
        hits.served_at = served_at
        if self._is_read_for_transaction(at):
            outside_reads.note_records(self._config, agent, [hit.record for hit in hits])
        return hits

    def find_text(
        self,
        texts: str | Iterable[str],
        *,
        history: bool = False,
        prefix: str = "",
        agent_ids: Iterable[str] | None = None,
        keys: Iterable[str] = (),
        after_ts: int = 0,
        commits: bool = True,
        ignore_punctuation: bool = False,
        plain_only: bool = False,
        thread_text: bool = False,
        prefer_follower: bool = False,
        cursor: str | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncGenerator[TextMatches, None]:
        """Find every place in the namespace where a text is stored.

        The node reads all values, attachments, names and attributes that the user may read. It
        ignores case, accents, Unicode forms and whitespace, and sees through JSON escapes, HTML
        entities, percent-encoding, MessagePack and base64. The texts are never stored, logged or
        traced.

        Commits that are made during the search are not included. After a lost connection it
        resumes without gaps or duplicates.

        Args:
            texts: One text or up to 32, each of at most 1,024 bytes. Any of them matches, also
                inside a word.
            history: Also search replaced versions, deleted keys and removed agents.
            prefix: Only agent ids with this prefix.
            agent_ids: Only these agents, 1 to 1,024 of them.
            keys: Only these keys of each agent, at most 1,024.
            after_ts: Only later commits and the versions that they wrote, without what forks
                inherit.
            commits: With `history`, whether to search the metadata of commits.
            ignore_punctuation: Also ignore punctuation, so that `555-0100` finds
                `(555) 0100`.
            plain_only: Skip base64 and attachments, which are slow to search. No value is then
                reported as `embedded`.
            thread_text: With `history`, search the extracted text of threads, which is
                much faster, and skip memories. A thread's matches are the versions that first had
                a message or a value, without what it inherits, and never `is_current`. This does
                not show that a text is stored nowhere.
            prefer_follower: Spare the leader if a follower responds. The result is as recent.
            cursor: Continue after the page that had this cursor.
            **options: `stale`; see `ReadOptions`.

        Yields:
            At least one page, and about two a second. A text is known to be absent only if no page
            has `matches` or `unsearchable` values, or `is_limited`.

        Raises:
            InvalidRequestError: A text is blank or too long, or there are no or too many texts or
                agents.

        Example:
            ```python
            await client.put("scout", "contact", {"email": "Ada@example.com"})
            pages = client.find_text("ada@example.com", history=True)
            assert [match.key async for page in pages for match in page.matches] == ["contact"]
            ```
        """
        request = self._scope.request(
            state.FindTextRequest,
            options,
            texts=text_search.checked_texts(texts),
            agent_ids=agent_ids,
            keys=text_search.checked_texts(keys),
            after_ts=checked_number(after_ts, "after_ts"),
            prefix=prefix,
            history=history,
            commits=history and commits,
            ignore_punctuation=ignore_punctuation,
            plain_only=plain_only,
            thread_text=thread_text,
            cursor=text_search.checked_cursor(cursor),
        )
        pages = text_search.pages_from_follower if prefer_follower else text_search.pages
        return self._session.iterate(pages, request)

    async def backfill_embeddings(
        self,
        agent_id: str,
        embedder: Embedder,
        *,
        prefix: str = "",
        on_progress: Callable[[Backfill], object] | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> Backfill:
        """Embed the records that have no embedding from this model, replacing any other model's.

        The vectors are stored as attachments, so concurrent writes are never overwritten, and each
        value keeps its writer and expiry time. If it is interrupted, call it again to resume.
        One batch is embedded again to see whether another model has used this one's name.

        Args:
            agent_id: The agent.
            embedder: The model.
            prefix: Only keys with this prefix.
            on_progress: Called after each batch of records.
            **metadata: The metadata of its commits, as in `begin_transaction`.

        Returns:
            The final counts, and the keys of the records whose text the model refused.

        Raises:
            EmbeddingError: The model fails for any text. Earlier batches stay committed.
            ManagedKeyError: The keys belong to an integration. Nothing was written.
        """
        claims = self._scope.write_claims()
        search.check_embedder(embedder)
        metadata.setdefault("reason", "embedding backfill")
        attacher = Attacher(self.namespace, agent_id, requests.metadata(**metadata), claims)
        job = BackfillJob(attacher, prefix, embedder)
        callbacks.check_function(on_progress, "on_progress")
        return await self._session.run(job.run, on_progress)

    async def touch(self, agent_id: str, *keys: str) -> list[str]:
        """Restart the TTLs of values, without a new version or event.

        Each value then expires its own TTL from now. It needs the permission to write.

        Args:
            agent_id: The agent.
            *keys: The keys.

        Returns:
            The keys whose TTL restarted: not those that are missing or have no TTL.

        Raises:
            OutcomeUnknownError: The TTLs may or may not have restarted. Repeating it is safe.

        Example:
            ```python
            await client.put("scout", "session", "open", ttl=60)
            assert await client.touch("scout", "session", "missing") == ["session"]
            ```
        """
        claims = self._scope.write_claims()
        return await self._session.run(touch, self.namespace, agent_id, keys, claims)

    # -- Writes and transactions ------------------------------------------------------------------

    async def put(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        if_absent: bool = False,
        **metadata: Unpack[WriteFields],
    ) -> int:
        """Write one key and commit.

        Args:
            agent_id: The agent that owns the key. Its first write creates it.
            key: At most 1,024 bytes of UTF-8.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 64 MiB encoded.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            if_absent: Commit only if the key has no value.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts. Pass it as `at=` to read this state later.

        Raises:
            ConflictError: `if_absent` is set, and the key has a value. Nothing was written.
            InvalidRequestError: A name, the value or `ttl` is invalid or too large.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            commit_ts = await client.put("scout", "goal", {"find": "water"}, reason="user request")
            await client.put("scout", "seen/fox", True, ttl=3600, caused_by=commit_ts)
            ```
        """
        async with self._begin(metadata) as tx:
            tx.put(agent_id, key, value, ttl=ttl, if_absent=if_absent)
        return tx.commit_ts

    async def delete(self, agent_id: str, key: str, **metadata: Unpack[WriteFields]) -> int:
        """Delete one key and commit. Its earlier versions stay in history; see `erase`.

        Args:
            agent_id: The agent.
            key: The key.
            **metadata: `actor`, `reason`, `idempotency_key` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts.

        Raises:
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.
        """
        async with self._begin(metadata) as tx:
            tx.delete(agent_id, key)
        return tx.commit_ts

    async def append(
        self,
        agent_id: str,
        prefix: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> str:
        """Write a value to a new key that sorts after all earlier appends to the prefix.

        Args:
            agent_id: The agent.
            prefix: The start of the new key; not empty. The commit adds a sequence number to it.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 1 MiB encoded.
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
        async with self._begin(metadata) as tx:
            tx.append(agent_id, prefix, value, ttl=ttl)
        return str(tx.results[0])

    async def increment(
        self,
        agent_id: str,
        key: str,
        amount: int = 1,
        *,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> int:
        """Atomically add to a 64-bit counter. A missing key starts at 0.

        Args:
            agent_id: The agent.
            key: The key.
            amount: A signed 64-bit integer.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta. Without it, the key keeps the expiry that it has.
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
        async with self._begin(metadata) as tx:
            tx.increment(agent_id, key, amount, ttl=ttl)
        if tx.results[0] is None:
            raise NotFoundError(
                f"the increment of key {key!r} committed at commit {tx.commit_ts}, but its "
                "result was erased before the response arrived; do not repeat it"
            )
        return int(tx.results[0])

    async def create(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[WriteFields],
    ) -> bool:
        """Write a key only if it has no value.

        Args:
            agent_id: The agent.
            key: The key.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 64 MiB encoded.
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
        async with self._begin(metadata) as tx:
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
        caused_by: int | Sequence[int] | None = (),
        extra: Mapping[str, str] | None = None,
        verified: bool | Head | None = None,
        idempotency_key: str | None = None,
    ) -> AsyncTransaction:
        """Start a transaction. Nothing is sent until it reads or commits.

        Use it as a context manager to commit at the end of the block, or to abort on an exception.
        To retry on conflicts, use `transact`. A key that the block reads through this client, and
        that the transaction then puts or deletes, must be unchanged at the commit.

        Args:
            timeout_ms: The v1 form of `timeout`, in milliseconds.
            namespace: The v1 form of `with_options(namespace=...)`.
            timeout: The transaction expires after this long, in seconds or as a timedelta. By
                default it does not expire.
            actor: Who makes the change. Free text that is not authenticated.
            reason: Why the change is made.
            run_id: The run that the change belongs to.
            tool_call_id: The tool call that makes the change.
            caused_by: The commit_ts of one, or up to 64, earlier commits that led to this one.
                None means no cause.
            extra: Arbitrary string pairs. All metadata together is limited to 16 KiB.
            verified: Check everything that the transaction reads against the hash chain, as in
                `ReadOptions`. Defaults to the client's option.
            idempotency_key: Commit at most once with this key, from any process of this user in
                this namespace. A repeat writes nothing. If it reads, it raises an
                AlreadyCommittedError. Otherwise it gets the first commit_ts and results, or an
                IdempotencyKeyError if its writes differ.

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
        scope = self._scope_in(namespace)
        tx = AsyncTransaction(self._session, scope, timeout_ms, metadata, verified, idempotency_key)
        tx._is_applications = True
        return tx

    def _begin(self, fields: Mapping[str, Any]) -> AsyncTransaction:
        """Begin the transaction of another method, which has no `namespace` parameter."""
        if not fields:
            return AsyncTransaction(self._session, self._scope, None, None)
        if unknown := fields.keys() - _TRANSACTION_OPTIONS:
            raise unknown_option_error(min(unknown))
        tx = self.begin_transaction(**fields)
        tx._is_applications = False
        return tx

    async def transact(
        self,
        fn: Callable[[AsyncTransaction], Awaitable[Result]],
        *,
        attempts: int = TRANSACT_ATTEMPTS,
        timeout: float | timedelta | None = None,
        **metadata: Unpack[TransactionFields],
    ) -> Result:
        """Run a function in a transaction and commit, retrying on conflicts.

        This is optimistic concurrency control: the commit fails if anything that was read through
        the transaction has changed, and `fn` runs again in a new transaction. It must therefore
        have no side effects. For a counter or a budget that many workers share, use `increment`,
        which never conflicts.

        A key that `fn` reads through this client, and then puts or deletes, must be unchanged too.
        A write through this client commits on its own, and gives an `OutsideTransactionWarning`.

        Args:
            fn: An async function that takes the transaction.
            attempts: The maximum number of times to run `fn`.
            timeout: Stop retrying after this long, in seconds or as a timedelta. Defaults to the
                client's timeout.
            **metadata: Passed to `begin_transaction`.

        Returns:
            What `fn` returned in the attempt that committed.

        Raises:
            AlreadyCommittedError: Another call with its `idempotency_key` has committed. `fn` did
                not run, unless the two calls overlapped.
            ConflictError: The attempts or the time ran out. A CursorMovedError is never retried.
            OutcomeUnknownError: It may have committed. Retry with `error.transaction.commit()`.
            TransactionError: The commit failed for another reason. Nothing was written.

        Example:
            ```python
            async def ship(tx):
                if await tx.get("order/7", "status") != "paid":
                    return False
                tx.put("order/7", "status", "shipped")
                return True

            await client.put("order/7", "status", "paid")
            assert await client.transact(ship)
            ```
        """
        timeout_s = self.timeout if timeout is None else checked_wait_s(timeout)
        callbacks.check_function(fn, "fn", is_awaited=not self._session.is_blocking)
        retry = ConflictRetry(attempts, time.monotonic() + timeout_s)
        while True:
            try:
                tx = self._begin(metadata)
                tx._is_applications = True
                async with tx:
                    if metadata.get("idempotency_key") is not None:
                        await self._session.run(reading.choose_snapshot, tx)
                    with slips.Watch(self._session.op_ids, tx):
                        result = await self._session.result_of(fn(tx))
                    callbacks.checked_result(result, "fn")
                return result
            except CursorMovedError:
                raise  # Retrying cannot help: the subscription's position is out of date.
            except ConflictError as error:
                await self._pause_after(error, retry)

    async def _pause_after(self, conflict: ConflictError, retry: ConflictRetry) -> None:
        """Wait before the next attempt, or raise ConflictError if there is none."""
        pause_s = retry.pause_s(time.monotonic(), self._session.jitter())
        if pause_s is None:
            raise _gave_up(conflict, retry.attempts_made) from conflict
        await self._session.pause(pause_s)

    async def rerun(
        self,
        commits: Iterable[int | ReplayEvent],
        fn: Callable[[AsyncTransaction, ReplayEvent], Awaitable[Any]],
        *,
        replace: Replacements | None = None,
        live: Iterable[str] = (),
        concurrency: int = 1,
        progress: Callable[[int, int], object] | None = None,
    ) -> list[Rerun]:
        """Run a transaction's function on what past commits saw, and commit nothing.

        While `fn` runs, every client in its thread and tasks reads that past, returns the recorded
        results of effects, and refuses to write, take a lease or start an effect. Each run is
        independent: it does not see what another would have written. Its transaction has the
        namespace of the original, and so should any client that `fn` uses.

        Args:
            commits: Their commit_ts numbers, or events such as those of `replay` and `impact`.
            fn: An async function that takes a transaction, and the commit's event. The event's
                `metadata` and `operations` say which decision this is.
            replace: Values to read instead, by `(agent_id, key)` in this client's namespace, or by
                `(namespace, agent_id, key)`. Each keeps the version and the time of the value that
                it replaces. `ABSENT` hides a key. One that no run reads gives a warning.
            live: The names of effects that are safe to repeat, such as a model's call. Such an
                effect runs unless it has a record with the same `arguments`, and is not stored.
            concurrency: How many runs may overlap. Above 1, each runs in another task.
            progress: Called with the number of commits done and the total.

        Returns:
            For each commit, in the given order: the result and how the writes differ, or an error.

        Example:
            ```python
            async def refund(tx, event=None):
                tx.put("order/7", "refund", min(800, await tx.get("policy", "limit")))

            await client.put("policy", "limit", 100)
            await client.transact(refund)
            past = [event async for event in client.replay("order/7")]
            (run,) = await client.rerun(past, refund, replace={("policy", "limit"): 500})
            assert run.diffs[0].changed[0].after.value == 500
            ```
        """
        callbacks.check_function(fn, "fn", is_awaited=not self._session.is_blocking)
        backtest = Backtest(self._scope, live, concurrency, progress)
        decisions = Decisions(backtest, commits, replace)
        async with AsyncOverlap(backtest) as runs:
            for batch in batches(decisions.commits):
                for past in await self._session.run(decisions.load, batch):
                    await runs.start(self._rerun_commit, decisions, past, fn)
        warn_of_unread(decisions.unused_replacements(), stacklevel=2)
        return decisions.results()

    async def _rerun_commit(
        self,
        decisions: Decisions,
        past: Past,
        fn: Callable[[AsyncTransaction, ReplayEvent], Awaitable[Any]],
    ) -> None:
        await self._rerun_once(decisions, past, fn)
        if past.namespace.evident:
            await self._rerun_once(decisions, past.in_evident_namespace(), fn)

    async def _rerun_once(
        self,
        decisions: Decisions,
        past: Past,
        fn: Callable[[AsyncTransaction, ReplayEvent], Awaitable[Any]],
    ) -> None:
        scope = Scope(past.namespace.name)
        tx = AsyncTransaction(BoundSession(self._session, past), scope, None, None)
        tx.txn_id, tx._read_at, tx._past = past.event.txn_id, past.at, past
        result, error = None, None
        try:
            try:
                if past.failure is None:
                    with past.active():
                        result = await self._session.result_of(fn(tx, past.decoded))
                    callbacks.checked_result(result, "fn")
            except Exception as raised:
                error = raised
            await self._session.run(decisions.finish, past, tx, result, error)
        finally:
            tx._abort_on_error()

    # -- Undo -------------------------------------------------------------------------------------

    async def revert(
        self, agent_id: str, commit_ts: int, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Undo one commit's changes to an agent's keys, in a new commit.

        A value that has expired is not restored, and any other gets its full TTL again.

        Args:
            agent_id: The agent.
            commit_ts: The commit to undo.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the reverting commit.

        Raises:
            ConflictError: One of the keys has changed since that commit; the error lists them.
            InvalidRequestError: The commit wrote no key of this agent, an old value was erased, or
                the commit only deleted values that have expired.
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
        self._scope.write_claims()
        agent = self.namespace, agent_id
        return await self._session.run(undo.revert, self._begin, agent, commit_ts, metadata)

    async def rollback(
        self,
        agent_id: str,
        at: At,
        *,
        prefix: str = "",
        partial_names: bool = False,
        **metadata: Unpack[MetadataFields],
    ) -> int | None:
        """Reset an agent's values and their attachments to an earlier point, in a new commit.

        History is not rewritten. A value that has expired is not restored, and any other gets its
        full TTL again. If an integration owns some of the keys, the attributes that describe them
        are restored too.

        Args:
            agent_id: The agent.
            at: The commit_ts, timezone-aware datetime or label to return to.
            prefix: Only keys with this prefix.
            partial_names: Let `prefix` end within a name, so that `user-1` also matches `user-10`.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the new commit, or None if nothing differed.

        Raises:
            ConflictError: A key with the prefix was written concurrently.
            InvalidRequestError: `at` is invalid, an old value was erased or trimmed, `prefix` ends
                within a name of a key to change, or the changes do not fit in one transaction.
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
        self._scope.write_claims()
        session, agent = self._session, (self.namespace, agent_id)
        _check_switches(partial_names=partial_names)
        plan = await session.run(undo.plan_rollback, agent, at, None, prefix, partial_names)
        return await session.run(undo.roll_back, self._begin, self.namespace, plan, metadata, False)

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
        prefix: str = "",
        run_id: str = "",
        caused_by: int | None = None,
        with_proof: bool = False,
        with_reads: bool = False,
        with_before: bool = False,
        everything: bool = False,
        **options: Unpack[ReadOptions],
    ) -> AsyncGenerator[ReplayEvent, None]:
        """Iterate over committed events in commit order.

        After a lost connection it resumes without gaps or duplicates.

        Args:
            agent_id: The agent; "" means the whole namespace.
            start_ts: The first point to include: a commit_ts, timezone-aware datetime or label.
            end_ts: The last point to include.
            namespace: The v1 form of `with_options(namespace=...)`.
            limit: Yield at most this many events.
            last: Start this many events before the end, like `tail -n`. Not allowed with `limit`.
            follow: Keep yielding new events indefinitely. Not allowed with `end_ts`, `limit`,
                `run_id` or `caused_by`.
            prefix: Only operations on keys with this prefix.
            run_id: Only events of this run.
            caused_by: Only events that name this commit_ts as a cause. Not allowed with `run_id`.
            with_proof: Include the input of each event's hash, for `check_events`.
            with_reads: Include what each transaction read.
            with_before: Include the previous record of each key.
            everything: Replay the whole cluster, including changes to users and roles. For admins
                only. Not allowed with `agent_id`, `namespace` or `run_id`.
            **options: `stale` and `preview_bytes`; see `ReadOptions`.

        Yields:
            One event per transaction, with the operations that match.

        Raises:
            InvalidRequestError: Mutually exclusive arguments were passed.
            PointOutOfRangeError: A number is a Unix time, far beyond the last commit.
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
        scope = self._scope_in(namespace)
        if follow:
            scope.check_unpinned()
        request = requests.replay(
            scope.namespace,
            agent_id,
            *scope.span(start_ts, end_ts),
            limit=limit,
            last=last,
            follow=follow,
            prefix=prefix,
            run_id=run_id,
            caused_by=caused_by,
            with_proof=with_proof,
            with_reads=with_reads,
            with_before=with_before,
            **scope.read_fields(state.ReplayRequest.DESCRIPTOR.fields_by_name, options),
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
            namespace: The v1 form of `with_options(namespace=...)`.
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
        **options: Unpack[ReadOptions],
    ) -> AsyncGenerator[KeyVersion, None]:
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
            **options: `stale`, `verified` and `preview_bytes`; see `ReadOptions`.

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
        request = self._scope.request(
            history_pb2.VersionsRequest,
            options,
            agent_id=agent_id,
            key=key,
            after_version=after_version,
            newest_first=reverse,
            limit=limit,
            **requests.span(*self._scope.span(start_ts, end_ts), limit),
        )
        return self._session.iterate(history.versions, request)

    async def blame(
        self,
        agent_id: str,
        at: At | None = None,
        *,
        prefix: str = "",
        fields: bool = True,
        **options: Unpack[ReadOptions],
    ) -> list[KeyBlame]:
        """Find the commit that last set each key of an agent.

        Args:
            agent_id: The agent.
            at: The point to read. Defaults to now.
            prefix: Only keys with this prefix.
            fields: Also report the commit that set each top-level field of a JSON object.
            **options: `stale`; see `ReadOptions`.

        Returns:
            One entry for each key that has a value.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
        """
        request = self._scope.request(
            history_pb2.BlameRequest,
            options,
            agent_id=agent_id,
            at=at,
            prefix=prefix,
            fields=fields,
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
        **options: Unpack[ReadOptions],
    ) -> Explanation:
        """Trace the provenance of a key's value.

        Starts at the commit that set the value, and recursively follows what each transaction read
        or observed, and the commits that it named as causes.

        Args:
            agent_id: The agent.
            key: The key.
            at: The point to read. Defaults to now.
            version: Explain this version of the key. Not allowed with `at`.
            limit: Include at most this many commits, nearest first.
            **options: `stale`; see `ReadOptions`.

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
        request = self._scope.request(history_pb2.ExplainRequest, options, **fields)
        return await self._session.run(history.explain, request)

    async def impact(
        self,
        agent_id: str,
        key: str,
        version: int | None = None,
        *,
        last_version: int | None = None,
        also: Iterable[tuple[str, str, int]] = (),
        limit: int | None = None,
        after: int = 0,
        progress: Callable[[int, int], object] | None = None,
        **options: Unpack[ReadOptions],
    ) -> Impact[ReplayEvent]:
        """Find the commits that read a version of a key: the reverse of `explain`.

        Scans the commits since that version was written, in all namespaces, and returns those that
        the caller may read. Reads through a fork that inherited the version count too. A commit
        that wrote no key, such as a refusal, is returned if the caller may read all that it read.
        For the data of a framework, use `statehouse.conversations.impact`, which adds the steps.

        Args:
            agent_id: The agent.
            key: The key.
            version: Defaults to the latest. 0 finds the commits that read that the key had no
                value, because it was not yet written or was deleted.
            last_version: Also find the readers of the versions after `version`, up to this one.
            also: Also find the readers of these, in the same scan: at most 1,024 tuples of agent,
                key and version. One that does not exist has no readers.
            limit: The page size. By default, it returns all readers.
            after: The `next` of the previous page.
            progress: Called during the scan with the number of commits scanned and the total.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The commits, oldest first. The `reads` of each hold only the matching reads.

        Raises:
            InvalidRequestError: `limit` is 0.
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
        _check_positive(last_version=last_version, limit=limit)
        fields = {"agent_id": agent_id, "key": key, "after": after}
        fields |= {"version": version, "last_version": last_version}
        request = self._scope.request(history_pb2.ImpactRequest, options, **fields)
        request.also.extend(map(impact.target, also))
        callbacks.check_function(progress, "progress")
        return await self._session.run(impact.page, request, version, limit, progress)

    async def diff(
        self,
        agent_id: str,
        a: At | None = None,
        b: At | None = None,
        *,
        other: str | None = None,
        prefix: str = "",
        **options: Unpack[ReadOptions],
    ) -> Diff:
        """Compare an agent's state at two points, or the states of two agents.

        Args:
            agent_id: The agent.
            a: The point of the first state: a commit_ts, timezone-aware datetime or label. None
                means now.
            b: The point of the second state. None means now.
            other: Take the second state from this agent.
            prefix: Only keys with this prefix.
            **options: `stale` and `preview_bytes`; see `ReadOptions`.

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
        request = self._scope.request(history_pb2.DiffRequest, options, **fields)
        return await self._session.run(history.diff, request)

    # -- Forks ------------------------------------------------------------------------------------

    async def fork(
        self,
        agent_id: str,
        new_agent_id: str,
        at: At | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> ForkPoint:
        """Create an agent that starts with another agent's state and history.

        No data is copied, and the parent does not change. A thread's fork from before its user was
        known gets that user too.

        Args:
            agent_id: The parent.
            new_agent_id: The id of the fork.
            at: Fork from this commit_ts, timezone-aware datetime or label. Defaults to now.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The point that was forked from, and the commit that created the fork.

        Raises:
            AgentExistsError: `new_agent_id` is in use.
            AgentNotFoundError: The parent did not exist at that point.
            ConflictError: Without `at`, the parent was erased or removed during every attempt.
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
        retry = ConflictRetry(TRANSACT_ATTEMPTS, time.monotonic() + self.timeout)
        while True:
            tx = self._scope.transaction(metadata)
            try:
                point = await self._session.run(forks.fork, tx, agent_id, new_agent_id, at)
                break
            except ConflictError as error:
                await self._pause_after(error, retry)
        if at is not None:
            await self._session.run(
                fork_users.add_later_user, self._scope.transaction(metadata), point
            )
        return point

    async def lineage(
        self,
        agent_id: str,
        *,
        at: At | None = None,
        forks: bool = True,
        **options: Unpack[ReadOptions],
    ) -> Lineage:
        """Look up the ancestors and the forks of an agent.

        Args:
            agent_id: The agent.
            at: If its name was reused, `ancestry` and `removed_at` are those of the agent that had
                it at this point. The forks are always the latest agent's.
            forks: Whether to list the forks. That takes longer with each fork that the agent has
                ever had, even a removed one.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The chain of forks that led to the agent, nearest first, and the forks made from it.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        self._scope.check_unpinned()  # A point selects the ancestors, but not the forks.
        request = self._scope.request(
            history_pb2.LineageRequest, options, agent_id=agent_id, at=at, without_forks=not forks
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
        partial_names: bool = False,
        source_at: At | None = None,
        atomic: bool = True,
        dry_run: bool = False,
        **metadata: Unpack[MetadataFields],
    ) -> Merge:
        """Three-way merge a fork into its parent, in one transaction by default.

        A key that both agents changed to different values since their merge base is a conflict.

        Args:
            source: The fork whose changes are merged. It does not change.
            target: The agent that it was forked from, which receives the changes.
            strategy: How to resolve conflicts: "source", "target", "union" (for lists), "error", or
                a function like `resolve`. It can also be a mapping from key prefixes to these, in
                which the longest matching prefix applies.
            resolve: Resolves the conflicts that `strategy` does not cover. It is called as
                `resolve(key, base, ours, theirs)`, where `ours` is the target's value, and returns
                the merged value. `ABSENT` stands for a missing key. It may be called again if the
                target changes concurrently.
            prefix: Only keys with this prefix.
            partial_names: Let `prefix` and those of `strategy` end within a name, so that `user-1`
                also matches `user-10`.
            source_at: Merge the source as of this point. Defaults to now.
            atomic: If False, use several transactions when one is not enough. Call `merge` again to
                finish an interrupted merge.
            dry_run: Only report what would be written, the conflicts, and whether it is too large.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The keys that were written, the merge base and the commit_ts.

        Raises:
            MergeConflictError: There are unresolved conflicts. Nothing was written.
            InvalidRequestError: `prefix` ends within the name of a key that `source` has changed.
            UnrelatedAgentsError: `source` is not a fork of `target`, or was not yet at `source_at`.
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
        _check_switches(partial_names=partial_names)
        request = merging.MergeRequest(
            self.namespace,
            source,
            target,
            Choices(strategy, resolve, partial_names=partial_names),
            requests.metadata(**metadata),
            dry_run,
            prefix,
            source_at,
            atomic,
            self._scope.write_claims(),
            partial_names=partial_names,
        )
        return await self._session.run(merging.merge_agents, request)

    # -- Watches and subscriptions ----------------------------------------------------------------

    @overload
    def watch(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        after: int | None = None,
        timeout: float | timedelta | None = None,
        progress: Literal[False] = False,
        with_before: bool = False,
        **options: Unpack[ReadOptions],
    ) -> AsyncWatch[ReplayEvent]: ...

    @overload
    def watch(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        after: int | None = None,
        timeout: float | timedelta | None = None,
        progress: bool,
        with_before: bool = False,
        **options: Unpack[ReadOptions],
    ) -> AsyncWatch[ReplayEvent | Progress]: ...

    def watch(
        self,
        agent_id: str = "",
        *,
        prefix: str = "",
        after: int | None = None,
        timeout: float | timedelta | None = None,
        progress: bool = False,
        with_before: bool = False,
        **options: Unpack[ReadOptions],
    ) -> AsyncWatch[ReplayEvent | Progress]:
        """Iterate over events as they are committed.

        Events arrive in order, without gaps or duplicates, even across node failures. To keep the
        position across restarts of your own process, use `subscribe`.

        Args:
            agent_id: The agent; "" means the whole namespace.
            prefix: Only operations on keys with this prefix.
            after: Start after this commit_ts; 0 means the beginning. By default it starts with
                the first commit after this call. With asyncio, that is certain for this client's
                commits and for replies to them; to cover any other, apply `await` to the watch.
            timeout: Stop waiting this long after iteration begins, in seconds or as a timedelta.
                Events that are committed by then are still delivered. None waits indefinitely.
            progress: Also yield `Progress` items between events, with the commit_ts up to which
                everything has been delivered. While the cluster is committing, they arrive several
                times a second, which increases the load on the node.
            with_before: Include the previous record of each key.
            **options: `stale` and `preview_bytes`; see `ReadOptions`.

        Yields:
            Each event, and `Progress` items if requested.

        Raises:
            WatchTimeoutError: `timeout` has passed.
            UnavailableError: No node responded within the client's timeout, or within 5 seconds
                after `timeout`. Resume by passing the last commit_ts you received as `after`.
            TrimmedError: Retention has removed events that were not yet delivered.

        Example:
            ```python
            commit_ts = await client.put("scout", "mood", "calm")
            await client.put("scout", "mood", "curious")
            async for event in client.watch("scout", after=commit_ts, timeout=60):
                assert event.operations[0].value == "curious"
                break
            ```
        """
        self._scope.check_unpinned()
        fields = self._scope.read_fields(["consistency", "preview_bytes"], options)
        request = requests.watch(
            self.namespace, agent_id, prefix, after, with_before=with_before, **fields
        )
        request.progress_notify = progress
        timeout_s = math.inf if timeout is None else checked_wait_s(timeout)
        start = replay.start_now(request, timeout_s) if after is None else None
        items = self._session.iterate(replay.events, request, progress, start, timeout_s)
        return self._session.open_watch(items, start)

    async def subscribe(
        self,
        name: str,
        agent_id: str = "",
        *,
        prefix: str = "",
        start: int | None = None,
        timeout: float | timedelta | None = None,
        with_before: bool = False,
        preview_bytes: int | None = None,
    ) -> AsyncSubscription:
        """Open a durable subscription, which resumes after the last acknowledged event.

        Run one subscriber per name. If there are two, the slower one gets a CursorMovedError.

        Args:
            name: The name of the cursor that stores the position in the cluster.
            agent_id: The agent; "" means the whole namespace.
            prefix: Only operations on keys with this prefix.
            start: A new cursor starts after this commit_ts; 0 means the beginning. Defaults to now.
            timeout: Each loop over the subscription raises WatchTimeoutError after this long; see
                `watch`. The subscription stays open.
            with_before: Include the previous record of each key.
            preview_bytes: See `ReadOptions`.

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
        stream = AsyncSubscription(self._session, self._scope, name, agent_id, prefix)
        stream._set_options(timeout, with_before, preview_bytes)
        return await self._session.run(stream._start, start)

    # -- Leases -----------------------------------------------------------------------------------

    def lease(
        self,
        agent_id: str,
        name: str,
        ttl: float | timedelta = 10.0,
        *,
        timeout: float | timedelta | None = None,
        holder: str | None = None,
    ) -> AsyncLease:
        """Return a distributed lock, scoped to an agent, that expires unless it is renewed.

        Use it as a context manager to acquire and release it; acquiring raises LeaseHeldError after
        `timeout`. A process can be paused for longer than the TTL without noticing, so the block
        is fenced: once the lease is lost, this client's writes to the agent raise LeaseLostError
        there. To fence writes to other agents, or in other threads, call `tx.require(lease)`.

        Args:
            agent_id: The agent.
            name: The name of the lock.
            ttl: The lease expires this long after its last renewal, in seconds or as a timedelta;
                from 1 second to 24 hours.
            timeout: How long to wait for another holder, in seconds or as a timedelta. Defaults to
                the client's timeout.
            holder: The name that other clients see. Defaults to the host name and process id.

        Returns:
            The lease, not yet acquired.

        Raises:
            InvalidRequestError: A name or a duration is invalid.

        Example:
            ```python
            async with client.lease("scout", "map", ttl=10):
                await client.put("scout", "map", ["north"])
            ```
        """
        name = checked_name(name, "name")
        return AsyncLease(self._session, self._scope, agent_id, name, ttl, timeout, holder)

    def claim(
        self,
        agent_id: str,
        ttl: float | timedelta = 10.0,
        *,
        timeout: float | timedelta | None = None,
        holder: str | None = None,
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

        Returns:
            The claim, not yet acquired. Use it as a context manager, and write through its
            `client`.

        Raises:
            InvalidRequestError: A name or a duration is invalid.

        Example:
            ```python
            async with client.claim("scout", holder="worker-1") as claim:
                await claim.client.put("scout", "mood", "calm")
            ```
        """
        return AsyncClaim(self, agent_id, ttl, timeout, holder)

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
        actor: str = "",
        reason: str = "",
        caused_by: int | Sequence[int] | None = (),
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
        actor: str = "",
        reason: str = "",
        caused_by: int | Sequence[int] | None = (),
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
        actor: str = "",
        reason: str = "",
        caused_by: int | Sequence[int] | None = (),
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
                every attempt, apart from a model's new fields that have their defaults.
            on_unknown: What to do if an earlier attempt began and recorded no outcome. None raises
                EffectUnknownError. "retry" runs the action again. A function, called like `action`,
                returns the result, or None if the effect did not happen. None is trusted only once
                the interrupted attempt's `ttl` has passed; the call waits for that, and asks again.
                False, zero or an empty answer raises EffectUnknownError.
            failures: Exceptions that mean the effect did not happen. They are recorded, and
                raised as EffectFailedError by this call and all later ones. Any other exception is
                recorded and re-raised, and leaves the outcome unknown.
            ttl: How long an attempt counts as running after a crash, an exception or a
                cancellation, in seconds or as a timedelta. Under a claim, at most the claim's TTL.
            actor: Who performs it, and holds its lease. Under a claim, it defaults to the claim's
                holder.
            reason: Why. Defaults to the names of the effect and its run.
            caused_by: The commit_ts of each commit that led to it, such as an approval.

        Returns:
            The recorded result, which is the same at every call: as `type`, or else as plain JSON.

        Raises:
            EffectFailedError: This attempt or an earlier one raised one of `failures`.
            EffectNotRecordedError: The action returned, but its result could not be recorded, so
                it may have run twice. The error has the `result`.
            EffectResultError: It happened, but its result cannot be stored or is not a `type`.
            EffectUnknownError: No outcome is recorded; record one with `effects.resolve`.
            InvalidRequestError: An earlier attempt had other arguments, or `on_unknown` is invalid.
            LeaseHeldError: Another attempt still counted as running after the client's timeout.
            LeaseLostError: Its lease, or that of a block around it, was lost before the action.
            StaleOwnerError: The claim was lost, or another client has claimed the agent.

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
        holder = self._scope.claims[-1].holder if self._scope.claims else ""
        metadata = attribution(actor or holder, reason, caused_by)
        runner = EffectRunner(self._session, self._scope, agent_id, metadata)
        effect = Effect(run_id, name, key, arguments)
        return await runner.run(effect, action, on_unknown, failures, ttl, type)

    # -- Removal and erasure ----------------------------------------------------------------------

    async def remove_agent(self, agent_id: str, **metadata: Unpack[MetadataFields]) -> int:
        """Remove an agent with all its keys, labels and leases.

        Its history stays readable at earlier points; see `erase`. The id can be reused, and
        preconditions from before the removal never match the new agent.

        Args:
            agent_id: The agent.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts of the removal.

        Raises:
            AgentNotFoundError: There is no such agent.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._scope.transaction(metadata)
        return await self._session.run(retention.remove_agent, tx, agent_id)

    async def erase(
        self,
        agent_id: str,
        *,
        key: str = "",
        prefix: str = "",
        partial_names: bool = False,
        everything: bool = False,
        before: int = 0,
        forks: bool = False,
        remove: bool = False,
        if_unchanged_since: int | None = None,
        dry_run: bool = False,
        timeout: float | timedelta = 600.0,
        on_progress: Callable[[ErasureStatus], None] | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> ErasureStatus:
        """Erase values permanently: from all history and all disks, even if the id was reused.

        Values that forks inherited from the agent are erased too. Values that the agent inherited
        become unreadable through it, but stay in its ancestor. Key names are not erased. Check
        `remaining` in the result for agents that may hold copies.

        The commits that wrote or deleted the values lose their `actor`, `reason` and `extra`. The
        result counts those that cannot.

        Pass exactly one of `key`, `prefix` and `everything`.

        Args:
            agent_id: The agent; it may have been removed.
            key: Erase the values of this key.
            prefix: Erase the values of all keys with this prefix.
            partial_names: Let `prefix` end within a name, so that `user-1` also matches `user-10`.
            everything: Erase the values of all keys.
            before: Only values that were written before this commit_ts; 0 means all.
            forks: First erase the same keys in all descendants, in one commit each. A fork is
                skipped if the caller may not erase it, or an unrelated agent also had its id.
            remove: With `everything`, also remove the agent in the same commit, if it still exists.
                With `forks`, remove those too. This overrides and ends another client's claim.
            if_unchanged_since: Raise ConflictError, and erase nothing, if a commit after this
                commit_ts wrote to the agent or forked it. Not allowed with `forks`.
            dry_run: Only report what would be erased and what would remain.
            timeout: How long to wait for all members to clear their disks, in seconds or as a
                timedelta. Members that have not done so by then are listed in `waiting`.
            on_progress: Called once the erasure has committed, then whenever the pending members
                change. Without it, a wait of more than 5 seconds is logged as a warning.
            **metadata: Stored with the commit and never erased. Include a `reason`.

        Returns:
            What was erased, what remains, and which members have confirmed.

        Raises:
            AgentNotFoundError: The agent never existed.
            InvalidRequestError: `prefix` ends within a name of a key, even of a deleted one.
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
        claims = self._scope.write_claims()
        _check_switches(
            everything=everything, forks=forks, remove=remove, partial_names=partial_names
        )
        if sum(map(bool, (key, prefix, everything))) != 1:
            raise InvalidRequestError("pass exactly one of key, prefix and everything=True")
        if remove and (before or not everything):
            raise InvalidRequestError(
                "remove=True needs everything=True and no before=; nothing was erased"
            )
        if forks and if_unchanged_since is not None:
            raise InvalidRequestError(
                "if_unchanged_since covers one commit, and forks=True takes several; nothing was"
                " erased"
            )
        target = ErasureChange(
            checked_name(key, "key", empty=True),
            checked_name(prefix, "prefix", empty=True),
            checked_number(before, "before"),
        )
        checked_name(agent_id, "agent_id")
        request = erasure.ErasureRequest(
            self.namespace,
            agent_id,
            target,
            metadata.get("reason", ""),
            requests.metadata(**metadata),
            forks,
            remove,
            claims,
            if_unchanged_since,
            partial_names=partial_names,
        )
        callbacks.check_function(on_progress, "on_progress")
        await self._session.run(ownership.check_erasure, self.namespace, agent_id, target)
        if dry_run:
            return await self._session.run(erasure.dry_run, request)
        return await self._session.run(erasure.erase, request, checked_wait_s(timeout), on_progress)

    # -- Verification -----------------------------------------------------------------------------

    async def head(
        self, at: At | None = None, *, agent_id: str | None = None, address: str | None = None
    ) -> Head:
        """Return the latest commit, with the hash of all history up to it.

        Store it outside the cluster, and pass it to `integrity.verify_consistency` or as
        `verified=` later to detect rewritten history, as long as retention has not trimmed it.

        Args:
            at: Return the last commit at this point instead. If that was trimmed, the result is the
                next commit whose hash is still stored.
            agent_id: The agent that owns the label, if `at` is one.
            address: Query the node at this `host:port`, which may lag behind the leader.

        Returns:
            The commit_ts and the chain hash.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
        """
        scope = self._scope
        stale = scope.stale or address is not None
        request = requests.resolve(scope.namespace, agent_id, scope.at(at), stale=stale)
        return await self._session.run(history.head, request, address)


class AsyncClaim(AsyncLease):
    """A lease on a whole agent, created by `AsyncStatehouse.claim`. Write through its `client`."""

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str,
        ttl: float | timedelta,
        timeout: float | timedelta | None,
        holder: str | None,
    ) -> None:
        super().__init__(client._session, client._scope, agent_id, "", ttl, timeout, holder)
        self._parent = client

    @property
    def client(self) -> AsyncStatehouse:
        """A client whose every commit requires this claim, whichever agent it writes.

        Its writes raise StaleOwnerError, and write nothing, unless the claim is held. It cannot
        make changes to the `cluster`, because those are not transactions.
        """
        scope = self._parent._scope
        return self._parent._with_scope(replace(scope, claims=(*scope.claims, self)))


def _gave_up(last: ConflictError, attempts: int) -> ConflictError:
    """Return the error of a `transact` that ran out of attempts or time."""
    return ConflictError(
        f"transact gave up after {counted(attempts, 'attempt')}; {last}. If many writers share a"
        " counter or a budget, use `increment`, which never conflicts",
        last.conflicts,
    )


def _check_switches(**switches: object) -> None:
    for name, value in switches.items():
        if isinstance(value, str):  # An environment variable's "false" would count as true.
            raise InvalidRequestError(
                f"{name} is {value!r}; pass True or False; nothing was erased or changed"
            )


def _check_positive(**numbers: int | None) -> None:
    for name, number in numbers.items():
        if number is not None and checked_number(number, name) == 0:
            raise InvalidRequestError(f"{name} must be at least 1, got 0")
