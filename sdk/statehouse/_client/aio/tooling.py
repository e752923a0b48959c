"""The calls that serve Statehouse's own integrations and commands."""

from __future__ import annotations

from collections.abc import (
    AsyncGenerator,
    Iterable,
    Mapping,
)
from datetime import timedelta
from typing import Any, Unpack

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.aio.group import AsyncGroup
from statehouse._client.aio.transaction import AsyncTransaction
from statehouse._client.calls import long_scan, reads, replay, text_search, undo
from statehouse._client.calls.attachments import Attacher
from statehouse._client.wire import attributes as wire_attributes
from statehouse._client.wire import requests
from statehouse._shared.suggestions import Target
from statehouse.errors import InvalidRequestError
from statehouse.models.attributes import AttributeHistory, Attributes, SortKey
from statehouse.models.diff import RollbackPlan
from statehouse.models.events import (
    MetadataFields,
    ReplayEvent,
)
from statehouse.models.history import (
    ReadOptions,
)
from statehouse.models.memories import MemoryVersion
from statehouse.models.state import At, StateResult
from statehouse.models.text_matches import AgentMatches


class AsyncTooling(AsyncGroup):
    """The calls behind Statehouse's own tools, available as `AsyncStatehouse.tooling`.

    The integrations, the console and commands such as `forget` use them. An application rarely
    needs them.
    """

    @property
    def target(self) -> Target:
        """This client's cluster and namespace. Its `command` builds a `statehousectl` line."""
        return self._session.config.target._replace(namespace=self._scope.namespace)

    async def get_ttls(
        self,
        agent_id: str,
        keys: Iterable[str],
        *,
        at: At | None = None,
        **options: Unpack[ReadOptions],
    ) -> dict[str, timedelta]:
        """Read the TTLs that values were written with, to write them again with the same.

        Args:
            agent_id: The agent.
            keys: The keys.
            at: The point to read. Defaults to now.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The whole TTL, not the time that is left, of each key that has one.

        Raises:
            TrimmedError: Retention has removed the data.
        """
        fields = {"agent_id": agent_id, "keys": keys, "at": at, "preview_bytes": 0}
        request = self._scope.request(state.GetManyRequest, options, with_ttl=True, **fields)
        return await self._session.run(reads.get_ttls, request)

    def scan_with_ttls(
        self,
        agent_id: str,
        prefix: str = "",
        *,
        at: At | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncGenerator[tuple[StateResult, timedelta | None], None]:
        """Iterate over an agent's keys at one commit, without holding them all in memory.

        After a lost connection it resumes at the same commit, without gaps or duplicates.

        Args:
            agent_id: The agent.
            prefix: Only keys with this prefix.
            at: The point to read. Defaults to now.
            **options: `stale` and `preview_bytes`; see `ReadOptions`.

        Yields:
            Each record in the order of the keys, and its TTL as in `get_ttls`, or None.

        Raises:
            TrimmedError: Retention has removed the data.
        """
        fields = {"agent_id": agent_id, "prefix": prefix, "at": at, "with_ttl": True}
        request = self._scope.request(state.ScanRequest, options, packed=True, **fields)
        return self._session.iterate(long_scan.records_with_ttls, request)

    def replay_abridged(
        self,
        agent_id: str,
        operations_max: int,
        *,
        start_ts: At | None = None,
        end_ts: At | None = None,
        limit: int | None = None,
        last: int | None = None,
        with_before: bool = False,
        **options: Unpack[ReadOptions],
    ) -> AsyncGenerator[ReplayEvent, None]:
        """Like `replay`, with only the first operations of each event, as for a list of commits.

        Args:
            agent_id: The agent; "" means the whole namespace.
            operations_max: The number of operations that an event has at most. 0 means all.
            start_ts: The first point to include.
            end_ts: The last point to include.
            limit: Yield at most this many events.
            last: Start this many events before the end. Not allowed with `limit`.
            with_before: Include the previous record of each key.
            **options: `stale` and `preview_bytes`; see `ReadOptions`.

        Yields:
            One event per transaction. Its `omitted_count` is the number of operations left out.

        Raises:
            TrimmedError: Retention has removed events from `start_ts` on.
        """
        request = requests.replay(
            self._scope.namespace,
            agent_id,
            *self._scope.span(start_ts, end_ts),
            limit=limit,
            last=last,
            with_before=with_before,
            operations_max=operations_max,
            **self._scope.read_fields(state.ReplayRequest.DESCRIPTOR.fields_by_name, options),
        )
        return self._session.iterate(replay.events, request)

    async def find_expired(self, agent_id: str, keys: Iterable[str], *, at: int) -> set[str]:
        """Find the earlier values that must not be restored, because their time is over.

        Args:
            agent_id: The agent.
            keys: The keys.
            at: The commit_ts at which they had those values.

        Returns:
            The keys whose value has expired by now, or was replaced more than its TTL ago.

        Raises:
            TrimmedError: Retention has removed the data.
        """
        self._scope.check_unpinned()
        agent = self._scope.namespace, agent_id
        return (await self._session.run(reads.lifetimes, *agent, at, list(keys))).expired

    async def plan_rollback(
        self,
        agent_id: str,
        at: At,
        *,
        prefix: str = "",
        as_of: int | None = None,
        partial_names: bool = False,
    ) -> RollbackPlan:
        """Find what `rollback` would write, without writing it.

        Args:
            agent_id: The agent.
            at: The commit_ts, timezone-aware datetime or label to return to.
            prefix: Only keys with this prefix.
            as_of: The commit_ts of the state to undo. Defaults to now.
            partial_names: Let `prefix` end within a name, so that `user-1` also matches `user-10`.

        Returns:
            The plan, for `apply_rollback`.

        Raises:
            InvalidRequestError: `prefix` ends within a name of a key to change.
            TrimmedError: Retention has removed the data.
        """
        self._scope.check_unpinned()
        if not isinstance(partial_names, bool):
            raise InvalidRequestError(f"partial_names must be True or False, got {partial_names!r}")
        agent = self._scope.namespace, agent_id
        return await self._session.run(undo.plan_rollback, agent, at, as_of, prefix, partial_names)

    async def apply_rollback(
        self, plan: RollbackPlan, **metadata: Unpack[MetadataFields]
    ) -> int | None:
        """Write exactly the keys of a plan. Later writes to other keys stay.

        Args:
            plan: The result of `plan_rollback`.
            **metadata: Stored with the commit; see `AsyncStatehouse.begin_transaction`.

        Returns:
            The commit_ts, or None if the plan is empty.

        Raises:
            ConflictError: One of its keys was written after `plan.as_of`. If an integration allows
                only a whole rollback, as of a thread, any key counts. Nothing was written.
            ManagedKeyError: It would corrupt an integration's data.
            TooLargeError: The changes do not fit in one commit. Nothing was written.
            OutcomeUnknownError: It may have committed. Repeating it is safe.
        """
        scope = self._scope
        scope.write_claims()
        return await self._session.run(
            undo.roll_back, self._begin, scope.namespace, plan, metadata, True
        )

    def _begin(self, metadata: Mapping[str, Any]) -> AsyncTransaction:
        return AsyncTransaction(self._session, self._scope, None, requests.metadata(**metadata))

    async def recent_keys(
        self,
        agent_id: str,
        prefix: str = "",
        *,
        limit: int = 50,
        at: At | None = None,
        **options: Unpack[ReadOptions],
    ) -> list[StateResult]:
        """Read the keys that were written last, and their values, from one snapshot.

        The node examines the agent's events back to the oldest result, or the keys with the prefix
        if those are fewer.

        Args:
            agent_id: The agent.
            prefix: Only keys with this prefix.
            limit: Return at most this many, up to 1,024.
            at: The point to read. Defaults to now.
            **options: `stale`, `verified` and `preview_bytes`; see `ReadOptions`.

        Returns:
            The live records in descending order of `committed_at`, and then in order of their keys.

        Raises:
            PointOutOfRangeError: The point is after the latest commit, or a time before the first.
            LabelNotFoundError: The agent has no such label.
            TrimmedError: Retention has removed the data.
            HistoryRewrittenError: Verification failed.
        """
        page = requests.page(prefix, limit, "", reverse=False)
        fields = {"agent_id": agent_id, "prefix": prefix, "at": at, "page": page, "recent": True}
        request = self._scope.request(state.ScanRequest, options, **fields)
        return (await self._session.run(reads.scan, request))[0]

    async def count_agents(
        self,
        where: Attributes | None = None,
        *,
        having: Iterable[str] = (),
        sort_key_from: SortKey | None = None,
        sort_key_before: SortKey | None = None,
        limit: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> int:
        """Count the agents that `find_agents` finds, without fetching them.

        The node reads the attributes of each, so pass a `limit` if "more than 1,000" is enough.

        Args:
            where: An agent must have every one of these values.
            having: An agent must have some value of each of these attributes.
            sort_key_from: Only agents with this sort key or a higher one.
            sort_key_before: Only agents with a lower sort key.
            limit: Stop counting at this many.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The number of those that the user may read.

        Raises:
            InvalidRequestError: An argument is invalid or too large.
        """
        request = self._scope.request(
            state.FindAgentsRequest,
            options,
            count_only=True,
            where=wire_attributes.pairs(where, "where"),
            having=wire_attributes.names(having, "having"),
            sort_keys=wire_attributes.interval(sort_key_from, sort_key_before, "sort_key"),
            limit=limit,
        )
        return 0 if limit == 0 else await self._session.run(reads.count_agents, request)

    async def attribute_history(
        self,
        where: Attributes | None = None,
        *,
        names: Iterable[str] = (),
        without: Iterable[str] = (),
        users: Iterable[str] = (),
        agent_id: str | None = None,
        limit: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> list[AttributeHistory]:
        """Find the agents that ever had an attribute, including removed ones.

        It covers all agents that had an id, and what a fork inherited, but not erased or trimmed
        attributes, nor agents that the user may not read. The first call after a node has started
        reads every agent's attributes, and may take longer than the client's timeout. Later calls
        with `where` or `users` use an index.

        Args:
            where: An agent must have had at least one of these values. Defaults to any attribute.
            names: Further attributes whose past values to return, besides those in `where`.
            without: An agent must never have had a non-empty value of any of these attributes. If
                its name was reused, one such generation is enough, and the result has only that
                one's attributes. With `framework` in `names`, a LangGraph thread that has only its
                tasks' writes matches too.
            users: An agent also matches if it has had a user with one of these ids, under any name
                that its writer used for users.
            agent_id: Examine only this agent.
            limit: Return at most this many agents.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The agents in order of their ids.

        Raises:
            InvalidRequestError: An argument is invalid or too large.

        Example:
            ```python
            await client.set_attributes("ticket-7", {"owner": "ada"})
            await client.set_attributes("ticket-7", {"owner": "bo"})
            (ticket,) = await client.tooling.attribute_history({"owner": "ada"})
            assert ticket.values == {"owner": ["bo", "ada"]}
            ```
        """
        request = self._scope.request(
            state.ListAttributeHistoryRequest,
            options,
            where=wire_attributes.pairs(where, "where"),
            names=wire_attributes.names(names, "names"),
            without=wire_attributes.names(without, "without"),
            users=text_search.checked_texts(users),
            **({} if agent_id is None else {"agent_id": agent_id}),
        )
        if limit is None:
            return await self._session.run(reads.items, request, "agents")
        limit = requests.checked_number(limit, "limit")
        return await self._session.run(reads.first_items, request, "agents", limit)

    async def find_memories(
        self,
        *,
        names: Iterable[str] = (),
        users: Iterable[str] = (),
        threads: Iterable[str] = (),
        agent_id: str = "",
        key: str = "",
        prefix: str = "",
        unattributed: bool = False,
        **options: Unpack[ReadOptions],
    ) -> list[MemoryVersion]:
        """Find the versions of memories that are tied to a person, as `statehousectl forget` does.

        A memory is a key of an agent whose id begins with `store/`. Select by up to 32 `names`,
        `users` and `threads`, or by `agent_id`, or by `unattributed`. Agents that the user may not
        read are skipped. The node builds an index first, as for `attribute_history`.

        Args:
            names: A label of the memory's namespace, or its own key, is one of these.
            users: The run that wrote the version named one of these users.
            threads: One of these threads wrote the version.
            agent_id: All writes to this agent, whatever its id, including erased ones.
            key: With `agent_id`, only this key.
            prefix: With `agent_id`, only the keys with this prefix.
            unattributed: The writer named no user, and is no thread that can still be read.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The versions, without their values.

        Raises:
            InvalidRequestError: An argument is invalid, or they select in several ways.

        Example:
            ```python
            await client.put("store/memories", "u7/:home", {"city": "Oslo"})
            (version,) = await client.tooling.find_memories(names=["u7"])
            assert version.key == "u7/:home"
            ```
        """
        address = {"agent_id": agent_id, "key": key, "prefix": prefix}
        request = self._scope.request(
            state.FindMemoriesRequest,
            options,
            names=text_search.checked_texts(names),
            users=text_search.checked_texts(users),
            threads=text_search.checked_texts(threads),
            unattributed=unattributed,
            **{name: value for name, value in address.items() if value},
        )
        return await self._session.run(reads.items, request, "versions")

    def find_agents_with_text(
        self,
        texts: str | Iterable[str],
        where: Attributes | None = None,
        *,
        having: Iterable[str] = (),
        sort_key_from: SortKey | None = None,
        sort_key_before: SortKey | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncGenerator[AgentMatches, None]:
        """Find the agents that have ever stored all of some texts, in the order of `find_agents`.

        It searches the text that a node extracts from their values, on a follower if possible. It
        ignores case, accents, Markdown and the punctuation between words. Whole words of an id or
        of an attribute's value match too. An agent whose attributes change meanwhile may move
        ahead of the search, and is then missed. Close the iterator to stop.

        Args:
            texts: Up to 32 texts. They may be in different values, but not in different
                LangChain messages.
            where: An agent must have every one of these values.
            having: An agent must have some value of each of these attributes.
            sort_key_from: Only agents with this sort key or a higher one.
            sort_key_before: Only agents with a lower sort key.
            **options: `stale`; see `ReadOptions`.

        Yields:
            About two pages a second, with only agents that the user may read.

        Raises:
            InvalidRequestError: An argument is invalid or too large.
        """
        agents = state.AgentFilter(
            where=wire_attributes.pairs(where, "where"),
            having=wire_attributes.names(having, "having"),
            sort_keys=wire_attributes.interval(sort_key_from, sort_key_before, "sort_key"),
        )
        request = self._scope.request(
            state.FindTextRequest,
            options,
            texts=text_search.checked_texts(texts),
            agents=agents,
            history=True,
            ignore_punctuation=True,
            plain_only=True,
        )
        return self._session.iterate(text_search.pages_from_follower, request)

    async def attach(
        self,
        agent_id: str,
        attachments: Iterable[tuple[StateResult, bytes]],
        **metadata: Unpack[MetadataFields],
    ) -> list[str]:
        """Replace the attachments of records that were read, unless they have changed since.

        Each gets a new version with the same value and expiry time. `blame`, and the `written_by`
        and `impact` of conversations, skip that version. Many records take several commits.

        Args:
            agent_id: The agent.
            attachments: Pairs of a record and its new attachment; see `Attached`.
            **metadata: The metadata of the commits, as in `begin_transaction`.

        Returns:
            The keys that got their attachment.

        Raises:
            TooLargeError: An attachment exceeds 256 KiB. Nothing was written.
        """
        claims = self._scope.write_claims()
        attacher = Attacher(self._scope.namespace, agent_id, requests.metadata(**metadata), claims)
        return await self._session.run(attacher.attach, attachments)
