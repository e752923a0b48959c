"""Lists where imported history has a text, in the order and with the times of its source.

The source did not record what a turn read, so nothing shows which appearance caused another. If Eve
wrote the words on Monday and Ada was told them on Tuesday, both may have them from a memory that
was rewritten on Wednesday, before the import. So a timeline names no origin.
"""

from collections.abc import Iterable, Mapping, Sequence

from statehouse.conversations._attribution.causes import text_of
from statehouse.conversations.model import EARLIER
from statehouse.provenance._history.turns import ThreadHistory, ThreadTurn, TurnMessage
from statehouse.provenance._walk.trace_cache import TraceCache
from statehouse.provenance._walk.word_search import WordSearch
from statehouse.provenance.model import (
    AffectedThread,
    Answer,
    Appearance,
    AppearanceKind,
    Copy,
    Place,
    time_order,
)


async def list_appearances(
    search: WordSearch, threads: Mapping[ThreadHistory, AffectedThread], copies: Iterable[Copy]
) -> tuple[Appearance, ...]:
    """Return the first appearance in each thread and memory, and each first answer to a user."""
    found = [_in_memory(copy) for copy in copies if copy.is_imported]
    for history, thread in threads.items():
        imported_commits = history.turns[0].imported_commits
        if not imported_commits:
            continue
        answers = [*thread.unconfirmed_answers, *thread.answers]
        answers = [answer for answer in answers if answer.commit_ts in imported_commits]
        if first := await _before_answers(search, history.turns, answers):
            found.append(first)
        found.extend(appearance_of_answer(thread, answer) for answer in answers)
    return _without_repeats(sorted(found, key=lambda item: time_order(item.time)))


def _without_repeats(appearances: list[Appearance]) -> tuple[Appearance, ...]:
    """A repeated import may also have copied a thread or a memory again."""
    kept = []
    seen: set[tuple[object, ...]] = set()
    answered: set[tuple[object, ...]] = set()
    for item in appearances:
        identity = (item.place.namespace, item.place.agent_id, item.place.key, item.customer_id)
        is_first_answer = item.is_answer and (*identity, item.kind) not in answered
        if identity not in seen or is_first_answer:
            kept.append(item)
        seen.add(identity)
        answered.add((*identity, item.kind))
    return tuple(kept)


async def _before_answers(
    search: WordSearch, turns: Sequence[ThreadTurn], answers: Sequence[Answer]
) -> Appearance | None:
    """Return a thread's first imported message with the text, unless it duplicates an answer."""
    for turn in turns:
        history = search.cache.threads.history_of(turn)
        for mention in search.mentions(turn):
            commit_ts = mention.commit_ts
            if commit_ts not in turn.imported_commits or history.is_inherited(commit_ts):
                continue
            is_answered = any(answer.commit_ts in turn.commits for answer in answers)
            if _kind_of(mention) == "other" and is_answered:
                return None  # It is that answer, or a draft of it.
            return await appearance_of_message(search.cache, turn, mention)
    return None


def _kind_of(mention: TurnMessage) -> AppearanceKind:
    # A summary or a subagent's task can have the user's role too, but is no input.
    if mention.is_input and mention.message.role == "user":
        return "message"
    return "tool" if mention.message.role == "tool" and not mention.is_answer else "other"


async def appearance_of_message(
    cache: TraceCache, turn: ThreadTurn, mention: TurnMessage
) -> Appearance:
    """Return a message with the text that is no answer."""
    message = mention.message
    customer = await cache.threads.only_customer_of(turn)
    thread_id = cache.threads.history_of(turn).thread_id
    parts = [message.text, *(text_of(call.arguments) for call in message.tool_calls)]
    return Appearance(
        kind=_kind_of(mention),
        place=Place("message", thread_id, *turn.thread, mention.commit_ts, message.role),
        user=customer.id if customer else "",
        customer_id=customer,
        text="\n".join(filter(None, parts)),
        time=mention.committed_at,
        may_be_older=mention.step.name == EARLIER,
        is_guess=cache.matcher.deciders_of(mention.content) == {"judge"},
    )


def appearance_of_answer(thread: AffectedThread, answer: Answer) -> Appearance:
    """Return one of a thread's answers, confirmed or not."""
    address = thread.namespace, thread.agent_id, answer.commit_ts
    return Appearance(
        kind="answer" if answer in thread.answers else "same_words",
        place=Place("message", thread.thread_id, *address, "assistant"),
        user=answer.user,
        customer_id=answer.customer_id,
        text=answer.text,
        time=answer.committed_at,
        may_be_older=False,
        is_guess=answer.is_guess,
    )


def _in_memory(copy: Copy) -> Appearance:
    address = copy.namespace, copy.agent_id, copy.commit_ts
    return Appearance(
        kind="memory",
        place=Place("memory", copy.name, *address, key=copy.key, version=copy.version),
        user="",
        text=text_of(copy.value),
        time=copy.committed_at,
        may_be_older=True,
        is_guess=copy.is_guess,
    )
