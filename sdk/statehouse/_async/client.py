"""Connects to a cluster: the client, its transactions and views of the past."""

from __future__ import annotations

import asyncio
import math
import os
import time
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack

from statehouse_proto.v2 import state_pb2 as state

from statehouse import config
from statehouse._async import undo
from statehouse._async.as_of import AsyncAsOf
from statehouse._async.auth import AsyncAuth
from statehouse._async.cluster import AsyncCluster
from statehouse._async.effects import AsyncEffects
from statehouse._async.leases import AsyncClaim, AsyncLease
from statehouse._async.reads import AsyncReads
from statehouse._async.transaction import AsyncTransaction
from statehouse._calls import cluster, history, leases, reads
from statehouse._session.drivers import AwaitingSession, open_session
from statehouse._session.retry import TRANSACT_ATTEMPTS, ConflictRetry
from statehouse._wire import requests
from statehouse._wire.requests import checked_name, checked_wait_s
from statehouse.errors import ConflictError, CursorMovedError, InvalidRequestError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence
    from datetime import timedelta
    from os import PathLike

    from statehouse.models.events import MetadataFields, TransactionFields
    from statehouse.models.leases import LeaseHolder
    from statehouse.models.state import At


Request = TypeVar("Request")
Result = TypeVar("Result")


