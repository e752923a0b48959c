"""The impact page: the threads and steps that read one version of a key."""

import asyncio
from typing import Final

from starlette.responses import Response

from statehouse import provenance
from statehouse.console import totals
from statehouse.console.memory import read_memory
from statehouse.console.request_context import RequestContext
from statehouse.conversations import AgentCommit
from statehouse.conversations._threads import overview
from statehouse.conversations._threads.thread_customers import read_customers
from statehouse.conversations.customers import distinct
from statehouse.models import Read

READERS_PER_PAGE: Final = 100


async def show(context: RequestContext) -> Response:
    """Render one page of readers, grouped by thread, in the order of their first read."""
    agent_id, key, view = context.text("id"), context.text("key"), await context.view()
    after = context.number("after") or 0
    impact = await view.impact(agent_id, key, context.number("version"), after, READERS_PER_PAGE)
    memory = await read_memory(
        view, Read(view.namespace, agent_id, key, impact.version, impact.commit_ts)
    )
    threads: dict[tuple[str, str], list[AgentCommit]] = {}
    for reader in impact.readers:
        threads.setdefault((reader.namespace, reader.agent_id), []).append(reader)
    labels = await asyncio.gather(
        *(overview.labels_of(view.of(ns).client, name, view.head) for ns, name in threads)
    )
    described = await view.decode(provenance.describe_readers, impact.readers)
    of_turns = {reader.commit.commit_ts: reader.customer_ids for reader in described}
    customers = {}
    for (thread, readers), listed in zip(threads.items(), labels, strict=True):
        reading = [customer for reader in readers for customer in of_turns[reader.commit_ts]]
        namespace, name = thread
        customers[thread] = distinct(reading) or await read_customers(
            view.of(namespace).client, name, listed.metadata, view.head
        )
    whole = impact
    if after or impact.next:
        whole = await view.impact(agent_id, key, impact.version, 0, totals.limit_of(context) + 1)
    return context.page(
        "impact.html",
        agent_id=agent_id,
        customers=customers,
        erased={reader.commit.commit_ts for reader in described if reader.is_erased},
        impact=impact,
        key=key,
        memory=memory,
        reads=totals.Total.of(context, len(whole.readers)),
        thread_count=len({(reader.namespace, reader.agent_id) for reader in whole.readers}),
        threads=threads,
        writes={reader.commit.commit_ts: reader.writes for reader in described},
    )
