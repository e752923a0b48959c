"""Decides whether the user of a thread was told a text.

The text reaches a user in an answer, as `conversations/_chat_history/answers.py` defines it, or in
the arguments of an answer tool's call that ran. Both count on every branch, because an answer that
was later regenerated was still given. Where history cannot show whether the user saw something, as
with a draft that may have been streamed, the result is `unknown`.
"""

from dataclasses import dataclass, field
from typing import Self

from statehouse._client.algorithms.search.text import text_of
from statehouse.conversations._chat_history.tool_outcomes import (
    CallOutcome,
    CallStatus,
)
from statehouse.conversations.model import EARLIER, Step, ToolCall
from statehouse.provenance._history.turns import ThreadHistory, ThreadTurn
from statehouse.provenance._verdicts.matching import Reply
from statehouse.provenance._walk.trace_cache import TraceCache
from statehouse.provenance.model import Answer, Exposure


@dataclass(slots=True)
class ThreadExposure:
    """Where a thread has the text, as far as that concerns its user.

    Attributes:
        answers: The messages and calls in which the user got it.
        unconfirmed_answers: The same, if neither a recorded read nor a verdict supports them.
        drafts: The calls with it that wait for approval.
        may_have_been_shown: Whether it is, or may be, in anything else that the user may have seen.
        other_tools: The tools that were called with it, and are not answer tools.
    """

    answers: list[Answer] = field(default_factory=list)
    unconfirmed_answers: list[Answer] = field(default_factory=list)
    drafts: list[Answer] = field(default_factory=list)
    may_have_been_shown: bool = False
    other_tools: set[str] = field(default_factory=set)

    @property
    def exposure(self) -> Exposure:
        """The value for `AffectedThread.exposure`, which describes the cases."""
        if self.answers:
            return "told"
        if self.unconfirmed_answers:
            return "same_words"
        if self.may_have_been_shown:
            return "unknown"
        if self.drafts:
            return "waiting"
        return "read"

    def add_unconnected(self, other: Self) -> None:
        """Add what was shown in the turns that only a search has found."""
        self.unconfirmed_answers += other.answers
        self.drafts += other.drafts
        self.may_have_been_shown |= other.may_have_been_shown
        self.other_tools |= other.other_tools


async def examine_thread(
    cache: TraceCache,
    history: ThreadHistory,
    turns: list[ThreadTurn],
    *,
    needs_verdicts: bool = False,
) -> ThreadExposure:
    """Return what the given turns of a thread showed of the text.

    With `needs_verdicts`, an answer that merely has the words is unconfirmed.
    """
    answer_tools = await cache.answer_tools(history.agent.namespace)
    examination = _Examination(cache, history, answer_tools, needs_verdicts=needs_verdicts)
    for turn in turns:
        await examination.add_messages(turn)
        for outcome in turn.calls:
            await examination.add_call(turn, outcome)
    return examination.result


def _arguments_in_context(call: ToolCall, turn: ThreadTurn) -> Reply:
    """Return a call's arguments as a question shows them, so that the same verdicts apply."""
    # A call that waited for approval may have been drafted in an earlier turn.
    for earlier_turn in reversed(turn.with_earlier_turns()):
        for item in reversed(earlier_turn.messages):
            if any(drafted.id == call.id for drafted in item.message.tool_calls):
                return item.in_context(call.arguments)
    return Reply(call.arguments, "")


class _Examination:
    """Collects the `result` for one thread."""

    def __init__(
        self,
        cache: TraceCache,
        history: ThreadHistory,
        answer_tools: frozenset[str] | None,
        *,
        needs_verdicts: bool,
    ) -> None:
        self._cache = cache
        self._history = history
        self._answer_tools = answer_tools
        self._needs_verdicts = needs_verdicts
        self.result = ThreadExposure(may_have_been_shown=bool(history.losses))

    async def add_messages(self, turn: ThreadTurn) -> None:
        # An application shows its user something in every turn. If that is neither an answer
        # nor a call of an answer tool, it may be anything that the turn produced.
        # Example: a graph ends by setting state["reply"], or with structured output.
        calls_answer_tool = any(self._is_answer_tool(outcome) for outcome in turn.calls)
        is_output_known = turn.ends_with_answer or calls_answer_tool or turn.is_subagent

        for mention in self._cache.mentions(turn):
            if self._history.is_inherited(mention.commit_ts):
                continue  # It is counted in the thread in which it was said.
            # A mention may have the text only in its reasoning or its tool calls.
            said = mention.in_context(mention.message.text)
            is_in_text = mention.value is not None or self._cache.has_text(said)
            may_be_output = not is_output_known and not mention.is_input
            if mention.is_answer and is_in_text:
                answer = await self._answer(turn, mention.step, said)
                self._add_answer(answer, said)
            elif (mention.may_be_shown and is_in_text) or may_be_output:
                self.result.may_have_been_shown = True

    async def add_call(self, turn: ThreadTurn, outcome: CallOutcome) -> None:
        call = outcome.call
        status = self._status_of(outcome)
        # A fork can send a draft that it inherited, so that one waits in both threads.
        is_parents = self._history.is_inherited(outcome.step.commit_ts) and status != "waiting"
        said = _arguments_in_context(call, turn)
        if is_parents or not self._cache.has_text(said):
            return

        if not self._is_answer_tool(outcome):
            self.result.other_tools.add(call.name)
            # Until the answer tools are named, any tool may be one.
            if self._answer_tools is None and status != "not_run":
                self.result.may_have_been_shown = True
            return

        answer = await self._answer(turn, outcome.step, said, tool=call.name)
        if status == "ran":
            self._add_answer(answer, said)
        elif status == "waiting":
            self.result.drafts.append(answer)
        elif status == "unknown":
            self.result.may_have_been_shown = True

    def _add_answer(self, answer: Answer, said: Reply) -> None:
        if self._needs_verdicts and self._cache.matcher.deciders_of(said) == {"words"}:
            self.result.unconfirmed_answers.append(answer)
        else:
            self.result.answers.append(answer)

    def _is_answer_tool(self, outcome: CallOutcome) -> bool:
        return self._answer_tools is not None and outcome.call.name in self._answer_tools

    def _status_of(self, outcome: CallOutcome) -> CallStatus:
        if outcome.status == "waiting" and self._history.is_deleted:
            return "not_run"
        return outcome.status

    async def _answer(self, turn: ThreadTurn, step: Step, said: Reply, *, tool: str = "") -> Answer:
        customer = await self._cache.threads.only_customer_of(turn)
        is_pruned_in_source = step.name == EARLIER and turn.is_imported
        return Answer(
            text=text_of(said.value),
            commit_ts=step.commit_ts,
            committed_at=None if is_pruned_in_source else turn.time_of(step),
            user=customer.id if customer else "",
            customer_id=customer,
            tool=tool,
            is_guess=self._cache.matcher.deciders_of(said) == {"judge"},
            is_abandoned=step.id in await self._cache.threads.abandoned_steps(self._history),
        )
