"""The pages that trace a text, take answers to its questions, and download the customers.

`statehouse.provenance` does all the work. The text is only ever in the body of a POST, so that it
reaches no browser history and no proxy's log.
"""

from collections.abc import Sequence
from contextlib import aclosing
from copy import copy
from datetime import timedelta
from typing import Any, Final

from starlette.concurrency import run_in_threadpool
from starlette.responses import RedirectResponse, Response

from statehouse import InvalidRequestError, PermissionDeniedError, provenance
from statehouse.console import diagram, formatting
from statehouse.console.forms import read_fields
from statehouse.console.investigations import Investigation
from statehouse.console.request_context import RequestContext
from statehouse.conversations._text.wording import Wording
from statehouse.conversations._threads.redaction import for_display
from statehouse.errors import TrimmedError
from statehouse.models.events import ErasureChange
from statehouse.provenance import Change, Copy, Question, Trace
from statehouse.provenance._verdicts.matching import SENTENCES_MAX
from statehouse.provenance._walk.ranking import shares_subject
from statehouse.provenance.model import NOES_TO_STOP

WAIT_S: Final = 1.0
"""How long a page waits for the result before it shows the progress instead."""
ROWS_SHOWN: Final = 200
_QUESTIONS_SHOWN: Final = 50
_BUTTONS: Final = ("yes", "no", "undo")
"""The value of each is the id of a question, or of a decided sentence."""
_FRESH: Final = timedelta(seconds=5)
"""A new trace is shown once without a check for erasures, or a busy cluster would never show it."""
_CORRECTION: Final = """\
from statehouse import provenance
from statehouse.integrations.langgraph import correct_threads

scoped = client.with_options(namespace={namespace!r})
trace = provenance.trace(scoped, {text!r}, {start})
plan = provenance.plan_repair(scoped, trace, {replacement!r}, statement={statement!r})
thread_ids = {thread_ids!r}
results = correct_threads(graph, thread_ids, plan)"""


async def show(context: RequestContext) -> Response:
    """Start a trace, or render one: its progress, or else its questions, result and repairs."""
    if context.request.method == "POST":
        return await _start(context)
    investigation = await find(context)
    if context.text("wait"):
        await investigation.wait_for_follower(WAIT_S)
    elif not (investigation.has_news or investigation.is_running):
        await investigation.update(context.client)  # A reload shows what others have decided.
    await _trace_again_if_erased(context, investigation)
    await investigation.wait(WAIT_S)
    trace = investigation.trace
    memories = (*trace.copies, *trace.unlinked) if trace else ()
    may_repair = bool(await writable(context, memories))
    if investigation.is_running:
        is_asking_model = investigation.is_asking_model
        return context.page(
            "tracing.html", is_asking_model=is_asking_model, **common(context, investigation)
        )

    trace = investigation.trace
    investigation.is_seen, investigation.has_news = True, False
    new_judge = context.console.new_judge
    return context.page(
        "trace.html",
        NOES_TO_STOP=NOES_TO_STOP,
        SCOPE=provenance.SCOPE,
        SENTENCES_MAX=SENTENCES_MAX,
        columns=diagram.columns_of(trace) if trace else [],
        correction=_correction(investigation),
        full=investigation.with_all_customers,
        hides_guesses=trace is not None and _has_likely_question(trace),
        is_following=investigation.is_following,
        is_reworded=trace is not None and _is_reworded(trace),
        last_decision=_last_decision(investigation),
        may_repair=may_repair,
        may_store=investigation.may_store,
        misread=_misread_memories(trace) if trace else [],
        model_notice=new_judge().notice if new_judge else "",
        model_summary=investigation.judge.summary() if investigation.judge else "",
        noes_in_a_row=investigation.noes_in_a_row,
        questions=_questions(trace, first_id=context.text("first")) if trace else [],
        remaining=investigation.remaining,
        repaired=_repaired(investigation),
        repairs=[copy(repair) for repair in investigation.repairs.values()],
        restart=_start_address(context, investigation.start),
        trace=trace,
        traced_at=investigation.traced_at,
        **common(context, investigation),
    )


