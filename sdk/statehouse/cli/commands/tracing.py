"""The `trace` command, and the lines that `memory repair` and `impact` share with it."""

import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from statehouse import conversations, provenance
from statehouse._client.algorithms.search.text import text_of
from statehouse._shared import suggestions
from statehouse._values.formatting import counted, format_login, format_ts, one_line
from statehouse.cli.common import output, questions
from statehouse.cli.common.model import load_judge, model_option
from statehouse.cli.common.settings import Point, Settings, at_option, command, key_address
from statehouse.conversations._attribution.causes import UNRECORDED_NOTICE
from statehouse.conversations._settings.imports import INCOMPLETE_COPY_NOTICE, is_copy_incomplete
from statehouse.conversations.users import no_user_notice
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.models.events import claimed_actor
from statehouse.provenance import (
    Appearance,
    Copy,
    Customer,
    Gap,
    LikelySource,
    MemoryVersion,
    TextOrigin,
    Trace,
)
from statehouse.provenance.model import FIRST_SEARCH_LIMIT

_QUESTIONS_SHOWN_MAX: Final = 5
_QUESTIONS_FOR_A_PROGRAM_MAX: Final = 25
"""Without a terminal, each round of answers is another command, so a round has more questions."""
_TEXT_CHARS_MAX: Final = 160
_NAMES_SHOWN_MAX: Final = 5
_ORIGINS: Final = {
    "message": "a message brought it in",
    "tool": "a tool's result brought it in",
    "model": "a model, or the application's code, first produced it",
    "write": "it was written outside any thread",
    "unknown": "it first appears here, but what came before is not known",
}
_APPEARANCES: Final = {
    "message": "wrote it",
    "tool": "from a tool",
    "answer": "told",
    "same_words": "same words",
    "other": "in a thread",
    "memory": "in a memory",
}
_EXPOSURES: Final = {
    "told": "told",
    "same_words": "same words",
    "unknown": "unknown",
    "waiting": "waiting",
    "read": "only read",
}

text_option = click.option(
    "--text", required=True, help="The wrong words, as the answer or the memory has them."
)
start_at_option = at_option(
    "For a thread: start at its last answer with the words up to this point"
)


