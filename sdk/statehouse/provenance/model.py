"""The result of a trace."""

from __future__ import annotations

import csv
import io
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, Literal

from statehouse._shared import suggestions
from statehouse._values.formatting import counted
from statehouse.conversations.customers import CustomerId, combined
from statehouse.conversations.model import Message, ToolCall
from statehouse.errors import InvalidRequestError
from statehouse.models.state import Model, as_json, value_to_dict
from statehouse.provenance._verdicts.matching import DecidedBy, Matcher

Exposure = Literal["told", "same_words", "unknown", "waiting", "read"]
OriginKind = Literal["message", "tool", "model", "write", "unknown"]
AppearanceKind = Literal["message", "tool", "answer", "same_words", "other", "memory"]
SourceKind = Literal["tool", "state", "prompt"]
GapReason = Literal[
    "retention",
    "erasure",
    "permissions",
    "encryption",
    "unrecorded",
    "imported",
    "incomplete_copy",
    "partial",
    "pending",
]

SCOPE: Final = (
    "A trace finds threads that contain your phrase or a confirmed sentence, and threads with a"
    " recorded read of the fact. Without such a read, it misses a thread that uses other words."
)
"""What holds for every trace. Show it with the result."""
NOES_TO_STOP: Final = 20
"""After so many noes in a row, further questions seldom find a copy: the likeliest come first."""

FIRST_SEARCH_LIMIT: Final = 50
"""The `search_limit` with which the console and the CLI begin."""

_EXPOSURES: Final[tuple[Exposure, ...]] = ("told", "same_words", "unknown", "waiting", "read")
"""From the most serious to the least. A customer gets the most serious of their threads."""
_CSV_COLUMNS: Final = (
    "user",
    "exposure",
    "is_origin",
    "threads",
    "answers",
    "told_at",
    "answer",
    "waiting_drafts",
    "is_guess",
    "appeared_at",
    "appeared_in",
    "unconfirmed_answers",
    "tenant",
)
_FORMULA_SIGNS: Final = ("=", "+", "-", "@", "\uff1d", "\uff0b", "\uff0d", "\uff20")
"""A spreadsheet runs a cell that begins with one of these. The last four are full-width forms."""


@dataclass(frozen=True, slots=True)
class MemoryVersion(Model):
    """One version of a memory, or of another key that an application wrote.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The agent that stores it.
        key: The key.
        name: Its name in the application, such as `memories/u217/address`.
        version: The version.
        commit_ts: The commit that wrote it, or 0 if retention removed it.
        value: The value. A `Placeholder` if it was erased or trimmed, and None if it is a deletion.
    """

    namespace: str
    agent_id: str
    key: str
    name: str
    version: int
    commit_ts: int
    value: Any


