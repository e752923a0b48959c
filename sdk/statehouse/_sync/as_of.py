# Generated from _async/as_of.py by scripts/generate_sync.py; do not edit.
"""Reads everything as it was at one commit."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import datetime

    from statehouse._sync.reads import Reads
    from statehouse.models.diff import Diff
    from statehouse.models.events import ReplayEvent
    from statehouse.models.explanation import Explanation
    from statehouse.models.history import Head, KeyBlame, KeyVersion
    from statehouse.models.state import At, Get, Scan, Snapshot, StateResult


class AsOf:
    """Everything as it was at one commit_ts, made by `Statehouse.as_of`.

    The methods mean the same as the client's. Their results never change.
    """

    def __init__(self, client: Reads, head: Head, namespace: str, *, stale: bool = False) -> None:
        self._client = client
        self._head = head
        self._namespace = namespace
        self._stale = stale

    @property
    def commit_ts(self) -> int:
        """The commit_ts of this state."""
        return self._head.commit_ts

    @property
    def committed_at(self) -> datetime | None:
        """When it was committed; None for the empty beginning."""
        return self._head.committed_at

    @property
    def head(self) -> Head:
        """The commit with the hash of all history up to it."""
        return self._head

    def get(
        self, agent_id: str, key: str, default: Any = None, *, namespace: str | None = None
    ) -> Any:
        """The value of the key, or `default`."""
        return self._client.get(agent_id, key, default, **self._here(namespace))

    def get_state(self, agent_id: str, key: str, *, namespace: str | None = None) -> StateResult:
        """The key as it was."""
        return self._client.get_state(agent_id, key, **self._here(namespace))

    def get_many(
        self, agent_id: str, keys: Iterable[str], *, namespace: str | None = None
    ) -> dict[str, StateResult]:
        """Several keys as they were, in the given order; missing ones included."""
        return self._client.get_many(agent_id, keys, **self._here(namespace))

    def list_keys(
        self,
        agent_id: str,
        *,
        namespace: str | None = None,
        prefix: str = "",
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
    ) -> list[str]:
        """The keys that were live, in bytewise order; pages as the client's `list_keys`."""
        page: dict[str, Any] = {"limit": limit, "reverse": reverse, "after": after}
        here = self._here(namespace)
        return self._client.list_keys(agent_id, prefix=prefix, **page, **here)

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
        """The keys with that prefix that were live, and their values, in order; pages, too."""
        return self._client.scan_prefix(
            agent_id, prefix, limit=limit, reverse=reverse, after=after, **self._here(namespace)
        )

    def read(self, *queries: Get | Scan, preview_bytes: int | None = None) -> list[Any]:
        """Several reads, of several agents, in one call; as the client's `read`."""
        here = [replace(one, namespace=one.namespace or self._namespace) for one in queries]
        return self._client.read(
            *here, at=self.commit_ts, stale=self._stale, preview_bytes=preview_bytes
        )

    def snapshot(self, agent_id: str, *, namespace: str | None = None) -> Snapshot:
        """Everything the agent held."""
        return self._client.snapshot(agent_id, **self._here(namespace))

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
    ) -> Iterator[KeyVersion]:
        """The versions the key had by then."""
        return self._client.history(
            agent_id,
            key,
            start_ts=start_ts,
            after_version=after_version,
            reverse=reverse,
            limit=limit,
            **self._here(namespace, "end_ts"),
        )

    def blame(
        self, agent_id: str, *, prefix: str = "", fields: bool = True, namespace: str | None = None
    ) -> list[KeyBlame]:
        """Who had set each key, and each field of an object."""
        here = self._here(namespace)
        return self._client.blame(agent_id, prefix=prefix, fields=fields, **here)

    def explain(
        self, agent_id: str, key: str, *, limit: int = 1000, namespace: str | None = None
    ) -> Explanation:
        """What had led to the key's value."""
        return self._client.explain(agent_id, key, limit=limit, **self._here(namespace))

    def diff(
        self,
        agent_id: str,
        to: At | None = None,
        *,
        other: str | None = None,
        prefix: str = "",
        namespace: str | None = None,
    ) -> Diff:
        """The differences to the state at another point (None: now), or of another agent."""
        here = self._here(namespace, "a")
        return self._client.diff(agent_id, b=to, other=other, prefix=prefix, **here)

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
    ) -> Iterator[ReplayEvent]:
        """The events up to here."""
        return self._client.replay(
            agent_id,
            start_ts,
            limit=limit,
            last=last,
            prefix=prefix,
            run_id=run_id,
            caused_by=caused_by,
            **self._here(namespace, "end_ts"),
        )

    def __repr__(self) -> str:
        moment = f" of {self.committed_at.isoformat()}" if self.committed_at else ""
        return f"<{type(self).__name__} commit_ts {self.commit_ts}{moment}>"

    def _here(self, namespace: str | None, point: str = "at") -> dict[str, Any]:
        """The client's arguments for this point, and `point` the name of the one that takes it."""
        namespace = self._namespace if namespace is None else namespace
        return {"namespace": namespace, point: self.commit_ts, "stale": self._stale}