async def decide(context: RequestContext) -> Response:
    """Take a verdict or undo one, or start or stop asking the model."""
    investigation = await find(context)
    if context.request.method != "POST":
        return redirect(context, investigation)
    form = await read_fields(context)
    if form.get("model") == "stop":
        investigation.stop_model()
        await investigation.wait(WAIT_S)
    elif form.get("model") == "ask":
        await _ask_model(context, investigation)
    else:
        await _take_verdict(context, investigation, form)
    return redirect(context, investigation)


async def _ask_model(context: RequestContext, investigation: Investigation) -> None:
    if context.console.new_judge is None:
        raise InvalidRequestError("this console was started without --model; nothing was sent")
    if investigation.is_asking_model:
        return  # A double click.
    # Text that has been erased must not go to the provider.
    await _trace_again_if_erased(context, investigation)
    await until_idle(investigation)
    investigation.start_model(context.client, context.console.new_judge)


async def _take_verdict(
    context: RequestContext, investigation: Investigation, form: dict[str, str]
) -> None:
    buttons = [name for name in _BUTTONS if name in form]
    if len(buttons) != 1:
        raise InvalidRequestError("the form needs one verdict; nothing was written")
    await until_idle(investigation)
    trace, button, name = investigation.trace, buttons[0], form[buttons[0]]
    questions = {question.id: question for question in trace.questions} if trace else {}
    sentence_ids = {*trace.verdicts, *(item.id for item in trace.decided)} if trace else set()
    if button == "undo" and (name in sentence_ids or name in investigation.decisions):
        await investigation.undo(context.client, name)
    elif name in sentence_ids:
        await investigation.decide(context.client, name, {name: button == "yes"})
    elif button == "undo" or name not in questions:
        _reject(investigation, "That text is no longer in question, so nothing was decided.")
    else:
        question = questions[name]
        wrong = _marked_in(form, question) if button == "yes" else ()
        if button == "yes" and not (wrong or question.is_confirmed):
            _reject(investigation, "No sentence was marked as wrong, so nothing was decided.")
        else:
            await investigation.decide(context.client, name, question.verdicts(wrong))


def _marked_in(form: dict[str, str], question: Question) -> Sequence[str]:
    """Return the ids of the wrong sentences. A text of one, or of thousands, has no checkboxes."""
    if not 1 < len(question.sentences) <= SENTENCES_MAX:
        return question.suggested
    return [sentence.id for sentence in question.sentences if f"wrong-{sentence.id}" in form]


def _reject(investigation: Investigation, message: str) -> None:
    investigation.verdict_error, investigation.has_news = message, True


async def download(context: RequestContext) -> Response:
    """Return the customers as CSV, or the whole trace as JSON."""
    investigation = await find(context)
    finished = await finished_trace(context, investigation)
    if finished is None:
        return redirect(context, investigation)
    finished = investigation.with_all_customers or finished
    return await run_in_threadpool(_as_file, finished, as_json=context.text("as") == "json")


def _as_file(finished: Trace, *, as_json: bool) -> Response:
    trace = for_display(finished)
    if as_json:
        name, media_type, text = "trace.json", "application/json", formatting.text(trace.to_dict())
    else:
        # Without a byte order mark, Excel decodes the file in the system's legacy code page.
        name, media_type, text = _csv_name(trace), "text/csv", "\ufeff" + trace.to_csv()
    headers = {"Content-Disposition": f'attachment; filename="{name}"', "Cache-Control": "no-store"}
    return Response(text.encode(errors="backslashreplace"), 200, headers, media_type)


def _csv_name(trace: Trace) -> str:
    """Return a file name that says what the list may lack. Its rows have no place for that."""
    if trace.unread_threads:
        return f"customers-partial-{trace.unread_threads}-threads-unread.csv"
    if trace.gaps:
        return "customers-incomplete.csv"
    if trace.counts.unchecked:
        return f"customers-with-{trace.counts.unchecked}-sentences-unchecked.csv"
    return "customers.csv"


