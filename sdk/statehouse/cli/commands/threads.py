"""The `threads` command."""

import shlex
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from textwrap import indent
from typing import Any, Final

import click
from click.core import ParameterSource

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._values.formatting import format_ts, one_line, span
from statehouse.cli.commands.transcripts import export_runs, export_transcripts
from statehouse.cli.common import output
from statehouse.cli.common.conversation import ABANDONED
from statehouse.cli.common.settings import Settings, command
from statehouse.cli.common.thread_filter import thread_filter_options
from statehouse.conversations import Thread, find_threads, set_answer_tools
from statehouse.conversations._settings.imports import INCOMPLETE_COPY_NOTICE, is_copy_incomplete
from statehouse.conversations._threads import overview
from statehouse.conversations._threads.exporting import THREADS_PER_BATCH_MAX
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations._threads.text_search import (
    MatchedText,
    TextQuery,
    search_conversation,
    search_threads,
)
from statehouse.conversations._threads.threads import Scanned, scan_threads
from statehouse.conversations.users import no_user_notice
from statehouse.memories import browsing
from statehouse.memories.store_layout import memory_name

_TITLE_WIDTH: Final = 60
_HITS_PER_THREAD: Final = 3
_LISTING_OPTIONS: Final = ("inbox", "export", "runs", "search", "agent", "path", "limit", "cursor")