@dataclass(frozen=True, slots=True)
class Copy(MemoryVersion):
    """A version that contains the text.

    Attributes:
        committed_at: When it was written. If it is imported, its last update in the source.
        is_current: Whether it is still the memory's value.
        thread: The agent of the thread that wrote it. Empty if none did, as for a job or a script.
        hops: The number of writes from the origin to it, from 1. None if no recorded read leads
            from the origin to it: it may be unrelated, or the read was not recorded.
        sources: The commit_ts of the earlier copies that its writer had read, or that it replaced.
        is_uncertain: Whether it may have the text from another source than the answer or memory
            that was traced, such as a customer's own message. It may then be an honest fact.
            Only a match of the words that nobody has judged can be uncertain.
        is_guess: Whether only a judge says that it states the claim.
        is_imported: Whether it was copied from another database.
    """

    committed_at: datetime | None
    is_current: bool
    thread: str
    hops: int | None
    sources: tuple[int, ...]
    is_uncertain: bool
    is_guess: bool = False
    is_imported: bool = False

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as a JSON-compatible dict, with an ISO 8601 time."""
        fields = {}
        for name in (*MemoryVersion.__slots__, *Copy.__slots__):
            if name != "value":
                fields[name] = as_json(getattr(self, name))
        return fields | value_to_dict(self.value)


@dataclass(frozen=True, slots=True)
class TextOrigin(Model):
    """Where the text first appears.

    Attributes:
        kind: `message` if the caller's input brought it in, or `tool` for a tool's result. `model`
            if a model or the application's code produced it in a turn whose inputs were all
            rejected. `write` for a write outside any thread. `unknown` if some inputs are
            unchecked, gone, hidden or unrecorded, or if a tool may have reworded a copy. A user's
            message is `unknown` too while it may only repeat an answer, or ask about the claim.
        namespace: The namespace of the thread or write.
        thread: The thread's agent. Empty for a write outside any thread.
        users: The ids of the turn's users.
        commit_ts: The commit that first has the text.
        committed_at: Its time.
        message: The message with the text. None if the text first appears in a memory.
        question: The user's message that began the turn.
        actor: For a write outside any thread, its `actor`.
        reads: What the turn read. For `model`, the memories that it may have misread,
            including those that earlier turns read.
        other_writes: What the turn wrote without the text, which may be a paraphrase.
        unchecked: The number of unchecked sentences before it, any of which it may have reworded.
            They are in the trace's questions that have `may_be_source`.
        is_guess: Whether it rests on a judge's verdicts, or merely has the traced words. Those
            sentences count as `unchecked`, so it is `unknown` until a person has decided them.
        call: If `message` is a tool's result, the call with its arguments, if that is stored.
        login: For a write outside any thread, its authenticated user, if it has one.
        customer_ids: Its `users`, each with their tenant.
    """

    kind: OriginKind
    namespace: str
    thread: str
    users: tuple[str, ...]
    commit_ts: int
    committed_at: datetime | None
    message: Message | None
    question: str
    actor: str
    reads: tuple[MemoryVersion, ...]
    other_writes: tuple[MemoryVersion, ...]
    unchecked: int = 0
    is_guess: bool = False
    call: ToolCall | None = None
    login: str = ""
    customer_ids: tuple[CustomerId, ...] = ()


@dataclass(frozen=True, slots=True)
class Answer(Model):
    """An assistant's message with the text as it was first stored, or an answer tool's call.

    Attributes:
        text: The whole message, or the arguments of the call after a reviewer's edits.
        commit_ts: The commit that recorded the message, the call's result, or that it waits.
        committed_at: Its time. If it is imported, the time in the source, if that is known.
        user: The id of the user whose turn it answered. Empty if that is unknown.
        tool: The tool that was called. Empty for a message.
        is_guess: Whether only a judge says that it states the claim.
        is_abandoned: Whether it is on a branch that the thread has left, as after an edit or a
            regeneration. The user still got it.
        customer_id: Its `user` with their tenant, or None if that user is unknown.
    """

    text: str
    commit_ts: int
    committed_at: datetime | None
    user: str
    tool: str = ""
    is_guess: bool = False
    is_abandoned: bool = False
    customer_id: CustomerId | None = None


def time_order(time: datetime | None) -> datetime:
    """Return a key that sorts an unknown time last."""
    return time or datetime.max.replace(tzinfo=UTC)


def answer_order(answer: Answer) -> tuple[datetime, int]:
    """Return a key that sorts the oldest answer first. An import commits in any order."""
    return time_order(answer.committed_at), answer.commit_ts


@dataclass(frozen=True, slots=True)
class AffectedThread(Model):
    """A thread that the text reached, or in which a search found it.

    Attributes:
        namespace: Its namespace.
        agent_id: Its agent.
        thread_id: The framework's id for it.
        users: The ids of its users. A job's thread may have none.
        exposure: `told` if it has `answers`, or else `same_words` if it has `unconfirmed_answers`.
            Otherwise `unknown` if some of its messages cannot be read, or if the text is in
            something else that the user may have seen, such as the state in a turn without an
            answer, or a call that may have run. Otherwise `waiting` if it has `drafts`, and `read`
            if it does not: it only read the text, or has it in a message that is no answer.
        answers: The answers with the text that a recorded read or a verdict connects to the trace,
            oldest first, including abandoned ones.
        drafts: The calls of answer tools that have the text and wait for approval.
        read: The commit_ts of each copy that it read.
        is_origin: Whether the earliest known copy is in it. See `TextOrigin.unchecked`.
        is_uncertain: As for a `Copy`. It is always True if only a search found the text in a turn.
        unconfirmed_answers: The answers that only a search found. They have the same words, but
            may mean something else.
        is_erased: Whether an erasure has left none of its messages.
        customer_ids: Its `users`, each with their tenant.
    """

    namespace: str
    agent_id: str
    thread_id: str
    users: tuple[str, ...]
    exposure: Exposure
    answers: tuple[Answer, ...]
    drafts: tuple[Answer, ...]
    read: tuple[int, ...]
    is_origin: bool
    is_uncertain: bool
    unconfirmed_answers: tuple[Answer, ...] = ()
    is_erased: bool = False
    customer_ids: tuple[CustomerId, ...] = ()


@dataclass(frozen=True, slots=True)
class Customer:
    """A tenant's user whose threads the text reached. A thread without a user is listed alone.

    Attributes:
        user: The user's id, or empty. Customers of different tenants may have the same.
        exposure: The first of `told`, `same_words`, `unknown`, `waiting` and `read` that one of the
            threads has.
        threads: The threads, each with only the answers to this user. One in which only someone
            else was told is `unknown`: the application may show its users each other's turns.
        first_appearance: Their first entry in the trace's `timeline`, if they have one.
        customer_id: The `user` with their tenant, or None.
    """

    user: str
    exposure: Exposure
    threads: tuple[AffectedThread, ...]
    first_appearance: Appearance | None = None
    customer_id: CustomerId | None = None

    @property
    def answers(self) -> tuple[Answer, ...]:
        """The answers with the text in all their threads, oldest first."""
        answers: list[Answer] = []
        for thread in self.threads:
            answers.extend(thread.answers)
        return tuple(sorted(answers, key=answer_order))

    @property
    def unconfirmed_answers(self) -> tuple[Answer, ...]:
        """The answers in all their threads that only have the same words, oldest first."""
        answers = [answer for thread in self.threads for answer in thread.unconfirmed_answers]
        return tuple(sorted(answers, key=answer_order))

    @property
    def first_answer(self) -> Answer | None:
        """The first of `answers`, or else of `unconfirmed_answers`."""
        return next(iter(self.answers or self.unconfirmed_answers), None)

    @property
    def is_erased(self) -> bool:
        """Whether all their threads were erased."""
        return all(thread.is_erased for thread in self.threads)

    @property
    def is_only_mentioned(self) -> bool:
        """Whether their threads have the text in no answer, and are not known to have read it."""
        has_read = any(thread.read or thread.is_origin for thread in self.threads)
        return self.exposure == "read" and not has_read

    @property
    def is_guess(self) -> bool:
        """Whether they count as told only because of a judge."""
        answers = self.answers
        return bool(answers) and all(answer.is_guess for answer in answers)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-compatible dict, with the agent id of each thread."""
        threads = [thread.agent_id for thread in self.threads]
        names = {"user": self.user, "customer_id": as_json(self.customer_id)}
        return names | {"exposure": self.exposure, "threads": threads}