async def _start(context: RequestContext) -> Response:
    wording = Wording((await read_fields(context)).get("text", ""))
    agent_id, key = context.text("id"), context.text("key")
    if not agent_id:
        raise InvalidRequestError("a trace starts from an answer or a memory; open one first")
    start: dict[str, Any] = {"thread": agent_id, "at": context.number("at")}
    if key:
        start = {"memory": (agent_id, key), "version": context.number("version")}
    console = context.console
    investigation = Investigation(
        namespace=context.namespace,
        text=wording.texts[0],
        start=start,
        now=console.now,
        actor=console.user or console.actor,
        may_store=not console.read_only,
    )
    console.investigations.add(investigation)
    investigation.start_trace(context.client)
    return redirect(context, investigation)


def _start_address(context: RequestContext, start: dict[str, Any]) -> str:
    if "thread" in start:
        return context.link("trace", id=start["thread"], at=start["at"])
    agent_id, key = start["memory"]
    return context.link("trace", id=agent_id, key=key, version=start["version"])


# -- Erasures


async def _trace_again_if_erased(context: RequestContext, investigation: Investigation) -> None:
    """Start a new trace if the present one may hold something that was erased."""
    trace, traced_at = investigation.trace, investigation.traced_at
    is_fresh = traced_at and not investigation.is_seen and context.now - traced_at < _FRESH
    if trace is None or is_fresh or not await _may_be_erased(context, investigation, trace):
        return
    if investigation.is_asking_model:
        investigation.stop_model()
        await investigation.wait(None)
    if not investigation.is_running:
        investigation.start_trace(context.client)


async def _may_be_erased(
    context: RequestContext, investigation: Investigation, trace: Trace
) -> bool:
    try:
        export = await context.client.cluster.export_erasures(after=trace.commit_ts)
    except PermissionDeniedError:
        return await _may_be_erased_by_log(context, investigation, trace)
    return bool(export.erasures)


async def _may_be_erased_by_log(
    context: RequestContext, investigation: Investigation, trace: Trace
) -> bool:
    """Look for an erasure in the new commits, for a user who may not list the cluster's erasures.

    Each verdict is a commit. If every commit counted, each decision would repeat the whole trace.
    """
    head = await context.client.head()
    if head.commit_ts <= investigation.checked_ts:
        return False
    namespaces = {context.namespace, *trace.namespaces}
    namespaces.update(question.place.namespace for question in trace.questions)
    namespaces.update(sentence.place.namespace for sentence in trace.decided)
    try:
        for namespace in namespaces:
            client = context.client.with_options(namespace=namespace)
            replay = client.replay(
                "", start_ts=investigation.checked_ts + 1, preview_bytes=0, stale=False
            )
            async with aclosing(replay) as events:
                async for event in events:
                    for operation in event.operations:
                        if isinstance(operation.system_change, ErasureChange):
                            return True
    except (PermissionDeniedError, TrimmedError):
        # Replaying only the agents that the user may read would not do: erasing a fork's parent,
        # which they may not see, also erases what the fork has inherited.
        return True
    investigation.checked_ts = max(investigation.checked_ts, head.commit_ts)
    return False


# -- What the page shows


def _questions(trace: Trace, *, first_id: str) -> list[Question]:
    """Return the best questions. A page that updates itself keeps the one that is being read."""
    in_order = sorted(trace.questions, key=lambda question: question.id != first_id)
    return in_order[:_QUESTIONS_SHOWN]


def _misread_memories(trace: Trace) -> list[provenance.MemoryVersion]:
    """Return what a model had read when it made the fact up, each version once."""
    versions = {}
    for origin in trace.origins:
        if origin.kind == "model":
            for version in origin.reads:
                versions[version.namespace, version.name, version.commit_ts] = version
    return list(versions.values())


def _has_likely_question(trace: Trace) -> bool:
    """Return whether an answer will probably lead towards the origin, so that guesses can wait.

    If the fact is from the prompt, every memory that the bot read "may be the source" too. But
    those are about other things, such as the customer's address.
    """
    if trace.counts.guessed:
        return False  # The user has asked a model for its guess.
    return any(
        question.may_be_source and shares_subject(question.text, trace.claim)
        for question in trace.questions
    )


def _is_reworded(trace: Trace) -> bool:
    """Return whether a confirmed sentence lacks the traced words."""
    wording = trace.matcher.splitter.wording
    return any(item.states and not wording.spans(item.text) for item in trace.decided)


