"""The outline of a conversation: its numbered steps, and the totals of its runs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final

from statehouse.conversations._counting import count_calls
from statehouse.conversations._decoding.abridging import CHANGED_FILES, MERGED_STEPS, abridged_page
from statehouse.conversations._decoding.decoders import RecordedCalls
from statehouse.conversations._threads.durations import has_untimed_step, working_time
from statehouse.conversations._threads.prices import Cost, cost_of_messages, sum_of_costs
from statehouse.conversations.model import (
    EARLIER,
    INPUT,
    UPDATE,
    AbandonedBranch,
    Conversation,
    ConversationRun,
    Message,
    Placeholder,
    Step,
)

_SUBAGENT_TOOL: Final = "task"
"""The tool with which deepagents runs a subagent."""

ONLY_MESSAGES_NOTICE: Final = (
    "Where requests are not recorded, only model calls that left a message are counted, and a node"
    " that a cache served counts as if it had run."
)


@dataclass(slots=True, eq=False)
class OutlineStep:
    """What one step did.

    Attributes:
        step: The abridged step.
        messages: Those of its messages that no earlier step has, nor any of its subagents.
        subagents: The steps of each of its subgraphs.
        number: Its position on the current branch, from 1, where the steps of a subagent follow
            the one that called it. 0 if it is abandoned.
        responses: One message for each of its model calls whose usage is known.
        recorded: The replies in its recorded requests; see `RecordedCalls`.
        lacks_recorded_call: Whether those show that `responses` may not have all of its calls.
    """

    step: Step
    messages: list[Message]
    subagents: list[list[OutlineStep]]
    number: int = 0
    responses: list[Message] = field(default_factory=list)
    recorded: Sequence[Message] = ()
    lacks_recorded_call: bool = False

    @property
    def has_failure(self) -> bool:
        """Whether it raised, or a tool reported an error. A subagent's failure is not its own."""
        return self._stopped_itself("failed") or any(item.is_error for item in self.generated)

    @property
    def asks(self) -> bool:
        """Whether it asked for approval."""
        return self._stopped_itself("interrupted")

    @property
    def changed_files(self) -> Sequence[str]:
        """The files that it changed. A subagent's caller only passes on the whole directory."""
        return () if self.subagents else self.step.updates.get(CHANGED_FILES, ())

    @property
    def follows_loss(self) -> bool:
        """Whether it stands for steps that were erased, trimmed or pruned."""
        reasons = {item.text.reason for item in self.messages if isinstance(item.text, Placeholder)}
        return self.step.name == EARLIER or not reasons.isdisjoint({"erased", "trimmed"})

    @property
    def may_hide_calls(self) -> bool:
        """Whether it may have made model calls that cannot be counted."""
        has_uncounted_call = self.step.lacks_usage or any(map(_lacks_usage, self.generated))
        if self.lacks_recorded_call or (has_uncounted_call and not self.recorded):
            return True
        if not self.subagents and any(item.name == _SUBAGENT_TOOL for item in self.generated):
            return True  # It has the result of a subagent whose steps were not stored.
        step = self.step
        is_only_checkpoint = step.resume is not None and step.resume.checkpoint_id == step.id
        if not is_only_checkpoint or step.name in (INPUT, UPDATE):
            return False
        # Only the final state of these steps is stored. It lacks the messages that a summary
        # replaced, and those of any subagent that a tool ran.
        has_tool_or_summary = any(item.role == "tool" or item.is_internal for item in self.messages)
        return has_tool_or_summary or bool(self.step.removed)

    @property
    def generated(self) -> list[Message]:
        """The messages that it created, as opposed to received."""
        return [] if self.step.name in (INPUT, EARLIER) else self.messages

    def _stopped_itself(self, status: str) -> bool:
        if self.step.status != status:
            return False
        return not any(inner.step.status == status for steps in self.subagents for inner in steps)