@dataclass(frozen=True, slots=True)
class Gap(Model):
    """A reason why a result may be incomplete.

    Attributes:
        reason: `retention`, `erasure`, `permissions`, `encryption`, `unrecorded`, `imported`,
            `incomplete_copy`, `partial` or `pending`.
        message: A sentence for a person.
        names: The threads or memories concerned, if they are known.
    """

    reason: GapReason
    message: str
    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Place(Model):
    """A message, or a version of a memory.

    Attributes:
        kind: `message` or `memory`.
        name: The thread's id, or the memory's name.
        namespace: Its agent's namespace.
        agent_id: The thread's agent, or the one that stores the memory.
        commit_ts: The commit that recorded it.
        role: A message's role. It is `unknown` for other state of a thread.
        key: A memory's key.
        version: A memory's version.
    """

    kind: Literal["message", "memory"]
    name: str
    namespace: str
    agent_id: str
    commit_ts: int
    role: str = ""
    key: str = ""
    version: int = 0


@dataclass(frozen=True, slots=True)
class Appearance(Model):
    """A place that has the text. Nothing shows where it got the text from.

    Attributes:
        kind: `message` for a user's input, `tool` for a tool's result, `answer` if the user was
            told it, `same_words` for an unconfirmed answer, `other` for anything else in a thread,
            or `memory`.
        place: Where it is.
        user: The id of the turn's user. Empty if that is unknown, and for a memory.
        text: The whole message or memory.
        time: Its time, or None if that is unknown. If it is imported, the time in the source.
        may_be_older: Whether `time` is only the latest possible. The source keeps just the last
            update of a memory, and may have pruned the checkpoint that added a message.
        is_guess: Whether only a judge says that it states the claim.
        customer_id: Its `user` with their tenant, or None.
    """

    kind: AppearanceKind
    place: Place
    user: str
    text: str
    time: datetime | None
    may_be_older: bool
    is_guess: bool
    customer_id: CustomerId | None = None

    @property
    def is_answer(self) -> bool:
        """Whether it is an answer, confirmed or not."""
        return self.kind in ("answer", "same_words")


