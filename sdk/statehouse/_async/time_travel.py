"""Reads history, makes forks, follows events and checks proofs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

from statehouse_proto.v2 import history_pb2 as wire

from statehouse._async.subscription import AsyncSubscription
from statehouse._calls import forks, history, labels, merging, reads, replay, subscription
from statehouse._calls.transaction import BaseTransaction
from statehouse._merge.three_way import Choices
from statehouse._wire import requests
from statehouse.errors import InvalidRequestError
from statehouse.models import merge
from statehouse.models.history import Head, Lineage

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping

    from statehouse._session.drivers import AwaitingSession
    from statehouse._wire.requests import Request
    from statehouse.config import ClientConfig
    from statehouse.models.diff import Diff
    from statehouse.models.events import MetadataFields, Progress, ReplayEvent
    from statehouse.models.explanation import Explanation
    from statehouse.models.history import (
        Cursor,
        ForkPoint,
        KeyBlame,
        KeyVersion,
        Label,
        Verification,
    )
    from statehouse.models.merge import Merge
    from statehouse.models.state import At


class AsyncTimeTravel:
    """The methods of `AsyncStatehouse` for history, forks and subscriptions.

    A point (`at`, `start_ts`, ...) is a commit_ts, an aware datetime, or a label of the agent.
    **metadata takes the arguments of `begin_transaction`: actor, reason, run_id, and so on.
    """

    _config: ClientConfig
    _session: AwaitingSession

    # -- Points ---------------------------------------------------------------------------------

    async def head(
        self,
        at: At | None = None,
        *,
        agent_id: str | None = None,
        namespace: str | None = None,
        address: str | None = None,
    ) -> Head:
        """The last commit, now or `at` a point, with the hash of all history up to it.

        Keep it: `verify_consistency` shows later that this history has not changed. agent_id: the
        agent that has the label `at`. address: ask this node, which may lag behind. Where the
        commit was trimmed, it is that of the next one whose hash is left.
        """
        namespace = self._namespace(namespace)
        request = requests.resolve(namespace, agent_id, at, stale=address is not None)
        return await self._session.run(history.head, request, address)

    async def label(
        self,
        agent_id: str,
        name: str,
        at: At | None = None,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Names a point of the agent (None: now); returns its commit_ts.

        An existing label moves; its history keeps the earlier points. Names that read like a number
        or a time are refused. Raises AgentNotFoundError for an agent that was never written to.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(labels.set_label, tx, agent_id, name, at)

    async def list_labels(
        self, agent_id: str, *, namespace: str | None = None, stale: bool = False
    ) -> list[Label]:
        """The labels of the agent, in bytewise order; a fork inherits its parent's."""
        request = self._request(wire.ListLabelsRequest, namespace, agent_id=agent_id, stale=stale)
        return await self._session.run(reads.items, request, "labels")

    async def delete_label(
        self,
        agent_id: str,
        name: str,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Deletes a label; returns the commit_ts of the deletion. Raises LabelNotFoundError."""
        tx = self._transaction(namespace, metadata)
        return await self._session.run(labels.delete_label, tx, agent_id, name)

    # -- What was, when, and why ----------------------------------------------------------------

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
        """Every version of the key, tombstones included, with the commit that made it.

        Both bounds are inclusive. To read in pages, set limit, and after_version to the last
        version of the page before. Versions made meanwhile are left out; a lost connection is
        resumed without gap or repeat. preview_bytes, verified: as for `get_state`.
        """
        request = self._request(
            wire.VersionsRequest,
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
        """For each live key, and for each field of an object, the commit that set it."""
        request = self._request(
            wire.BlameRequest,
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
        """How the key got its value: the commit that set it, what it had read, what caused it.

        Goes back to the roots and returns the nearest `limit` commits. Reads are those made with
        ``tx.get``; causes are those given in ``caused_by``.
        """
        if version == 0:
            raise InvalidRequestError("version is 0, which never was; versions count from 1")
        if limit == 0:
            raise InvalidRequestError("limit is 0; an explanation holds one commit at least")
        fields = {"agent_id": agent_id, "key": key, "at": at, "version": version, "limit": limit}
        request = self._request(wire.ExplainRequest, namespace, stale=stale, **fields)
        return await self._session.run(history.explain, request)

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
        """The differences between the agent's states at a and at b (None: now).

        other: compare with the state of this agent at b. preview_bytes: as for `get_state`; what
        differs within a longer value is then not told.
        """
        other = None if other is None else requests.checked_name(other, "other")
        fields = {"agent_id": agent_id, "a": a, "b": b, "other_agent_id": other, "prefix": prefix}
        fields["preview_bytes"] = preview_bytes
        request = self._request(wire.DiffRequest, namespace, stale=stale, **fields)
        return await self._session.run(history.diff, request)

    # -- What if --------------------------------------------------------------------------------

    async def fork(
        self,
        agent_id: str,
        new_agent_id: str,
        at: At | None = None,
        *,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> ForkPoint:
        """Makes a new agent with the state and history of this one at a point (None: now).

        Copies nothing and does not change the parent. Raises AgentExistsError, AgentNotFoundError.
        """
        tx = self._transaction(namespace, metadata)
        return await self._session.run(forks.fork, tx, agent_id, new_agent_id, at)

    async def lineage(
        self, agent_id: str, *, namespace: str | None = None, stale: bool = False
    ) -> Lineage:
        """The forks that led to the agent, its own first, and the forks made of it."""
        request = self._request(wire.LineageRequest, namespace, agent_id=agent_id, stale=stale)
        return await self._session.run(reads.model, request, Lineage)

    async def merge(
        self,
        source: str,
        target: str,
        *,
        strategy: merge.Choose | None = None,
        resolve: merge.Resolver | None = None,
        prefix: str = "",
        source_at: At | None = None,
        atomic: bool = True,
        dry_run: bool = False,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> Merge:
        """Brings what the source changed since both were one into the target, in one transaction.

        A key that both changed differently is a conflict. choose: for all of them, or by prefix of
        the key, the longest counts: "source", "target", "union" (of lists), "error", or a function.
        resolve: a function for those that choose says nothing of, ``resolve(key, base, ours,
        theirs)``, ours being the target's; it may be called again when the target was written to
        meanwhile. Without a decision: MergeConflictError, and nothing is written.

        prefix: merges only keys with this prefix. source_at: merges the source as it was then.
        atomic=False: uses several transactions if one cannot hold all; merge again to continue one
        that was interrupted. dry_run: only tells what would be. Raises UnrelatedAgentsError,
        TooLargeError for more than one transaction holds, and ManagedKeyError if it would corrupt
        an integration's data.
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

    # -- Live -----------------------------------------------------------------------------------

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
        """Events as they are committed, each once, without gaps, over all failures of nodes.

        agent_id "": the whole namespace. after: a commit_ts; 0: from the beginning; None: from the
        first iteration on. progress: between events, yields a `Progress` with the commit_ts up to
        which all events were delivered. Ends only with an error, when no node answers for the
        client's timeout; continue with ``after=`` the last commit_ts you got.
        """
        request = requests.watch(self._namespace(namespace), agent_id, prefix, after, stale=stale)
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
        """A durable reader that continues after the last event acknowledged under this name.

        A new name starts after the commit_ts `start`; 0: at the beginning; None: now. Run one
        reader for each name: of two, the slower one gets a CursorMovedError.
        """
        reader = AsyncSubscription(
            self._session, self._namespace(namespace), name, agent_id, prefix
        )
        return await self._session.run(reader._start, start)

    async def list_cursors(
        self, *, namespace: str | None = None, stale: bool = False
    ) -> list[Cursor]:
        """The cursors of all subscriptions of the namespace, in bytewise order of their names."""
        request = self._request(wire.ListCursorsRequest, namespace, stale=stale)
        return await self._session.run(reads.items, request, "cursors")

    async def delete_cursor(
        self, name: str, *, namespace: str | None = None, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Deletes a cursor; returns the commit_ts of the deletion. Raises NotFoundError."""
        tx = self._transaction(namespace, metadata)
        return await self._session.run(subscription.delete_cursor, tx, name)

    # -- Proofs ---------------------------------------------------------------------------------

    def verify(
        self,
        agent_id: str = "",
        *,
        namespace: str | None = None,
        address: str | None = None,
        after: int = 0,
    ) -> AsyncIterator[Verification]:
        """Has one node (address; None: any live one) check its history against the stored hashes.

        agent_id "": every event after the commit_ts `after`. Yields progress; the last item has
        `finished` set and says whether everything agrees.
        """
        request = requests.verify(self._namespace(namespace), agent_id, after)
        return self._session.iterate(history.verify, request, address)

    async def verify_consistency(self, old: Head) -> Head:
        """Proves that history up to `old` has not changed; returns the present head.

        Fetches the hashes of everything committed since and checks them in this process. Raises
        HistoryRewrittenError, which names the first commit that does not fit.
        """
        if not isinstance(old, Head) or len(old.chain_hash) != 32:
            raise InvalidRequestError(f"head is {old!r:.80}; give a Head, as head() returned it")
        return await self._session.run(history.verify_consistency, old, self.namespace)

    # -- For all calls --------------------------------------------------------------------------

    @property
    def namespace(self) -> str:
        """The namespace of calls that name none."""
        return self._config.namespace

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