@dataclass(frozen=True, slots=True)
class Totals:
    """What one or more runs used, with their subagents.

    Attributes:
        steps: The number of steps.
        duration: The time that they ran, without the pauses before they were resumed.
        tokens: The input and output tokens.
        cost: None unless the price of every call is known.
        lacks_steps: Whether `steps` and `duration` are only lower bounds.
        lacks_calls: Whether `tokens` and `cost` are only lower bounds.
        lacks_time: Whether `duration` is only a lower bound, because a step's start is unknown.
        counts_only_messages: Whether some calls are known only from their messages. A call that
            left none may then be missing, although nothing shows that.
        cached_replies: The replies that came from the application's cache, and used no tokens.
    """

    steps: int = 0
    duration: timedelta = timedelta()
    tokens: int = 0
    cost: Cost | None = None
    lacks_steps: bool = False
    lacks_calls: bool = False
    lacks_time: bool = False
    counts_only_messages: bool = False
    cached_replies: int = 0

    def __add__(self, other: Totals) -> Totals:
        return Totals(
            steps=self.steps + other.steps,
            duration=self.duration + other.duration,
            tokens=self.tokens + other.tokens,
            cost=sum_of_costs(part.cost for part in (self, other) if part.tokens or part.cost),
            lacks_steps=self.lacks_steps or other.lacks_steps,
            lacks_calls=self.lacks_calls or other.lacks_calls,
            lacks_time=self.lacks_time or other.lacks_time,
            counts_only_messages=self.counts_only_messages or other.counts_only_messages,
            cached_replies=self.cached_replies + other.cached_replies,
        )


@dataclass(eq=False)
class OutlineRun:
    """One call to the framework, including any steps that the conversation has since abandoned.

    Attributes:
        page: The conversation that it belongs to.
        previous: The run that it continued from.
        steps: Its outermost steps.
        is_cut: Whether some of its steps may be missing from `steps`.
    """

    page: Conversation
    previous: OutlineRun | None
    steps: list[OutlineStep] = field(default_factory=list)
    is_cut: bool = False

    @cached_property
    def run(self) -> ConversationRun:
        """Its id, status and abridged steps."""
        steps = [item.step for item in self.steps]
        steps = [replace(step, is_abandoned=False) if step.is_abandoned else step for step in steps]
        return replace(self.page, steps=tuple(steps)).runs[0]

    @property
    def has_input(self) -> bool:
        """Whether it was called with new input, as opposed to an approval or nothing."""
        return any(item.step.has_input for item in self.steps)

    @property
    def own_input(self) -> str:
        """The start of the user's message with which it was called, if any."""
        for item in self.steps:
            if item.step.has_input or item is self.steps[0]:
                texts = [
                    message.text
                    for message in item.step.messages
                    if message.role == "user" and message.text and not message.is_internal
                ]
                if texts:
                    return texts[-1]
        return ""

    @property
    def input(self) -> str:
        """Its own input, or else that of the run which it resumed."""
        run = self
        while run.previous and not (run.own_input or run.steps[0].step.has_input):
            run = run.previous
        return run.own_input

    @property
    def failures(self) -> list[OutlineStep]:
        """Its steps with a failure, except those that were cancelled because another one raised."""
        failures = [item for item in with_subagents(self.steps) if item.has_failure]
        causes = [item for item in failures if not was_cancelled(item.step)]
        return causes if any(item.step.status == "failed" for item in causes) else failures

    @cached_property
    def ended_at(self) -> datetime | None:
        """When its last step ended, which may be in a subagent that has not returned."""
        times = (item.step.ended_at for item in with_subagents(self.steps))
        return max(filter(None, times), default=None)

    @property
    def resumes_from(self) -> datetime | None:
        """The last time of the unfinished run that it resumes, if any."""
        if self.previous and not self.has_input and self.previous.run.status == "pending":
            return self.previous.ended_at
        return None

    @cached_property
    def totals(self) -> Totals:
        """What it used."""
        steps = list(with_subagents(self.steps))
        responses = [message for item in steps for message in item.responses]
        started_at = min(filter(None, (item.step.started_at for item in steps)), default=None)
        totals = totals_of(self.steps, is_cut=self.is_cut, stopped_at=self.resumes_from)
        return replace(totals, cost=cost_of_messages(responses, started_at))