@command()
@thread_filter_options
@click.option("--inbox", is_flag=True, help="Show the waiting and failed threads, and why.")
@click.option(
    "--export",
    is_flag=True,
    help="Print all as JSON Lines, with messages in OpenAI's format. It omits deleted threads,"
    " removed messages and memories, so use `export-customer` for a GDPR access request.",
)
@click.option(
    "--runs",
    is_flag=True,
    help="With --export, print each run's metadata, status, duration, tokens and tool calls, and"
    " no messages. The filters then select runs.",
)
@click.option("--search", metavar="TEXT", help='Find words or a "phrase" in threads and memories.')
@click.option("--thread", "agent", metavar="ID", help="With --search, search only this thread.")
@click.option(
    "--path", type=TEXT_OR_EMPTY, help="With --thread, search only this subgraph or subagent."
)
@click.option(
    "--answer-tools",
    type=TEXT_OR_EMPTY,
    metavar="NAME,...",
    help='Store which tools reach a customer, for traces of all threads; "" if none does.',
)
@click.option(
    "--assign-users",
    "user_field",
    metavar="FIELD|FILE.csv",
    help=(
        "Give LangGraph threads the user whose id is in this field of their state, or any threads"
        " the user in this file with the columns thread_id and user_id."
    ),
)
@click.option("--dry-run", is_flag=True, help="With --assign-users, only show the preview.")
@click.option("--yes", is_flag=True, help="With --assign-users, do not ask for confirmation.")
@click.option("--limit", type=click.IntRange(1), default=20, show_default=True, help="Page size.")
@click.option(
    "--cursor", type=TEXT_OR_EMPTY, help="Pagination cursor, printed after the previous page."
)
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

    To give a thread a user, put user_id in its metadata. In LangGraph, pass {"metadata":
    {"user_id": ...}} in the config of each run, or user_id in its context=. Or name
    the field of the state that has the id, with StatehouseSaver(user_field=...) for new turns and
    --assign-users for stored threads. For another name than user_id, set STATEHOUSE_USER_METADATA.

    --assign-users exits with code 1 if a thread could not be found, read or assigned.
    """
    if options["answer_tools"] is not None:
        _set_answer_tools(settings, thread_filter, options["answer_tools"])
        return
    agent, path = options["agent"], options["path"]
    arguments = thread_filter.arguments(datetime.now(UTC)) | {"cursor": options["cursor"]}
    if inbox + options["export"] + (search is not None) > 1:
        raise click.UsageError(
            "--inbox, --search and --export are mutually exclusive; use --status"
        )
    if options["runs"] and not options["export"]:
        raise click.UsageError("use --runs with --export")
    if options["user_field"] is not None:
        _assign_users(settings, thread_filter, options)
    elif options["dry_run"] or options["yes"]:
        raise click.UsageError("use --dry-run and --yes with --assign-users")
    elif agent is not None or path is not None:
        if not agent or search is None or thread_filter or options["cursor"]:
            raise click.UsageError("use --thread ID [--path PATH] with --search, and no filter")
        _search_one(settings, agent, path, TextQuery(search), limit)
    elif options["export"]:
        settings.require_readable()
        source = click.get_current_context().get_parameter_source("limit")
        count = None if source is ParameterSource.DEFAULT else limit
        export = export_runs if options["runs"] else export_transcripts
        if last := export(settings.client, arguments, count):
            _note_next_page(last)
    elif search is not None:
        settings.require_readable()
        with_memories = not (thread_filter or options["cursor"])
        _search_all(settings, arguments, TextQuery(search), limit, with_memories)
    else:
        settings.require_readable()
        _note_incomplete_copy(settings)
        find = overview.find_stopped if inbox else find_threads
        found = find(settings.client, limit=limit + 1, **arguments)
        (_show_inbox if inbox else _show_list)(settings, found[:limit])
        _note_missing_users(found[:limit])
        if len(found) > limit:
            _note_next_page(found[limit - 1])


def _set_answer_tools(settings: Settings, thread_filter: ThreadFilter, text: str) -> None:
    context = click.get_current_context()
    others = (*_LISTING_OPTIONS, "user_field", "dry_run", "yes")
    has_others = any(
        context.get_parameter_source(name) is ParameterSource.COMMANDLINE for name in others
    )
    if has_others or thread_filter:
        raise click.UsageError(
            "--answer-tools applies to all threads of the namespace; pass it on its own"
        )
    names = sorted({name.strip() for name in text.split(",") if name.strip()})
    set_answer_tools(settings.client, names)
    shown = one_line(", ".join(names)) or "none"
    settings.show({"answer_tools": names}, f"the tools that reach a customer are now: {shown}")


def _assign_users(settings: Settings, thread_filter: ThreadFilter, options: dict[str, Any]) -> None:
    from statehouse.cli.commands.assign_users import assign_users  # Slow to import.

    # Ignoring an option such as --thread would assign more threads than was intended.
    context = click.get_current_context()
    for name in _LISTING_OPTIONS:
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            raise click.UsageError("--assign-users takes only filters, --dry-run and --yes")
    filters = thread_filter.arguments(datetime.now(UTC))
    assign_users(
        settings, options["user_field"], filters, dry_run=options["dry_run"], yes=options["yes"]
    )


def _note_incomplete_copy(settings: Settings) -> None:
    if is_copy_incomplete(settings.client):
        output.note(INCOMPLETE_COPY_NOTICE)


def _show_list(settings: Settings, found: list[Thread]) -> None:
    at = settings.client.head().commit_ts
    found = overview.mark_unfinished(settings.client, found, at)
    titles = [overview.title_of(settings.client, thread, at) for thread in found]
    rows = list(zip(found, titles, strict=True))
    if settings.json or not found:
        documents = [thread.to_dict() | {"title": title} for thread, title in rows]
        settings.show(documents, "No thread matches.")
        return
    headers = ["THREAD", "USER", "FRAMEWORK", "STATUS", "LAST ACTIVITY", "TITLE"]
    cells = []
    for thread, title in rows:
        original = overview.original_of(settings.client, thread, at)
        mark = f"(fork of {_shortened(original)}) " if original else ""
        cells.append((*_cells(thread), mark + _shortened(title)))
    output.table(headers, cells)


def _show_inbox(settings: Settings, found: list[Thread]) -> None:
    at = settings.client.head().commit_ts
    documents, paragraphs = [], []
    for thread, title, stop in overview.inbox_cards(settings.client, found, at):
        details = {
            "fork_of": stop.fork_of or None,
            "questions": stop.questions,
            "asked_before_update": stop.asked_before_update,
            "answers": [item._asdict() for item in stop.answers],
            "errors": stop.errors,
            "code": stop.code,
        }
        documents.append(thread.to_dict() | {"title": title} | details)
        lines = _stop_lines(stop)
        heading = f"{_heading(thread)}  {_shortened(title)}"
        paragraphs.append("\n".join([heading, *(indent(line, "  ") for line in lines)]))
    settings.show(documents, "\n\n".join(paragraphs) or "No thread is waiting or has failed.")


def _stop_lines(stop: overview.StopDetails) -> list[str]:
    lines = []
    if stop.fork_of:
        lines.append(f"fork of: {one_line(stop.fork_of)} (resuming may repeat what was done there)")
    lines += [f"error: {one_line(error)}" for error in stop.errors]
    for question, answer in stop.answers:
        lines += [f"answered question: {output.json_text(question.value)}"] if question else []
        lines.append(f"stored answer, which the code uses again: {output.json_text(answer)}")
    for number, item in enumerate(stop.questions, 1):
        label = f"question {number}" if len(stop.questions) > 1 else "question"
        lines.append(f"{label}: {output.json_text(item.value)}")
    for item in stop.asked_before_update:
        lines.append(f"asked before an update, and asks again: {output.json_text(item.value)}")
    return lines + (["to resume:", indent(stop.code, "  ")] if stop.code else [])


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
    settings: Settings, arguments: dict[str, Any], query: TextQuery, limit: int, with_memories: bool
) -> None:
    _note_incomplete_copy(settings)
    from statehouse._toolkit.views import inline_view, run_inline

    searched, partial, found, last = 0, 0, 0, None
    memories = browsing.MemoryMatches()
    scan = scan_threads(inline_view(settings.client), query.terms, **arguments)
    with output.live_line() as show_progress, ExitStack() as cleanup:
        cleanup.callback(lambda: run_inline(scan.aclose()))
        if with_memories:
            show_progress("Searching memories")
            memories = browsing.search(settings.client, query, limit)
            show_progress("")
            output.stream(_memory_entries(settings, memories))
        batch: list[Thread] = []
        while True:
            item = run_inline(_next(scan))
            if item and found == limit and item.searched > searched:
                break
            if item:
                searched = item.searched
                if item.thread:
                    batch.append(last := item.thread)
                    # Any candidate may be a hit, so a batch has no more than the page lacks.
                    if len(batch) < min(limit - found, THREADS_PER_BATCH_MAX):
                        continue
            results = search_threads(settings.client, batch, query, _HITS_PER_THREAD)
            for thread, matches in zip(batch, results, strict=True):
                partial += matches.is_partial
                if matches.hits:
                    found += 1
                    show_progress("")
                    output.stream(_match_entries(settings, thread, matches.hits, matches.has_more))
            batch = []
            if item is None:
                break
            show_progress(f"Searched {searched:,} threads")
    unread = f" {partial:,} could not be read in full." if partial else ""
    output.note(f"Found in {found:,} of {searched:,} threads.{unread} {memories.summary}".rstrip())
    if last and item:
        _note_next_page(last)


async def _next(scan: AsyncIterator[Scanned]) -> Scanned | None:
    return await anext(scan, None)


def _memory_entries(settings: Settings, memories: browsing.MemoryMatches) -> Iterator[object]:
    for (agent_id, key), hit in memories.hits.items():
        name = memory_name(agent_id, key)
        if settings.json:
            yield {"memory": name, "agent_id": agent_id, "key": key, "hits": [_hit_document(hit)]}
        else:
            yield from (one_line(name), f"  {_hit_line(hit)}")


def _match_entries(
    settings: Settings, thread: Thread, hits: list[MatchedText], has_more: bool
) -> Iterator[object]:
    if settings.json:
        yield thread.to_dict() | {"hits": list(map(_hit_document, hits)), "has_more": has_more}
        return
    yield _heading(thread)
    yield from (f"  {_hit_line(hit)}" for hit in hits)
    if has_more:
        yield "  and more"


def _hit_document(hit: MatchedText) -> object:
    commit_ts = hit.step.commit_ts if hit.step else None
    document = {"source": hit.source, "excerpt": hit.text, "commit_ts": commit_ts}
    return document | {"is_abandoned": hit.step is not None and hit.step.is_abandoned}


def _hit_line(hit: MatchedText) -> object:
    excerpt = "".join(f"**{text}**" if is_match else text for text, is_match in hit.excerpt)
    line = f"{hit.source}: {excerpt}"
    if hit.step is None:
        return line
    if hit.step.is_abandoned:
        line = f"{ABANDONED}  {line}"
    return f"commit={hit.step.commit_ts}  {line}"


def _cells(thread: Thread) -> list[str]:
    graphs = _shortened(",".join(thread.graphs))
    return [
        thread.agent_id,
        ",".join(user.id for user in thread.users) or "-",
        f"{thread.framework}:{graphs}" if graphs else thread.framework,
        _status(thread),
        format_ts(thread.last_activity),
    ]


def _status(thread: Thread) -> str:
    if thread.status != "unfinished":
        return thread.status or "-"
    age_s = (datetime.now(UTC) - thread.last_activity).total_seconds()
    return f"unfinished ({span(age_s, is_age=True)} ago)"


def _heading(thread: Thread) -> str:
    return one_line("  ".join(_cells(thread)))


def _shortened(title: str) -> str:
    title = " ".join(title.split())
    return title if len(title) <= _TITLE_WIDTH else title[: _TITLE_WIDTH - 3] + "..."


def _note_missing_users(listed: list[Thread]) -> None:
    if count := sum(not thread.users for thread in listed):
        # Many applications have no users at all, such as agents that run unattended.
        output.note(no_user_notice(count, is_brief=count == len(listed)))


def _note_next_page(last: Thread) -> None:
    output.note(f"Next page: --cursor {shlex.quote(last.cursor)}")