@command("start")
@click.argument("key", required=False)
@text_option
@start_at_option
@click.option("--version", type=click.IntRange(min=1), help="For a memory: the version.")
@click.option(
    "--ask/--no-ask",
    default=None,
    help="Ask which texts say the same. The default on a terminal, without --model.",
)
@click.option(
    "--verdict",
    "verdicts",
    multiple=True,
    metavar="ID=yes|no|1,3|undo",
    help="Say whether a listed text is wrong, or which of its sentences are. Repeatable.",
)
@model_option
@click.option("--reset", is_flag=True, help="First delete all verdicts about these words.")
@click.option("--all", "lists_all", is_flag=True, help="List all questions, verdicts and threads.")
@click.option("--csv", "as_csv", is_flag=True, help="Print the customers as CSV.")
def trace(
    settings: Settings,
    start: str,
    key: str | None,
    *,
    text: str,
    at: Point | None,
    version: int | None,
    ask: bool | None,
    verdicts: Sequence[str],
    model_name: str | None,
    reset: bool,
    lists_all: bool,
    as_csv: bool,
) -> None:
    """Follow a wrong answer to its origin, copies and customers.

    START is a thread or a memory that has the wrong words. With KEY, it is any agent.

    It follows recorded reads, and searches all threads for the words. Answers that only the search
    finds are counted apart until you confirm them.

    Models reword, so it asks which of the texts on the recorded paths say the same, and
    follows each yes. The verdicts are stored for the console, for `memory repair` and for the
    next trace of the same words.

    To see only what one answer had read, use `explain`.
    """
    if as_csv and settings.json:
        raise click.UsageError("--csv cannot be combined with -o json")
    given = questions.parse_answers(verdicts)
    if ask is None:
        is_for_a_program = as_csv or settings.json or bool(given) or bool(model_name)
        ask = sys.stdin.isatty() and sys.stderr.isatty() and not is_for_a_program
    judge = None if model_name is None else load_judge(model_name)
    if reset:
        provenance.clear_verdicts(settings.client, text, actor=settings.metadata["actor"])

    began = time.monotonic()
    limit = None if lists_all else FIRST_SEARCH_LIMIT
    first = run_trace(settings, start, key, text, at=at, version=version, search_limit=limit)
    decisions = questions.Decisions(settings, first, judge)
    is_slow = questions.is_slow_since(began)
    # The model is asked here and not in `run_trace`, so that an interrupt keeps its earlier rounds.
    if given or judge:
        decisions.decide(questions.verdicts_of(given, decisions.trace))
    if ask:
        decisions.ask(is_slow=is_slow)

    result = decisions.trace
    if as_csv:
        # A CSV has no place to say that it is partial.
        with output.stage_progress() as report:
            result = provenance.with_all_customers(settings.client, result, progress=report)
        output.line(result.to_csv().replace("\r\n", "\n").removesuffix("\n"))
    else:
        lines = [*trace_lines(result), "", *_sentence_lines(result, lists_all=lists_all)]
        settings.show(result, "\n".join(lines))
    notes = note_lines(result)
    if judge:
        notes.insert(0, one_line(judge.summary()))
    if as_csv:
        notes[:0] = [f"sentences: {result.counts}", summary(result)]
    has_readers = any(thread.read for thread in result.threads)
    if result.copies and not has_readers and not result.timeline:
        notes.append(UNRECORDED_NOTICE)
    if result.threads and not any(thread.users for thread in result.threads):
        notes.append(no_user_notice(len(result.threads), is_brief=True))
    output.note("\n".join(notes))


def run_trace(
    settings: Settings,
    agent: str,
    key: str | None,
    text: str,
    *,
    at: Point | None,
    version: int | None,
    search_limit: int | None = None,
) -> Trace:
    """Trace from a thread, a memory's name, or an agent and its key."""
    is_thread = key is None and (
        "/" not in agent or bool(conversations.list_paths(settings.client, agent))
    )
    if is_thread and version:
        raise click.UsageError("--version is for a memory, not for a thread")
    if not is_thread and at is not None:
        raise click.UsageError("--at is for a thread, not for a memory")
    start: dict[str, Any] = {"thread": agent} if is_thread else {"memory": key_address(agent, key)}
    if at is not None:
        start["at"] = settings.client.as_of(at, agent).commit_ts
    try:
        with output.stage_progress() as report:
            return provenance.trace(
                settings.client,
                text,
                **start,
                version=version,
                search_limit=search_limit,
                progress=report,
            )
    except (InvalidRequestError, NotFoundError):
        # The start may be among what has not been copied yet.
        if is_copy_incomplete(settings.client):
            output.note(INCOMPLETE_COPY_NOTICE)
        raise


def trace_lines(trace: Trace) -> Iterator[str]:
    """Yield the waiting drafts, likely sources, timeline, origins, copies and customers."""
    if trace.totals["drafts"]:
        yield from draft_lines(trace)
        yield ""
    for source in trace.likely_sources:
        yield from source_lines(source, trace)
        yield ""
    yield from _timeline_lines(trace)
    for origin in trace.origins:
        yield from origin_lines(origin, trace)
    if not trace.is_only_imported:
        versions = counted(len(trace.copies), "version")
        if trace.timeline or trace.origins:
            yield ""
        yield f"copies: {versions}, {trace.totals['memories']:,} current"
        yield from map(_copy_line, trace.copies)
    if unlinked := [copy for copy in trace.unlinked if not (copy.is_imported and trace.timeline)]:
        yield "\nalso found by a search, although no recorded read leads there:"
        yield from map(_copy_line, unlinked)
    yield f"\n{summary(trace)}"
    known_origins = {origin.thread for origin in trace.origins if origin.kind != "unknown"}
    on_timeline = {item.place.commit_ts for item in trace.timeline if item.is_answer}
    for customer in trace.customers:
        answer = customer.first_answer
        if answer is None or answer.commit_ts not in on_timeline:
            yield _customer_line(customer, known_origins)
    if trace.totals["unconfirmed_answers"]:
        yield (
            "  same words: only a search found the answer, which may mean something else."
            " Confirm its sentence to count it as told"
        )
    if trace.counts.unchecked and trace.totals["threads_read"]:
        who = "the others" if _has_mere_mentions(trace) else "those who only read it"
        yield f"  {who} may have been told in a sentence that is unchecked"
    if trace.unread_threads:
        unread = counted(trace.unread_threads, "more thread")
        yield (
            f"this list is partial: it has the earliest and the latest, and {unread} may have the"
            " words too. To read all, add --csv or --all"
        )