@dataclass(eq=False)
class OutlineTask:
    """A run, and those that resumed it after an approval, a failure or a kill."""

    runs: list[OutlineRun]

    @property
    def last(self) -> OutlineRun:
        """The run that gives it its status."""
        return next(run for run in reversed(self.runs) if not is_only_update(run.run))

    @property
    def is_open(self) -> bool:
        """Whether it can be resumed. An ADK run goes on to its end after it has asked."""
        return self.last.run.status != "completed" or any(item.asks for item in self.last.steps)

    @property
    def totals(self) -> Totals:
        """What its runs used, without any `update_state` between them."""
        return sum((run.totals for run in self.runs if not is_only_update(run.run)), Totals())


class Outline:
    """The steps and runs of a conversation, or of its latest turns.

    Attributes:
        page: The conversation, as `Decoder.outline` returned it.
        runs: Its runs, including abandoned ones.
        outermost: The steps of the current branch, without those of subagents.
        steps: All steps of the current branch, in the order of their numbers.
    """

    def __init__(
        self, page: Conversation, calls: RecordedCalls | None = None, *, has_later: bool = False
    ) -> None:
        self.page = page
        self.runs: list[OutlineRun] = []
        self._by_id: dict[str, tuple[OutlineStep, OutlineRun]] = {}
        self.outermost = self._add_branch(AbandonedBranch("", page.steps), set())
        positions = {step.id: index for index, step in enumerate(page.all_steps)}
        for branch in sorted(page.abandoned, key=lambda branch: positions.get(branch.after, -1)):
            after = self.find(branch.after)
            earlier = page.steps_leading_to(after.step) if after else ()
            self._add_branch(branch, {item.id for step in earlier for item in step.messages})
        all_steps = [item for run in self.runs for item in with_subagents(run.steps)]
        _count_calls(all_steps, calls or {})
        for run in self.runs:
            # A new input drops the tasks that were running, and with them their subagents.
            if run.previous and run.steps[0].step.has_input:
                run.previous.is_cut |= run.previous.run.status == "pending"
        if has_later and page.steps and (last := self.run_of(page.steps[-1].id)):
            last.is_cut |= last.run.status == "pending"
        self.steps = list(with_subagents(self.outermost))
        for number, item in enumerate(self.steps, 1):
            item.number = number

    @classmethod
    def of_page(cls, page: Conversation, calls: RecordedCalls | None = None) -> Outline:
        """Return the outline of a page that has been decoded in full."""
        return cls(abridged_page(page), calls)

    def find(self, step_id: str) -> OutlineStep | None:
        """Return a step of any branch or subagent."""
        return self._by_id[step_id][0] if step_id in self._by_id else None

    def run_of(self, step_id: str) -> OutlineRun | None:
        """Return the run that a step belongs to."""
        return self._by_id[step_id][1] if step_id in self._by_id else None

    @cached_property
    def totals(self) -> Totals:
        """What all its runs used."""
        return sum((run.totals for run in self.runs), Totals())

    @cached_property
    def tasks(self) -> list[OutlineTask]:
        """Its runs, grouped with those that resumed them. An `update_state` alone is no task."""
        tasks = []
        by_last_run: dict[OutlineRun | None, OutlineTask] = {}
        for run in self.runs:
            task = by_last_run.pop(run.previous, None)
            if task and not run.has_input and (task.is_open or is_only_update(run.run)):
                task.runs.append(run)
            elif is_only_update(run.run):
                continue
            else:
                task = OutlineTask([run])
                tasks.append(task)
            by_last_run[run] = task
        return tasks

    @cached_property
    def subagent_count(self) -> int:
        """How many subagents the current branch has. One that was resumed counts once."""
        return len({subgraph.path for item in self.steps for subgraph in item.step.subgraphs})

    @cached_property
    def failures(self) -> list[OutlineStep]:
        """The steps of the current branch that failed, or whose tool did."""
        failures = {item for run in self.runs for item in run.failures}
        return [item for item in self.steps if item in failures]

    def _add_branch(self, branch: AbandonedBranch, seen_ids: set[str]) -> list[OutlineStep]:
        run = self.run_of(branch.after)
        steps = _outline_steps(branch.steps, seen_ids)
        for item in steps:
            if run is None or item.step.starts_run:
                is_cut = self.page.earlier is not None and not item.step.starts_run
                run = OutlineRun(self.page, previous=run, is_cut=is_cut)
                self.runs.append(run)
            run.steps.append(item)
            for inner in with_subagents([item]):
                self._by_id.setdefault(inner.step.id, (inner, run))
        return steps