@dataclass(frozen=True, slots=True)
class LikelySource(Model):
    """Something other than a memory from which threads seem to have the text. It is a guess.

    If the trace has `unread_threads`, this describes only those that were read.

    Attributes:
        kind: `tool` if a tool returned the words. `state` if a field of the state had them first.
            `prompt` if answers have them, and nothing before those does except a system message.
        name: The tool or the field. Empty for the prompt, or if it is not stored.
        threads: The number of threads that have the text from it.
        first_seen: The first result, value or system message with the text. None if the threads do
            not store the prompt.
        first_answer: The first answer with the text in those threads, confirmed or not. For the
            prompt, the threads without any known source count too.
        latest_answer: The latest one. After a fix, a new trace should show no later one.
        may_be_memory: Whether the real source may be a memory. It is True if every one of the
            threads either read a memory that no person has checked, or may have read a memory with
            the text without that read being recorded. If the source is connected, only the threads
            that connect it count.
        is_connected: Whether a recorded read or a verdict leads to one of its threads. If not, it
            may have the words for an unrelated reason, such as an order's price.
        call: For a tool, the call that returned `first_seen`, if that is stored.
        given_lines: For the prompt, the lines with the words in what the model was given for one
            of the latest answers. Empty if it was given none, and None if no request was recorded.
    """

    kind: SourceKind
    name: str
    threads: int
    first_seen: Appearance | None
    first_answer: Appearance | None
    latest_answer: Appearance | None
    may_be_memory: bool
    is_connected: bool
    call: ToolCall | None = None
    given_lines: tuple[str, ...] | None = None

    @property
    def label(self) -> str:
        """What to put before the `title`."""
        return "likely source" if self.is_connected else "unconfirmed source"

    @property
    def title(self) -> str:
        """What to call it, such as "the tool search_docs"."""
        if self.kind == "tool":
            return f"the tool {self.name}" if self.name else "a tool"
        if self.kind == "state":
            return f"the step that writes the field {self.name}"
        if self.first_seen:
            return "the prompt"
        if self.may_be_memory:
            return "a memory, the prompt or the model"
        return "the prompt or the model"

    @property
    def notice(self) -> str:
        """Why it is suspected, and what to do. Show it with the source."""
        threads = counted(self.threads, "thread")
        if self.kind == "tool":
            reason = f"It returned the words in {threads}."
        elif self.kind == "state":
            reason = f"In {threads}, that field had the words before any message."
        elif self.first_seen:
            reason = f"Answers in {threads} have the words, and so does a system message."
        elif self.given_lines:
            reason = (
                f"Answers in {threads} have the words. For one of them, the model was given the"
                " words in lines that are not in the thread."
            )
        elif self.given_lines is not None:
            reason = (
                f"Answers in {threads} have the words, but nothing that they are known to have"
                " read does. Nor does the recorded request of one of them."
            )
        else:
            reason = (
                f"Answers in {threads} have the words, but nothing that they are known to have"
                " read does. Statehouse has no record of the prompt. LangGraph's saver keeps one"
                " with record_requests=True."
            )
        if not self.is_connected:
            return f"{reason} They may mean something else there: confirm or reject the sentences."
        advice = "Repairing memories will not stop it"
        if self.may_be_memory and self.kind == "tool":
            advice = "Unless the tool reads them from a memory, repairing memories will not stop it"
        elif self.may_be_memory:
            advice = (
                "A memory may have been reworded, or read outside a run, so check the memories"
                " first. If none is the cause, repairing memories will not stop it"
            )
        return f"{reason} {advice}: fix the source, trace again, and check the latest answer."


@dataclass(frozen=True, slots=True)
class Sentence(Model):
    """A distinct sentence that a trace came across. A verdict holds for all its occurrences.

    One without the traced words is distinct for each message or question that it replies to.

    Attributes:
        id: Names it in a verdict. It is the same in every trace of the same words.
        text: The sentence.
        states: Whether it states the claim, or None if it is unchecked.
        by: Who says so: a `person`, a `judge`, whose verdict is a guess, the `words`, or `nobody`.
        before: Up to 200 characters before it.
        after: Up to 200 characters after it.
        replies_to: As for a `Question`.
        place: Where this context is from.
        count: The number of messages and versions that have it.
        may_be_source: Whether an `unknown` origin may have reworded it.
        is_disputed: Whether a judge confirmed it in one text and rejected it in another. That text
            may have talked the judge into it, so a person is asked too.
    """

    id: str
    text: str
    states: bool | None
    by: DecidedBy
    before: str
    after: str
    replies_to: str
    place: Place
    count: int
    may_be_source: bool
    is_disputed: bool