def _has_mere_mentions(trace: Trace) -> bool:
    return bool(trace.timeline) or any(customer.is_only_mentioned for customer in trace.customers)


def source_lines(source: LikelySource, trace: Trace) -> Iterator[str]:
    """Yield where to look, and the first and the latest answer that have the text from there."""
    scope = ", going by the threads that were read" if trace.unread_threads else ""
    yield one_line(f"{source.label}: {source.title}{scope}")
    yield from textwrap.wrap(source.notice, 100, initial_indent="  ", subsequent_indent="  ")
    for line in source.given_lines or ():
        yield f"  {'given:':<14} {excerpt(line, trace)}"
    if source.call:
        yield f"  {'first call:':<14} {excerpt(str(source.call))}"
    places = {
        "first seen:": source.first_seen,
        "first answer:": source.first_answer,
        "latest answer:": source.latest_answer,
    }
    for label, item in places.items():
        if item is not None:
            yield f"  {label:<14} {_appearance_line(item)}"
            yield f"      {excerpt(item.text, trace)}"


def _timeline_lines(trace: Trace) -> Iterator[str]:
    if trace.timeline:
        yield "timeline of the imported history, from the first appearance:"
    for item in trace.timeline:
        yield f"  {_appearance_line(item)}"
        yield f"      {excerpt(item.text, trace)}"
    if trace.timeline and trace.origins:
        yield ""


def _appearance_line(item: Appearance) -> str:
    parts = [format_ts(item.time) if item.time else "(time unknown)", _APPEARANCES[item.kind]]
    if item.time and item.may_be_older:
        parts[0] += " or earlier"
    if item.kind == "memory":
        parts.append(item.place.name)
    else:
        parts += [_name(item.customer_id), f"thread={item.place.agent_id}"]
    if item.is_guess:
        parts.append("(guessed)")
    return one_line("  ".join(parts))


def _sentence_lines(trace: Trace, *, lists_all: bool) -> Iterator[str]:
    yield f"sentences: {trace.counts}"
    limit = _QUESTIONS_SHOWN_MAX if sys.stdout.isatty() else _QUESTIONS_FOR_A_PROGRAM_MAX
    shown = trace.questions if lists_all else trace.questions[:limit]
    if shown:
        yield from questions.claim_lines(trace)
        yield "Do the texts below state it, or rely on it? Run this again with --ask, or with"
        yield "one option for each answer. A yes leads to new questions."
        yield "  --verdict ID=no    the text does not"
        yield "  --verdict ID=yes   its >>marked<< sentences do"
        yield "  --verdict ID=1,3   these sentences do"
        yield trace.stop_notice
        yield f"questions: {len(shown):,} of {len(trace.questions):,}"
    for question in shown:
        yield from (f"  {line}" for line in questions.question_lines(question))
    if not lists_all:
        yield from _doubtful_rejection_lines(trace)
    if lists_all and trace.decided:
        yield "verdicts, which --verdict changes:"
        for sentence in trace.decided:
            yield from (f"  {line}" for line in questions.sentence_lines(sentence))
    elif trace.decided or len(shown) < len(trace.questions):
        yield "to list all questions and verdicts, add --all"
    if trace.totals["memories"] or trace.totals["unlinked_memories"]:
        yield "When you have finished, preview the repair, with the same START and --text:"
        options = ["--text", "WORDS", "--statement", "RIGHT FACT", "--dry-run"]
        yield "  " + suggestions.command("memory repair", "START", options=options)
        yield "A coding assistant should stop there, and show the origin and preview to a person."


