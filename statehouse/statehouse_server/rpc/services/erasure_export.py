"""Reads what the erasure log records: erasures, and changes of access and of retention rules."""

import heapq
from collections.abc import Iterable, Iterator

from statehouse_proto.v2 import history_pb2

from statehouse_server.core import access, ancestry, system_records
from statehouse_server.core.model import Event, Origin
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import CommittedErasure
from statehouse_server.rpc.backend import StateView

Row = history_pb2.ErasureRecord | history_pb2.PolicyChange


def rows(
    view: StateView, origin: Origin, after: int, *, with_policy: bool
) -> Iterator[Row | Pause]:
    """Yield the records after a commit, in commit order. Each has a commit of its own."""
    sources: list[Iterable[Row]] = [(_erasure(row, origin) for row in view.erasures(after))]
    if with_policy and after < view.commit_ts:
        events = view.events(access.NAMESPACE, access.AGENT, after + 1)
        sources.append(_changes(events, "", origin))
        for namespace in view.namespaces():
            if view.last_rule_change(namespace) > after:
                events = view.events(namespace, system_records.RULES, after + 1)
                sources.append(_changes(events, namespace, origin))
            yield None
    yield from heapq.merge(*sources, key=lambda row: row.commit_ts)


def _changes(events: Iterable[Event | Pause], namespace: str, origin: Origin) -> Iterator[Row]:
    for event in filter(None, events):
        for operation, value in zip(event.rows, event.values, strict=True):
            yield history_pb2.PolicyChange(
                commit_ts=event.commit_ts,
                epoch=ancestry.epoch_of(origin, event.commit_ts),
                namespace=namespace,
                key=operation.key,
                value=value.decode(),
            )


def _erasure(row: CommittedErasure, origin: Origin) -> Row:
    epoch, last = row.covers(origin)
    return history_pb2.ErasureRecord(
        commit_ts=row.commit_ts,
        committed_at_us=row.committed_at_us,
        namespace=row.namespace,
        agent_id=row.agent_id,
        key=row.erasure.key,
        prefix=row.erasure.prefix,
        removed=row.removed,
        reason=row.reason,
        covers_epoch=epoch,
        covers_commit_ts=last,
        login=row.login,
        actor=row.actor,
        erasable=[
            history_pb2.AgentPattern(name=name, exact=exact) for name, exact in row.erasable or ()
        ],
    )