def _last_decision(investigation: Investigation) -> tuple[str, bool, str] | None:
    """Return the id, verdict and text of what the user decided last.

    The text is empty if the verdict has cut the only path to it.
    """
    trace = investigation.trace
    if trace is None:
        return None
    verdicts = trace.verdicts
    texts = {sentence.id: sentence.text for sentence in trace.decided}
    for name, decision in reversed(investigation.decisions.items()):
        standing = [item for item in decision.verdicts if item in verdicts]
        if standing:
            wrong = [item for item in standing if verdicts[item]]
            return name, bool(wrong), " ".join(texts.get(item, "") for item in wrong or standing)
    return None


def _repaired(investigation: Investigation) -> dict[str, Change]:
    """Return, by name, the change of each memory that a repair wrote and that lacks the text."""
    trace, changes = investigation.trace, dict[str, Change]()
    copies = (*trace.copies, *trace.unlinked) if trace else ()
    for begun in investigation.repairs.values():
        names = set(begun.result.changed if begun.result else ())
        names -= set(begun.reverted.changed if begun.reverted else ())
        names -= {version.name for version in copies if version.is_current}
        changes |= {change.name: change for change in begun.plan.changes if change.name in names}
    return changes


def _correction(investigation: Investigation) -> str:
    """Return the code that corrects the remaining threads. Data appears in it only as literals.

    A thread whose words may be a customer's own is left out.
    """
    remaining = investigation.remaining.threads if investigation.remaining else ()
    thread_ids = [thread.thread_id for thread in remaining if thread.is_traced]
    if not thread_ids:
        return ""
    replacement = statement = None
    for repair in investigation.repairs.values():
        if not repair.reverted:
            replacement = repair.preview.replacement or replacement
            statement = repair.preview.statement or statement
    arguments = dict(investigation.start)
    if investigation.unstored:
        arguments["verdicts"] = investigation.unstored
    return _CORRECTION.format(
        namespace=investigation.namespace,
        text=investigation.text,
        start=", ".join(f"{name}={value!r}" for name, value in arguments.items()),
        replacement=replacement,
        statement=statement,
        thread_ids=thread_ids,
    )


# -- Shared with the repair's page


async def find(context: RequestContext) -> Investigation:
    """Return the investigation that the address names, or raise NotFoundError."""
    return await context.console.investigations.get(context.client, context.text("t"))


async def until_idle(investigation: Investigation) -> None:
    """Return when no task works on it, so that the caller can start one."""
    while investigation.is_running:
        await investigation.wait(None)


async def finished_trace(context: RequestContext, investigation: Investigation) -> Trace | None:
    """Return the trace with all readers followed and nothing erased in it, or None if it failed."""
    await until_idle(investigation)
    if investigation.trace and (investigation.trace.pending or not investigation.has_news):
        await investigation.update(context.client)
    await investigation.wait_for_follower(None)
    await _trace_again_if_erased(context, investigation)
    await until_idle(investigation)
    return investigation.trace


async def writable(context: RequestContext, memories: Sequence[Copy | Change]) -> set[str]:
    """Return the names of those that the user may change."""
    permissions = context.permissions
    for namespace in {row.namespace for row in memories}:
        agent_ids = {row.agent_id for row in memories if row.namespace == namespace}
        await permissions.load(context.client.with_options(namespace=namespace), agent_ids)
    return {
        row.name
        for row in memories
        if permissions.allows("write", row.agent_id, namespace=row.namespace)
    }


def common(context: RequestContext, investigation: Investigation) -> dict[str, Any]:
    """Return the variables that all of a trace's templates use."""
    trace = investigation.trace
    return {
        "ROWS_SHOWN": ROWS_SHOWN,
        "error": investigation.error or investigation.verdict_error,
        "here": context.link("trace", t=investigation.id),
        "progress": investigation.progress,
        "trace_id": investigation.id,
        "wording": trace.matcher if trace else Wording(investigation.text),
        "words": investigation.text,
    }


def redirect(context: RequestContext, investigation: Investigation) -> Response:
    """Return a redirect to the trace's page."""
    return RedirectResponse(context.link("trace", t=investigation.id), 303)