def _doubtful_rejection_lines(trace: Trace) -> Iterator[str]:
    """Yield what a judge rejected despite the words, as a text can talk a model into a no."""
    doubtful = []
    for sentence in trace.decided:
        is_guessed_no = sentence.by == "judge" and not sentence.states
        if is_guessed_no and trace.matcher.splitter.wording.spans(sentence.text):
            doubtful.append(sentence)
    if doubtful:
        yield f"a model rejected {counted(len(doubtful), 'sentence')} with the words:"
    for sentence in doubtful[:_QUESTIONS_SHOWN_MAX]:
        yield from (f"  {line}" for line in questions.sentence_lines(sentence))


def note_lines(trace: Trace) -> list[str]:
    """Return the limits of a trace."""
    notes = list(gap_lines(trace.gaps))
    if not trace.is_only_imported:
        notes.append(provenance.SCOPE)
    if trace.counts.guessed:
        notes.append(
            "A model's verdicts are guesses, and so are the copies and customers that follow from"
            " them. A person confirms them in the preview of `memory repair`; --yes skips them."
        )
    if trace.tools_notice:
        notes.append(one_line(trace.tools_notice))
    return notes


def draft_lines(trace: Trace) -> Iterator[str]:
    """Yield the calls with the text that wait for approval, if there are any."""
    count = trace.totals["drafts"]
    if not count:
        return
    yield f"{counted(count, 'waiting draft')} can still be stopped; a repair changes no draft:"
    for thread in trace.threads:
        for draft in thread.drafts:
            parts = [f"thread={thread.agent_id}", _name(draft.customer_id), f"{draft.tool}:"]
            yield f"  {one_line('  '.join(parts))} {excerpt(draft.text, trace)}"


def summary(trace: Trace) -> str:
    """Return the totals of customers and threads."""
    totals = trace.totals
    exposures = []
    for exposure in _EXPOSURES:
        occurs = totals[f"threads_{exposure}"] or totals[f"customers_{exposure}"]
        if occurs or exposure in ("told", "read"):
            exposures.append(exposure)
    labels = _EXPOSURES | {"same_words": "with the same words"}
    if _has_mere_mentions(trace):
        labels["read"] = "other"
    parts = []
    for kind in ("customers", "threads"):
        counts = [f"{totals[f'{kind}_{name}']:,} {labels[name]}" for name in exposures]
        parts.append(f"{kind}: {', '.join(counts)}")
    text = "; ".join(parts)
    if totals["threads_without_user"]:
        text += f" ({totals['threads_without_user']:,} without a user)"
    return text


