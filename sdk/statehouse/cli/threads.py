"""The `threads` command."""

import shlex
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime
from textwrap import indent
from typing import Any, Final

import click

from statehouse._values.formatting import format_ts, one_line
from statehouse.cli import output
from statehouse.cli.settings import Settings, command
from statehouse.cli.thread_filter import thread_filter_options
from statehouse.conversations import Thread, find_threads, overview
from statehouse.conversations.clients import Client, for_both_clients
from statehouse.conversations.filters import ThreadFilter
from statehouse.conversations.text_search import (
    Hit,
    TextQuery,
    search_conversation,
    search_thread,
    threads_to_search,
)

_TITLE_WIDTH: Final = 60
_HITS_PER_THREAD: Final = 3


@command()
@thread_filter_options
@click.option("--inbox", is_flag=True, help="Show the waiting and failed threads, and why.")
@click.option("--search", metavar="TEXT", help='Find words or a "phrase" in the conversations.')
@click.option("--thread", "agent", metavar="ID", help="With --search, search only this thread.")
@click.option("--path", help="With --thread, the conversation, if the agent has several.")
@click.option("--limit", type=click.IntRange(1), default=20, show_default=True, help="Page size.")
@click.option("--cursor", help="Pagination cursor, printed after the previous page.")
def threads(
    settings: Settings,
    thread_filter: ThreadFilter,
    inbox: bool,
    search: str | None,
    limit: int,
    **options: Any,
) -> None:
    """List or search threads, newest first.

    A thread must have every NAME=VALUE in its metadata, such as user_id=u217. Other commands take
    the id in the THREAD column as their AGENT.
    """
    agent, path = options["agent"], options["path"]
    arguments = thread_filter.arguments(datetime.now(UTC)) | {"cursor": options["cursor"]}
    if inbox and search is not None:
        raise click.UsageError("--inbox and --search are mutually exclusive; use --status")
    if agent is not None or path is not None:
        if not agent or search is None or thread_filter or options["cursor"]:
            raise click.UsageError("use --thread ID [--path PATH] with --search, and no filter")
        _search_one(settings, agent, path, TextQuery(search), limit)
    elif search is not None:
        _search_all(settings, arguments, TextQuery(search), limit)
    else:
        find = overview.find_stopped if inbox else find_threads
        found = find(settings.client, limit=limit + 1, **arguments)
        (_show_inbox if inbox else _show_list)(settings, found[:limit])
        if len(found) > limit:
            _note_next_page(found[limit - 1])


def _show_list(settings: Settings, found: list[Thread]) -> None:
    at = settings.client.head().commit_ts
    titles = [overview.title_of(settings.client, thread, at) for thread in found]
    rows = list(zip(found, titles, strict=True))
    if settings.json or not found:
        documents = [thread.to_dict() | {"title": title} for thread, title in rows]
        settings.show(documents, "No thread matches.")
        return
    headers = ["THREAD", "USER", "FRAMEWORK", "STATUS", "LAST ACTIVITY", "TITLE"]
    headers += ["PATH"] if any(thread.path for thread in found) else []
    cells = [(*_cells(thread), _shortened(title), thread.path) for thread, title in rows]
    output.table(headers, [row[: len(headers)] for row in cells])


def _show_inbox(settings: Settings, found: list[Thread]) -> None:
    at = settings.client.head().commit_ts
    documents, paragraphs = [], []
    for thread in found:
        title = overview.title_of(settings.client, thread, at)
        stop = overview.stop_of(settings.client, thread, at)
        details = {"questions": stop.questions, "errors": stop.errors, "code": stop.code}
        documents.append(thread.to_dict() | {"title": title} | details)
        lines = [f"error: {one_line(error)}" for error in stop.errors]
        lines += [f"question: {output.json_text(item.value)}" for item in stop.questions]
        lines += ["to resume:", indent(stop.code, "  ")] if stop.code else []
        heading = f"{_heading(thread)}  {_shortened(title)}"
        paragraphs.append("\n".join([heading, *(indent(line, "  ") for line in lines)]))
    settings.show(documents, "\n\n".join(paragraphs) or "No thread is waiting or has failed.")


def _search_one(
    settings: Settings, agent: str, path: str | None, query: TextQuery, limit: int
) -> None:
    matches = search_conversation(settings.client, agent, path, query, limit)
    output.stream(map(_hit_document if settings.json else _hit_line, matches.hits))
    if matches.has_more:
        output.note("There are older matches; raise --limit to see them.")
    if matches.is_partial:
        output.note("Some messages could not be read, so they were not searched.")
    if not matches.hits:
        output.note("No message matches.")


def _search_all(
    settings: Settings, arguments: dict[str, Any], query: TextQuery, limit: int
) -> None:
    searched, partial, found, last = 0, 0, 0, None
    scan = threads_to_search(settings.client, **arguments)
    with output.live_line() as show_progress:
        while found < limit and (last := _next(settings.client, scan)):
            matches = search_thread(settings.client, last, query, _HITS_PER_THREAD)
            searched, partial = searched + 1, partial + matches.is_partial
            if matches.hits:
                found += 1
                show_progress("")
                output.stream(_match_entries(settings, last, matches.hits, matches.has_more))
            show_progress(f"Searched {searched:,} threads")
    unread = f" {partial:,} could not be read in full." if partial else ""
    output.note(f"Found in {found:,} of {searched:,} threads.{unread}")
    if last and _next(settings.client, scan):
        _note_next_page(last)


@for_both_clients
async def _next(_client: Client, scan: AsyncIterator[Thread]) -> Thread | None:
    return await anext(scan, None)


def _match_entries(
    settings: Settings, thread: Thread, hits: list[Hit], has_more: bool
) -> Iterator[object]:
    if settings.json:
        yield thread.to_dict() | {"hits": list(map(_hit_document, hits)), "has_more": has_more}
        return
    yield _heading(thread)
    yield from (f"  {_hit_line(hit)}" for hit in hits)
    if has_more:
        yield "  and more"


def _hit_document(hit: Hit) -> object:
    commit_ts = hit.step.commit_ts if hit.step else None
    return {"source": hit.source, "excerpt": hit.text, "commit_ts": commit_ts}


def _hit_line(hit: Hit) -> object:
    excerpt = "".join(f"**{text}**" if is_match else text for text, is_match in hit.excerpt)
    return (f"ts={hit.step.commit_ts}  " if hit.step else "") + f"{hit.source}: {excerpt}"


def _cells(thread: Thread) -> list[str]:
    return [
        thread.agent_id,
        ",".join(thread.metadata.get("user_id", ())) or "-",
        thread.framework,
        thread.status or "-",
        format_ts(thread.last_activity),
    ]


def _heading(thread: Thread) -> str:
    return one_line("  ".join(_cells(thread) + ([f"path={thread.path}"] if thread.path else [])))


def _shortened(title: str) -> str:
    title = " ".join(title.split())
    return title if len(title) <= _TITLE_WIDTH else title[: _TITLE_WIDTH - 3] + "..."


def _note_next_page(last: Thread) -> None:
    output.note(f"Next page: --cursor {shlex.quote(last.cursor)}")