@dataclass(frozen=True, slots=True)
class QuestionSentence(Model):
    """A sentence of a question's text.

    Attributes:
        id: Names it in a verdict.
        text: The sentence. In a string with over 1,000 sentences, it may be a long passage.
        start: Its offset in the question's text, in characters.
        states: Whether it counts as wrong so far, or None if it is unchecked.
        by: Who says so, as for a `Sentence`.
        is_open: False if a person has already decided it, or has started the trace at it.
        is_suggested: Whether to preselect it as wrong after a yes. That is only a guess.
    """

    id: str
    text: str
    start: int
    states: bool | None
    by: DecidedBy
    is_open: bool
    is_suggested: bool


@dataclass(frozen=True, slots=True)
class Question(Model):
    """A message or a memory about which a person is asked: does it state the claim, or rely on it?

    Attributes:
        id: Names it. It is the same in every trace of the same words.
        text: The whole text. Each string of a JSON value is a line, except for labels such as tags.
        replies_to: The message that it replies to, or after which it was written, if that is known.
            The middle of one with over 2,000 characters is left out.
        sentences: The sentences of `text`, in order.
        place: Where it is.
        count: The number of messages and versions that have the same sentences.
        may_be_source: Whether an `unknown` origin depends on the answer.
        is_disputed: Whether a judge confirmed one of its sentences, and rejected it elsewhere.
    """

    id: str
    text: str
    replies_to: str
    sentences: tuple[QuestionSentence, ...]
    place: Place
    count: int
    may_be_source: bool
    is_disputed: bool

    @property
    def suggested(self) -> tuple[str, ...]:
        """The ids of the sentences to preselect after a yes."""
        return tuple(sentence.id for sentence in self.sentences if sentence.is_suggested)

    @property
    def is_confirmed(self) -> bool:
        """Whether a person has said that a part is wrong, so that only the rest is in question."""
        return any(sentence.states and not sentence.is_open for sentence in self.sentences)

    def verdicts(self, wrong: Iterable[str] = ()) -> dict[str, bool]:
        """Return an answer, for `continue_trace`.

        Args:
            wrong: The ids of the sentences that state the claim or follow from it. All other open
                sentences are rejected, so without any, the answer is no.

        Raises:
            InvalidRequestError: An id is not that of one of `sentences`.
        """
        marked = set(wrong)
        if not marked.issubset(sentence.id for sentence in self.sentences):
            raise InvalidRequestError("a marked sentence is not in this text; nothing was decided")
        verdicts = {}
        for sentence in self.sentences:
            is_marked = sentence.id in marked
            if sentence.is_open or (is_marked and not sentence.states):
                verdicts[sentence.id] = is_marked
        return verdicts


@dataclass(frozen=True, slots=True)
class Counts(Model):
    """How much of a trace has been checked, in distinct sentences.

    Attributes:
        confirmed: Those that state the claim.
        rejected: Those that a person or a judge says do not.
        unchecked: Those on the recorded paths about which nothing is known.
        matched: The confirmed ones that only have the words, and that nobody has judged.
        guessed: The confirmed and rejected ones that only a judge has decided.
    """

    confirmed: int = 0
    rejected: int = 0
    unchecked: int = 0
    matched: int = 0
    guessed: int = 0

    def __str__(self) -> str:
        text = f"{self.confirmed:,} confirmed"
        if self.matched:
            text += f" ({self.matched:,} by an exact match)"
        text += f", {self.rejected:,} rejected, {self.unchecked:,} unchecked"
        if self.guessed:
            text += f"; {self.guessed:,} of the verdicts guessed by a judge"
        return text


