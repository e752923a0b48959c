"""Verifies the rows that summarize others: the head, erasure jobs, namespaces and watermarks.

Reads take shortcuts by them. If the head says that no agent was ever removed, for example, the keys
of removed agents have values again.
"""

from collections.abc import Iterator
from typing import Final

from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    INDEXING,
    last_trimmed,
    watermark_of,
)
from statehouse_server.core.erasures import DONE, decode_job
from statehouse_server.core.keys import Table, agent_of, names, namespace_of, number_of
from statehouse_server.storage.integrity.stored_head import is_past_head, stored_head
from statehouse_server.storage.integrity.verification import Rules
from statehouse_server.storage.mvcc.erasures import erasure_at
from statehouse_server.storage.table_rows import Rows

_AFTER_ALL_COMMITS: Final = b"\xff" * 9


def summary_problems(rows: Rows) -> Iterator[str]:
    """Yields an error message, or "", for each row."""
    yield from _head_problems(rows)
    yield from _erasure_problems(rows)
    yield from _namespace_problems(rows)
    yield from _watermark_problems(rows)


def _head_problems(rows: Rows) -> Iterator[str]:
    # What these reads find stays true, so the head that is read after them must agree with it.
    has_removals = rows.first(Table.GENERATIONS, b"") is not None
    has_trimmed = watermark_of(rows, EVERYTHING).events > 0
    last_event = rows.last(Table.EVENTS, _AFTER_ALL_COMMITS)
    head = stored_head(rows)
    if has_removals and not head.removals:
        yield "the head says that no agent was removed"
    if has_trimmed and not (head.trimmed or head.rules):
        yield "the head says that nothing was trimmed"
    if last_event is not None and is_past_head(rows, number_of(last_event[0]), head.commit_ts):
        yield "there is an event after the head"
    first_erasure = rows.first(Table.ERASURES, b"")
    is_erasing = first_erasure is not None and not first_erasure[0].startswith(DONE)
    # If the head has moved, an erasure may have begun or ended.
    if is_erasing != (head.erasures > 0) and stored_head(rows) == head:
        yield "the head is wrong about the erasures in progress"


def _erasure_problems(rows: Rows) -> Iterator[str]:
    """Checks that each erasure in progress selects what its commit says."""
    for agent, row in rows.forward(Table.ERASURES, b"", b""):
        if agent >= DONE:
            return
        job = decode_job(row)
        erasure = erasure_at(rows, agent, job.commit_ts)
        committed = erasure.stored_prefix, erasure.before or job.commit_ts
        is_same = (job.prefix, job.before) == committed
        yield "" if is_same else f"the erasure of commit_ts {job.commit_ts} selects other values"


def _namespace_problems(rows: Rows) -> Iterator[str]:
    """Finds a namespace without agents. event_index_check.py finds one that is not listed."""
    for namespace, _ in rows.forward(Table.NAMESPACES, b"", b""):
        agent = rows.first(Table.AGENTS, namespace)
        is_used = agent is not None and namespace_of(agent[0]) == namespace
        yield "" if is_used else "a namespace is listed that was never written to"


def _watermark_problems(rows: Rows) -> Iterator[str]:
    """Checks that only a namespace with a rule has watermarks, and that each covers those below.

    Watermarks only rise, so the wider one is read second.
    """
    for key, _ in rows.forward(Table.TRIMMED, b"", b""):
        if key >= INDEXING:
            return
        namespace, *agent_and_key = names(key)
        if len(agent_and_key) == 2:
            commit_ts = last_trimmed(rows, key).commit_ts
            is_covered = commit_ts <= watermark_of(rows, agent_of(key)).events
        elif agent_and_key:
            own, wider = watermark_of(rows, key), watermark_of(rows, namespace_of(key))
            is_covered = 0 < own.state <= wider.state and own.events <= wider.events
        else:
            own, wider = watermark_of(rows, key), watermark_of(rows, EVERYTHING)
            is_covered = own.state <= wider.state and own.events <= wider.events
            if not Rules(rows).was_set_in(key):
                yield f"namespace {namespace!r} is marked as trimmed, but never had a rule"
        yield "" if is_covered else f"the trim watermarks of namespace {namespace!r} disagree"