def origin_lines(origin: TextOrigin, trace: Trace) -> Iterator[str]:
    """Yield where a text came from, and what else that turn read or wrote."""
    parts = [f"commit={origin.commit_ts}", format_ts(origin.committed_at)]
    if origin.thread:
        parts.append(f"thread={origin.thread}")
    parts += [f"user={user}" for user in origin.customer_ids]
    parts = [*map(one_line, parts), *format_login(origin.login)]
    if actor := claimed_actor(origin.actor, origin.login):
        parts.append(f"actor={one_line(actor)}")
    if origin.is_guess:
        yield 'origin: unknown; perhaps here. Answer the questions marked "may be the source"'
    elif origin.kind == "model" and origin.reads:
        yield "origin: a model, or the application's code, made it up; it may have misread a memory"
    elif origin.unchecked:
        sources = "an unchecked sentence"
        if origin.unchecked > 1:
            sources = f"one of {origin.unchecked:,} unchecked sentences"
        yield f"origin: unknown; it first appears here, perhaps reworded from {sources}"
    else:
        yield f"origin: {_ORIGINS[origin.kind]}"
    yield f"  {'  '.join(parts)}"
    is_the_question = origin.message is not None and origin.message.text == origin.question
    if origin.question and origin.kind != "message" and not is_the_question:
        yield f"  after user: {excerpt(origin.question)}"
    if origin.call:
        yield f"  call: {excerpt(str(origin.call))}"
    if origin.message:
        yield f"  {excerpt(str(origin.message), trace)}"
    if origin.kind in ("model", "unknown"):
        yield from (f"  read {version_line(version)}" for version in origin.reads)
    yield from (f"  also wrote {version_line(version)}" for version in origin.other_writes)


def gap_lines(gaps: Sequence[Gap]) -> Iterator[str]:
    """Yield why a result may be incomplete."""
    for gap in gaps:
        names = list(gap.names[:_NAMES_SHOWN_MAX])
        if len(gap.names) > len(names):
            names.append(f"and {len(gap.names) - len(names):,} more")
        line = f"incomplete: {gap.message}"
        if names:
            line += f" ({', '.join(names)})"
        yield one_line(line)


def version_line(version: MemoryVersion, trace: Trace | None = None) -> str:
    """Return a memory's name, version and text."""
    text = "(deleted)" if version.value is None else excerpt(text_of(version.value), trace)
    return f"{one_line(version.name)} v{version.version}  {text}"


def excerpt(text: str, trace: Trace | None = None) -> str:
    """Shorten a text to one line, around the trace's claim if it is there."""
    spans = trace.spans(text) if trace and len(text) > _TEXT_CHARS_MAX else []
    start = max(spans[0][0] - _TEXT_CHARS_MAX // 2, 0) if spans else 0
    shown = " ".join(text[start:].split())
    if len(shown) > _TEXT_CHARS_MAX:
        shown = f"{shown[:_TEXT_CHARS_MAX]}..."
    if start:
        shown = f"...{shown}"
    return one_line(shown)


def _copy_line(copy: Copy) -> str:
    parts = [f"{copy.name} v{copy.version}", "current" if copy.is_current else "changed since"]
    if copy.hops:
        parts.insert(0, f"hop {copy.hops}")
        if copy.is_uncertain:
            parts.append("uncertain")
    if copy.is_guess:
        parts.append("guessed")
    if copy.is_imported:
        parts.append("imported")
    if copy.thread:
        parts.append(f"thread={copy.thread}")
    return f"  {one_line('  '.join(parts))}"


def _name(customer: provenance.CustomerId | None) -> str:
    return str(customer or "(no user)")


def _customer_line(customer: Customer, known_origins: set[str]) -> str:
    """Return a customer's line. `known_origins` are the threads whose origin is not unknown."""
    threads = [row.agent_id for row in customer.threads if row.exposure == customer.exposure]
    label = _EXPOSURES[customer.exposure]
    if customer.is_only_mentioned:
        label = "mentioned"
    parts = [f"{label:<10}", _name(customer.customer_id)]
    parts.append(", ".join(threads[:_NAMES_SHOWN_MAX]))
    others = len(customer.threads) - len(threads[:_NAMES_SHOWN_MAX])
    if others:
        parts.append(f"and {counted(others, 'other thread')}")
    if customer.is_erased:
        parts.append("(erased)")
    if customer.is_guess:
        parts.append("(guessed)")
    answers = customer.answers
    if answers and all(answer.is_abandoned for answer in answers):
        parts.append("(in an answer that was since replaced)")
    origin_threads = {thread.agent_id for thread in customer.threads if thread.is_origin}
    if origin_threads:
        parts.append("(origin)" if origin_threads & known_origins else "(earliest known)")
    return f"  {one_line('  '.join(parts))}"