def totals_of(
    outermost: Sequence[OutlineStep], *, is_cut: bool = False, stopped_at: datetime | None = None
) -> Totals:
    """Return what a run or a subagent used, without its cost. See `working_time`."""
    steps = list(with_subagents(outermost))
    usages = [message.usage for item in steps for message in item.responses if message.usage]
    counts = [item.step.updates.get(MERGED_STEPS, 1) for item in steps]
    is_cut = is_cut or any(
        item.follows_loss or any(inner.earlier for inner in item.step.subgraphs) for item in steps
    )
    return Totals(
        steps=sum(counts),
        duration=working_time([item.step for item in outermost], stopped_at=stopped_at),
        tokens=sum(usage.input_tokens + usage.output_tokens for usage in usages),
        lacks_steps=is_cut or sum(counts) > len(steps),
        lacks_calls=is_cut or any(item.may_hide_calls for item in steps),
        lacks_time=has_untimed_step([item.step for item in outermost]),
        counts_only_messages=any(item.responses and not item.recorded for item in steps),
        cached_replies=sum(is_cached(message) for item in steps for message in item.responses),
    )


def is_cached(message: Message) -> bool:
    """Return whether a reply came from the application's cache, and not from a model."""
    return message.billing is not None and message.billing.is_cached


def _count_calls(steps: Sequence[OutlineStep], calls: RecordedCalls) -> None:
    for item in steps:
        item.recorded = calls.get(item.step.id, ())
    counted = count_calls([(item.generated, item.recorded) for item in steps])
    for item, own in zip(steps, counted, strict=True):
        item.responses, item.lacks_recorded_call = own.responses, own.is_incomplete


def _lacks_usage(message: Message) -> bool:
    """Return whether a model may have written a message that has no usage."""
    is_response = bool(message.model or message.tool_calls)
    return isinstance(message.text, Placeholder) or (is_response and message.usage is None)


def is_only_update(run: ConversationRun) -> bool:
    """Return whether it is an `update_state`, as by a thread's correction, which runs nothing."""
    first, *others = run.steps
    return first.name == UPDATE and all(step.status == "pending" for step in others)


def was_cancelled(step: Step) -> bool:
    """Return whether a step was cancelled, as LangGraph does to the siblings of one that raises."""
    return step.error.startswith("CancelledError(")


def with_subagents(steps: Iterable[OutlineStep]) -> Iterator[OutlineStep]:
    """Yield each step, followed by those of its subagents."""
    for item in steps:
        yield item
        for subagent in item.subagents:
            yield from with_subagents(subagent)


def _outline_steps(steps: Iterable[Step], seen_ids: set[str]) -> list[OutlineStep]:
    """Give each message to the first step that has it: an approval or a caller writes it again."""
    result = []
    for step in steps:
        subagents = [_outline_steps(subgraph.steps, seen_ids) for subgraph in step.subgraphs]
        messages = [item for item in step.messages if not item.id or item.id not in seen_ids]
        seen_ids.update(message.id for message in messages)
        result.append(OutlineStep(step, messages, subagents))
    return result