class AsyncStatehouse(AsyncReads, AsyncEffects):
    """A client of one cluster; make one and share it among all tasks of an event loop.

        async with AsyncStatehouse("localhost:50051") as client:
            await client.put("scout", "goal", {"find": "water"}, reason="the user asked")
            goal = await client.get("scout", "goal")

    - one key: `put`, `delete`, `create`, `add`, `append`; several, all or none: `begin_transaction`
    - read, decide and write, without races: `transact`
    - read: `get`, `get_state`, `scan_prefix`, `snapshot`; with ``at=``, as it was then
    - how it came so: `replay`, `history`, `explain`, `diff`; what if: `fork`, `merge`

    - url: ``host:port``, or several, in a list or separated by commas (localhost:50051). One live
      node is enough: the client learns the others from it.
    - namespace: of calls that name none ("default")
    - timeout: seconds that each call may take with all its retries (30)
    - credentials: the file that `statehousectl` made for this user, which has a url, too; "": none
    - tracing: whether calls make spans of OpenTelemetry (no)

    What is left out comes from the environment, such as STATEHOUSE_URL, else it is the default in
    brackets. The first call connects.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        namespace: str | None = None,
        timeout: float | timedelta | None = None,
        *,
        credentials: str | PathLike[str] | None = None,
        tracing: bool | None = None,
    ) -> None:
        self._config = config.resolve(url, namespace, timeout, os.environ, credentials, tracing)
        self._session = open_session(AwaitingSession, self._config)
        self.auth = AsyncAuth(self._session, self._config)
        self.cluster = AsyncCluster(self._session)

    @property
    def timeout(self) -> float:
        """Seconds each call may take with all its retries."""
        return self._config.timeout_s

    # -- the cluster ----------------------------------------------------------------------------

    async def health(self) -> str:
        """ "ok" if a node serves and knows a leader; raises ConnectionError after a few seconds."""
        return await self._session.run(cluster.health)

    async def version(self) -> tuple[str, str]:
        """The version and the git sha of one node."""
        status = await self.cluster.status()
        return status.version, status.git_sha

    # -- transactions ---------------------------------------------------------------------------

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
    ) -> AsyncTransaction:
        """A new transaction; sends nothing. After timeout_ms it can no longer be committed.

        verified: what it reads is proven, as `get_state` tells. The other arguments are stored with
        the event: who, why, in which run, by which tool call, caused by which earlier commit_ts,
        and free-form strings.
        """
        if timeout is not None:
            if timeout_ms is not None:
                raise InvalidRequestError("pass timeout or timeout_ms, not both")
            timeout_ms = math.ceil(1000 * checked_wait_s(timeout))
        metadata = requests.metadata(actor, reason, run_id, tool_call_id, caused_by, extra)
        return AsyncTransaction(
            self._session, self._namespace(namespace), timeout_ms, metadata, verified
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
        """Runs ``fn(tx)`` and commits; after a conflict, runs it again in a new transaction.

        Read with ``await tx.get`` what the writes depend on: all reads of one run see the state at
        one commit_ts. fn may run several times, so it must have no other effect. When `attempts`
        or `timeout` (seconds) are used up, raises the last ConflictError; any other error at once.
        """
        timeout_s = self.timeout if timeout is None else checked_wait_s(timeout)
        retry = ConflictRetry(attempts, time.monotonic() + timeout_s)
        while True:
            try:
                async with self.begin_transaction(namespace=namespace, **metadata) as tx:
                    result = await self._session.result_of(fn(tx))
                return result
            except CursorMovedError:
                raise  # running fn again cannot move the subscription on
            except ConflictError:
                pause_s = retry.pause_s(time.monotonic(), self._session.jitter())
                if pause_s is None:
                    raise
            await asyncio.sleep(pause_s)

    async def put(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        namespace: str | None = None,
        ttl: float | timedelta | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Writes one key in a transaction of its own; returns the commit_ts.

        ttl: seconds after which the value is deleted. metadata: ``actor=``, ``reason=`` and what
        else `begin_transaction` stores with the event.
        """
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.write(agent_id, key, value, ttl=ttl)
        return tx.commit_ts

    async def delete(
        self,
        agent_id: str,
        key: str,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Deletes one key in a transaction of its own; returns the commit_ts. Its past stays."""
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
        **metadata: Unpack[MetadataFields],
    ) -> str:
        """Writes a value to a new key behind all others appended to the prefix; returns the key."""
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
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Adds a whole number to that of a key, 0 if it is absent; returns the sum.

        Raises:
            NotFoundError: It committed, but the key was erased before a retry could get the sum.
        """
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.increment(agent_id, key, amount, ttl=ttl)
        if tx.results[0] is None:
            raise NotFoundError(
                f"the add to key {key!r} committed at commit_ts {tx.commit_ts}, but its sum was "
                "erased before the response arrived; do not repeat it"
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
        **metadata: Unpack[MetadataFields],
    ) -> bool:
        """Writes one key unless it holds a value; returns whether it wrote."""
        async with self.begin_transaction(namespace=namespace, **metadata) as tx:
            tx.create(agent_id, key, value, ttl=ttl)
        return bool(tx.results[0])

    async def revert(
        self,
        agent_id: str,
        commit_ts: int,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Takes back what one commit did to the agent's keys, in a new commit; returns that one's.

        Raises ConflictError, which names the keys, where one was written to since. The ttl of a
        value begins anew. Raises ManagedKeyError if it would corrupt an integration's data.
        """
        return await undo.revert(self, agent_id, commit_ts, namespace, metadata)

    async def rollback(
        self,
        agent_id: str,
        at: At,
        *,
        prefix: str = "",
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int | None:
        """Makes the agent's keys what they were `at` a point, in a new commit; returns that one's.

        None: nothing differed. prefix: only keys with this prefix. The ttl of a value begins anew.
        Raises ConflictError if such keys are written to meanwhile, TooLargeError if they do not fit
        into one transaction, ManagedKeyError if it would corrupt an integration's data.
        """
        return await undo.rollback(self, agent_id, at, prefix, namespace, metadata)

    # -- leases ---------------------------------------------------------------------------------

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
        """A name of the agent that one holder has at a time; ``async with`` takes it.

        ttl: seconds after which it ends if its holder is silent. timeout: how long to wait for
        another holder, by default the client's timeout; then LeaseHeldError is raised. holder: what
        others are told, by default this host and process.
        """
        name = checked_name(name, "name")
        return AsyncLease(self, agent_id, name, ttl, timeout, holder, namespace)

    def claim(
        self,
        agent_id: str,
        ttl: float | timedelta = 10.0,
        *,
        timeout: float | timedelta | None = None,
        holder: str | None = None,
        namespace: str | None = None,
    ) -> AsyncClaim:
        """The agent itself, as a lease: while it lasts, only its holder writes the agent.

        Others get StaleOwnerError, but may write keys that begin with ``inbox/``.
        """
        return AsyncClaim(self, agent_id, "", ttl, timeout, holder, namespace)

    async def list_leases(
        self, agent_id: str | None = None, *, namespace: str | None = None, stale: bool = False
    ) -> list[LeaseHolder]:
        """Who holds what now: of one agent, or of all in the namespace."""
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
        """Ends a lease, or without a name the claim of the agent, whoever holds it.

        Returns the commit_ts. The holder's next transaction that requires it fails. Raises
        LeaseLostError or StaleOwnerError if nobody holds it.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(leases.end, tx, agent_id, name)

    # -- points ---------------------------------------------------------------------------------

    async def as_of(
        self,
        at: At | None,
        agent_id: str | None = None,
        *,
        namespace: str | None = None,
        stale: bool = False,
    ) -> AsyncAsOf:
        """A read-only view of everything as it was at `at` (None: now).

        agent_id: the agent that has the label `at`. stale: any node may answer this and all reads
        of the view, so it works without a majority. Raises PointOutOfRangeError,
        LabelNotFoundError.
        """
        namespace = self._namespace(namespace)
        request = requests.resolve(namespace, agent_id, at, stale=stale)
        head = await self._session.run(history.resolve, request)
        return AsyncAsOf(self, head, namespace, stale=stale)

    # -- the end --------------------------------------------------------------------------------

    async def close(self) -> None:
        """Closes all connections; calls under way in other tasks fail."""
        await self._session.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<AsyncStatehouse {','.join(self._config.endpoints)} namespace={self.namespace!r}>"
