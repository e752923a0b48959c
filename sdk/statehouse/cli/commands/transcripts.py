"""`threads --export`: each thread, or each run, as one line of JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._values.formatting import counted
from statehouse.cli.common import output
from statehouse.conversations import Decoder, Message, Source, Thread
from statehouse.conversations._decoding.decoders import decoder_of
from statehouse.conversations._decoding.shared_reads import Content
from statehouse.conversations._formats.openai_format import is_readable, openai_messages
from statehouse.conversations._threads.exporting import read_threads
from statehouse.conversations._threads.outline import ONLY_MESSAGES_NOTICE
from statehouse.conversations._threads.overview import UNREADABLE
from statehouse.conversations._threads.runs import RunSearch, ThreadRuns

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@for_both_clients
async def export_transcripts(
    client: AsyncStatehouse, filters: dict[str, Any], limit: int | None
) -> Thread | None:
    """Print the threads that match. If there are more than `limit`, return the last one printed."""
    counts = Counter[str]()

    def lines_of(document: dict[str, Any]) -> list[object]:
        counts["incomplete"] += document["is_complete"] is False
        counts["unknown"] += document["is_complete"] is None
        counts["empty"] += document["is_complete"] is True and not document["messages"]
        return [document]

    exported, last_of_page = await _export(client, filters, limit, _transcript, lines_of)
    notes = [f"Exported {exported:,} threads."]
    if incomplete := counts["incomplete"]:
        notes.append(f'{incomplete:,} could not be read in full, and have "is_complete": false.')
    if unknown := counts["unknown"]:
        notes.append(
            f'{unknown:,} have "is_complete": null: their messages are right only if your reducer'
            " works like add_messages."
        )
    if empty := counts["empty"]:
        notes.append(f"{empty:,} have no messages.")
    output.note(" ".join(notes))
    return last_of_page


@for_both_clients
async def export_runs(
    client: AsyncStatehouse, filters: dict[str, Any], limit: int | None
) -> Thread | None:
    """Print the runs that match. If there are more than `limit` threads, return the last one."""
    search = RunSearch(**{name: value for name, value in filters.items() if name != "cursor"})
    counts = Counter[str]()

    def lines_of(found: ThreadRuns) -> Sequence[object]:
        counts["runs"] += len(found.runs)
        counts["incomplete"] += not found.is_complete
        counts["unrecorded"] += sum(run.counts_only_messages for run in found.runs)
        return found.runs

    thread_filters = search.thread_filters | {"cursor": filters["cursor"]}
    searched, last_of_page = await _export(client, thread_filters, limit, search.read, lines_of)
    notes = [f"Exported {counted(counts['runs'], 'run')} from {counted(searched, 'thread')}."]
    if incomplete := counts["incomplete"]:
        notes.append(f"{incomplete:,} could not be read in full, so runs may be missing.")
    if counts["unrecorded"]:
        notes.append(ONLY_MESSAGES_NOTICE)
    output.note(" ".join(notes))
    return last_of_page


async def _export(
    client: AsyncStatehouse,
    filters: Mapping[str, Any],
    limit: int | None,
    read: Callable[[Source, Thread], Coroutine[Any, Any, Content]],
    lines_of: Callable[[Content], Sequence[object]],
) -> tuple[int, Thread | None]:
    """Print each thread's lines. Return the number of threads, and the last one if more follow."""
    exported, last = 0, None
    with output.live_line() as show_progress:
        async with aclosing(read_threads(client, filters, read)) as threads:
            async for thread, content in threads:
                if exported == limit:
                    return exported, last
                show_progress("")
                output.stream(lines_of(content))
                exported, last = exported + 1, thread
                show_progress(f"Exported {exported:,} threads")
    return exported, None


async def _transcript(source: Source, thread: Thread) -> dict[str, Any]:
    """Return a thread's fields, and its messages in OpenAI's format."""
    messages: Sequence[Message] = ()
    is_complete: bool | None = False
    if decoder := decoder_of(thread.framework):
        with suppress(*UNREADABLE):
            messages, is_complete = await _read_messages(decoder, source)
    return thread.to_dict() | {"is_complete": is_complete, "messages": openai_messages(messages)}


async def _read_messages(decoder: Decoder, source: Source) -> tuple[Sequence[Message], bool | None]:
    """Return a thread's messages, and whether they are complete, or None if that is not known."""
    stored = await decoder.stored_messages(source)
    if stored is not None and all(map(is_readable, stored)):
        return stored, True
    # Subgraphs are not read: what they return is in their caller's messages.
    messages = (await decoder.read(source, [""], "", None, None)).messages
    if not all(map(is_readable, messages)):
        return messages, False
    try:
        return messages, None if await decoder.assumes_reducer(source, "") else True
    except UNREADABLE:
        return messages, False