@dataclass(frozen=True, slots=True)
class Trace(Model):
    """Where a text came from, and where it went.

    Attributes:
        text: The words that were traced.
        claim: The sentence in which the trace's start has them.
        claim_replies_to: The message that it answers, if any, which tells what it is about.
        origins: Where it came from, oldest first. There may be several, but none is imported.
        likely_sources: The tools, or the prompt, from which threads seem to have it. If two or
            more threads share such a source, `origins` does not list each of them.
        timeline: Where imported history has it, oldest first by the source's times: its first
            appearance in each thread and memory, and a thread's first answer to each user.
        unread_threads: How many more threads may have the words, beyond the `search_limit`. If
            there are any, the lists and totals are partial, and there is the gap `partial`.
        copies: The versions that recorded reads lead to, oldest first.
        unlinked: The other versions of memories that contain the text.
        threads: The threads that it reached or that have its words, those that were told first.
        gaps: Why it may be incomplete.
        commit_ts: The latest commit when it began.
        answer_tools: The tools whose arguments reach a customer. None if they were never named, or
            if the caller may not read that setting.
        other_tools: The other tools that were called with the text.
        questions: The texts for a person to decide, the likeliest first. Each has a sentence that
            is unchecked, only has the words, or has a judge's guess on which something depends.
        decided: The sentences with a verdict of a person or a judge.
        counts: The numbers of confirmed, rejected and unchecked sentences.
        pending: The number of confirmed versions and wordings that have not been followed yet. See
            `continue_trace`.
        matcher: Finds the claim in any value, by this trace's verdicts.
    """

    text: str
    claim: str
    claim_replies_to: str
    origins: tuple[TextOrigin, ...]
    likely_sources: tuple[LikelySource, ...]
    timeline: tuple[Appearance, ...]
    unread_threads: int
    copies: tuple[Copy, ...]
    unlinked: tuple[Copy, ...]
    threads: tuple[AffectedThread, ...]
    gaps: tuple[Gap, ...]
    commit_ts: int
    answer_tools: tuple[str, ...] | None
    other_tools: tuple[str, ...]
    questions: tuple[Question, ...]
    decided: tuple[Sentence, ...]
    counts: Counts
    pending: int
    matcher: Matcher = field(repr=False, compare=False)
    # A `tracing.Session`. That module builds on this one, so it cannot be named here.
    _session: Any = field(repr=False, compare=False)
    _unread: tuple[tuple[str, str], ...] = field(default=(), repr=False, compare=False)

    @property
    def verdicts(self) -> dict[str, bool]:
        """The verdicts of people, stored or not, by the id of the sentence."""
        return self.matcher.verdicts.of_people()

    def spans(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end of what to highlight: the words, or a confirmed sentence."""
        return self.matcher.spans(text)

    @property
    def is_only_imported(self) -> bool:
        """Whether all findings are from imported history, so that the `timeline` shows them all."""
        if self.origins or not all(copy.is_imported for copy in self.copies):
            return False
        told = {(item.place.agent_id, item.customer_id) for item in self.timeline if item.is_answer}
        for thread in self.threads:
            answers = (*thread.answers, *thread.unconfirmed_answers)
            told_later = any((thread.agent_id, item.customer_id) not in told for item in answers)
            if thread.read or told_later:
                return False
        return bool(self.timeline)

    @property
    def stop_notice(self) -> str:
        """When to stop answering the questions. Show it with them."""
        marked = sum(question.may_be_source for question in self.questions)
        rule = f"You can stop once you have answered no {NOES_TO_STOP} times in a row"
        if self.counts.guessed and not self.counts.unchecked:
            rule = "You confirm guesses in the repair's preview, so you can stop"
        if not marked:
            return f"{rule}."
        return f'{rule}. First answer all questions marked "may be the source" ({marked:,} left).'

    @property
    def tools_notice(self) -> str:
        """Which tools were not counted as answers and how to name them, or empty if none."""
        if not self.other_tools:
            return ""
        names = ", ".join(self.other_tools)
        if self.answer_tools is not None:
            return f"Calls of these tools also have the text, but are not answer tools: {names}."
        # A model chose these names, so they are not put into a command that someone may paste.
        return (
            f"Calls of these tools have the text: {names}. Whether they reach a customer is"
            " unknown. Name those that do, once: pass answer_tools=[NAME] to StatehouseSaver, or"
            f' run {suggestions.command("threads --answer-tools NAME")}, with "" if none does.'
        )

    @property
    def customers(self) -> tuple[Customer, ...]:
        """The threads by customer: those who were told first, and threads without a user last.

        With a `timeline`, they are ordered by when they were told, or else by when the text first
        appears in their threads.
        """
        threads_by_user: dict[CustomerId, list[AffectedThread]] = {}
        without_user: dict[str, list[AffectedThread]] = {}
        mentions = [self._users_of(thread) for thread in self.threads]
        people = combined([user for users in mentions for user in users])
        for thread, mentioned in zip(self.threads, mentions, strict=True):
            users = set(mentioned)
            if not users:
                without_user.setdefault(thread.agent_id, []).append(thread)
            is_shared = len(users) > 1
            for user in users:
                part = self._part_of(thread, user) if is_shared else thread
                threads_by_user.setdefault(people[user], []).append(part)

        customers = []
        for user in sorted(threads_by_user):
            customers.append(_customer(user, threads_by_user[user]))
        for threads in without_user.values():
            customers.append(_customer(None, threads))
        # The sort is stable, so each exposure keeps the order from above.
        customers.sort(key=lambda customer: _EXPOSURES.index(customer.exposure))
        if self.timeline:
            customers = sorted(self._with_appearances(customers, people), key=_customer_order)
        return tuple(customers)

    def _with_appearances(
        self, customers: list[Customer], people: Mapping[CustomerId, CustomerId]
    ) -> Iterator[Customer]:
        by_thread: dict[tuple[str, str], list[Appearance]] = {}
        for item in self.timeline:
            by_thread.setdefault((item.place.namespace, item.place.agent_id), []).append(item)
        for customer in customers:
            own = []
            for thread in customer.threads:
                in_thread = by_thread.get((thread.namespace, thread.agent_id), [])
                own += [
                    item
                    for item in in_thread
                    if not item.customer_id or people.get(item.customer_id) == customer.customer_id
                ]
            first = min(own, key=lambda item: time_order(item.time), default=None)
            yield replace(customer, first_appearance=first)

    def _users_of(self, thread: AffectedThread) -> list[CustomerId]:
        """Return a thread's users, including earlier ones that the thread no longer lists."""
        users = list(thread.customer_ids)
        for answer in (*thread.answers, *thread.unconfirmed_answers, *thread.drafts):
            if answer.customer_id:
                users.append(answer.customer_id)
        return [*users, *self._origin_users(thread)]

    def _origin_users(self, thread: AffectedThread) -> set[CustomerId]:
        """Return the users in whose turns of this thread the text first appears."""
        users: set[CustomerId] = set()
        if thread.is_origin:
            for origin in self.origins:
                if origin.namespace == thread.namespace and origin.thread == thread.agent_id:
                    users.update(origin.customer_ids)
        return users

    def _part_of(self, thread: AffectedThread, user: CustomerId) -> AffectedThread:
        """Return a shared thread as it concerns one of its users."""
        answers = tuple(answer for answer in thread.answers if answer.customer_id == user)
        unconfirmed = tuple(item for item in thread.unconfirmed_answers if item.customer_id == user)
        drafts = tuple(draft for draft in thread.drafts if draft.customer_id in (user, None))
        exposure = thread.exposure
        if exposure == "waiting" and not drafts:
            exposure = "read"
        # Only the application knows whether its users see each other's turns. Example: Ada and
        # Bob share a thread, and the answer to Ada has the text. Ada was told; Bob is unknown.
        if exposure in ("told", "same_words") and not answers:
            exposure = "same_words" if unconfirmed else "unknown"
        is_origin = user in self._origin_users(thread)
        return replace(
            thread,
            exposure=exposure,
            answers=answers,
            unconfirmed_answers=unconfirmed,
            drafts=drafts,
            is_origin=is_origin,
        )

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The namespaces of its memories and threads. A store may be in another than its saver."""
        namespaces = set()
        for items in (self.origins, self.copies, self.unlinked, self.threads):
            for item in items:
                namespaces.add(item.namespace)
        return tuple(sorted(namespaces))

    @property
    def totals(self) -> dict[str, int]:
        """The numbers for a summary.

        They are `customers_` and `threads_` with each exposure, `threads_without_user`, `answers`,
        `unconfirmed_answers`, waiting `drafts`, and the `memories` and `unlinked_memories` that
        have the text now.
        """
        customers = Counter(customer.exposure for customer in self.customers if customer.user)
        threads = Counter(thread.exposure for thread in self.threads)
        totals = {}
        for exposure in _EXPOSURES:
            totals[f"customers_{exposure}"] = customers[exposure]
        for exposure in _EXPOSURES:
            totals[f"threads_{exposure}"] = threads[exposure]
        totals["threads_without_user"] = len([item for item in self.threads if not item.users])
        totals["answers"] = sum(len(thread.answers) for thread in self.threads)
        totals["unconfirmed_answers"] = sum(len(item.unconfirmed_answers) for item in self.threads)
        totals["drafts"] = sum(len(thread.drafts) for thread in self.threads)
        totals["memories"] = len([copy for copy in self.copies if copy.is_current])
        totals["unlinked_memories"] = len([copy for copy in self.unlinked if copy.is_current])
        return totals

    def to_dict(self) -> dict[str, Any]:
        """Return all fields, `customers`, `totals` and `scope`, as a JSON-compatible dict."""
        fields = {}
        for name in self.__slots__:
            if name not in ("matcher", "_session", "_unread"):
                fields[name] = as_json(getattr(self, name))
        customers = [customer.to_dict() for customer in self.customers]
        return fields | {"customers": customers, "totals": self.totals, "scope": SCOPE}

    def _is_origin_known(self, customer: Customer) -> bool:
        """Whether one of a customer's threads has an origin whose kind is not `unknown`."""
        threads = {(thread.namespace, thread.agent_id) for thread in customer.threads}
        for origin in self.origins:
            if (origin.namespace, origin.thread) in threads and origin.kind != "unknown":
                return True
        return False

    def to_csv(self) -> str:
        """Return one row per customer, with the first answer that contains the text.

        If the `exposure` is `same_words`, that answer is unconfirmed.
        `tenant` is such as `acme`, or `acme/main` with a workspace. It is empty if it is unknown.
        `is_origin` is `unknown` if the text first appears in their turn, but its source is unknown.
        It is empty for a customer on the `timeline`, whose first entry there gives `appeared_at`
        and `appeared_in`. The rows do not show the trace's `gaps`, so pass those on with them.
        A cell that a spreadsheet would run as a formula gets a leading apostrophe.
        """
        text = io.StringIO()
        writer = csv.DictWriter(text, _CSV_COLUMNS, quoting=csv.QUOTE_ALL)
        writer.writeheader()
        for customer in self.customers:
            row = _csv_row(customer, self._is_origin_known(customer))
            writer.writerow({column: _escape_formula(cell) for column, cell in row.items()})
        return text.getvalue()


def _customer(customer_id: CustomerId | None, threads: list[AffectedThread]) -> Customer:
    exposures = [thread.exposure for thread in threads]
    most_serious = min(exposures, key=_EXPOSURES.index)
    user = customer_id.id if customer_id else ""
    return Customer(user, most_serious, tuple(threads), customer_id=customer_id)


def _customer_order(customer: Customer) -> datetime:
    if answer := customer.first_answer:
        return time_order(answer.committed_at)
    return time_order(customer.first_appearance.time if customer.first_appearance else None)


def _csv_row(customer: Customer, is_origin_known: bool) -> dict[str, str]:
    """Return a customer's cells by column. A column that is left out stays empty."""
    appearance = customer.first_appearance
    is_origin = "" if appearance else "false"
    if any(thread.is_origin for thread in customer.threads):
        is_origin = "true" if is_origin_known else "unknown"
    row = {
        "user": customer.user,
        "exposure": customer.exposure,
        "is_origin": is_origin,
        "threads": " ".join(thread.thread_id for thread in customer.threads),
        "answers": str(len(customer.answers)),
        "unconfirmed_answers": str(len(customer.unconfirmed_answers)),
        "waiting_drafts": str(sum(len(thread.drafts) for thread in customer.threads)),
        "is_guess": str(customer.is_guess).lower(),
    }
    if customer.customer_id is not None:
        row["tenant"] = customer.customer_id.tenant_text
    if appearance is not None:
        row["appeared_in"] = appearance.kind
        if appearance.time is not None and not appearance.may_be_older:
            row["appeared_at"] = appearance.time.isoformat()
    if first := customer.first_answer:
        row["answer"] = first.text
        if first.committed_at is not None:
            row["told_at"] = first.committed_at.isoformat()
    return row


def _escape_formula(cell: str) -> str:
    """Return a cell that a spreadsheet shows as text. Customers and models wrote these cells.

    See https://owasp.org/www-community/attacks/CSV_Injection.
    """
    # A lone surrogate could not be written to a file.
    cell = cell.encode(errors="replace").decode()
    if cell.startswith(("\t", "\r", "\n")) or cell.lstrip().startswith(_FORMULA_SIGNS):
        return f"'{cell}"
    return cell
