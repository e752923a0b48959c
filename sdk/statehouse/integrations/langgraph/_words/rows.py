"""Describes findings in a few rows. `explain` and the console show the same rows."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from statehouse.conversations.model import Step
from statehouse.integrations.langgraph._decoder.steps import is_separate_input
from statehouse.integrations.langgraph._format.requests import BLOCKED, INTERRUPTED
from statehouse.integrations.langgraph._words.model import (
    LOSSES,
    REASONING,
    Finding,
    MemoryWrite,
    Passage,
)

SCREEN_ROWS: Final = 14
SCATTERED: Final = 'the other words are elsewhere in this text; put a "phrase" in quotes'

_CALL_LABELS: Final = {"yes": "given", "no": "not given", "not recorded": "not recorded"}
_PLACES_NAMED: Final = 3
_USUAL_STOP_REASONS: Final = frozenset(
    {"", "stop", "end_turn", "complete", "completed", "tool_calls", "tool_use"}
)
"""These say that the model had finished. Any other, such as `length`, may explain a loss."""


@dataclass(frozen=True, slots=True)
class Row:
    """One finding, or several that are alike.

    Attributes:
        label: A word or two, such as `not given`.
        node: Where it happened.
        step: The step to open.
        detail: Which calls it stands for, and what became of the words.
        passage: The text to show, unless an earlier row has it.
        is_loss: Whether the words are missing here, after they had come up.
        dropped_by: The write that took them out of a memory, if that is known.
    """

    label: str
    node: str
    step: Step
    detail: str = ""
    passage: Passage | None = None
    is_loss: bool = False
    dropped_by: MemoryWrite | None = None

    @property
    def commit_ts(self) -> int | None:
        """The commit that selects its step. None if no result is stored, as for a pending step."""
        step = self.step
        is_stored = step.is_task or step.is_checkpoint or is_separate_input(step)
        return step.commit_ts if is_stored else None


def rows_of(findings: Sequence[Finding], *, full: bool = False) -> list[Row]:
    """Return a row for each finding if `full`, and otherwise one for those that are alike.

    Neighbors that are alike always share a row. If that leaves more than `SCREEN_ROWS`, as when two
    agents take turns for hours, all that are alike share one, at the place of the first. No row is
    left out, so a graph with many nodes has many rows.
    """
    groups = [[finding] for finding in findings] if full else _groups(findings, only_neighbors=True)
    if not full and len(groups) > SCREEN_ROWS:
        groups = _groups(findings, only_neighbors=False)
    return _without_repeated_passages([_row(group) for group in groups])


def _groups(findings: Sequence[Finding], *, only_neighbors: bool) -> list[list[Finding]]:
    """Group the findings that are alike. The first loss of each sort has a group of its own."""
    groups: list[list[Finding]] = []
    open_groups: dict[Hashable, list[Finding]] = {}
    known: set[Hashable] = set()
    for finding in findings:
        likeness = _likeness(finding)
        group = open_groups.get(likeness)
        if group is None or (only_neighbors and group is not groups[-1]):
            group = []
            groups.append(group)
        group.append(finding)
        if finding.kind not in LOSSES or likeness in known:
            open_groups[likeness] = group
        known.add(likeness)
    return groups


def _likeness(finding: Finding) -> Hashable:
    # Only losses differ by their place: each turn may see the words in a new version of a memory.
    place = finding.passage.place if finding.passage and finding.kind in LOSSES else ""
    verdict = finding.given, finding.result_had_words, finding.is_too_early
    return finding.kind, finding.node, place, verdict, _of_reply(finding), _failure(finding)


def _row(group: Sequence[Finding]) -> Row:
    """Describe findings that are alike, by the one that is nearest to a loss or to the answer.

    That is the first call that lacked the words, and otherwise the last of them.
    """
    shown = group[0] if group[0].given == "no" else group[-1]
    details = []
    if shown.kind == "call":
        details.append(_call_numbers(group))
    elif len(group) > 1:
        details.append(f"the last of {len(group):,} times")
    if outcome := _outcome(shown, step_count=len({finding.step.id for finding in group})):
        details.append(outcome)
    is_only_in_reply = shown.reply is not None and not shown.result_had_words
    return Row(
        label=_CALL_LABELS[shown.given] if shown.given else shown.kind,
        node=shown.node,
        step=shown.step,
        detail="; ".join(details),
        passage=shown.reply if is_only_in_reply else shown.passage,
        is_loss=shown.kind in LOSSES or (shown.given == "no" and not shown.is_too_early),
        dropped_by=shown.dropped_by,
    )


def _call_numbers(calls: Sequence[Finding]) -> str:
    first, last = calls[0].number, calls[-1].number
    if len(calls) == 1:
        return f"call {first:,}"
    if len(calls) == last - first + 1:
        return f"calls {first:,} to {last:,}"
    return f"{len(calls):,} of the calls {first:,} to {last:,}"


def _failure(finding: Finding) -> str:
    """Describe a call that gave its step no whole reply. That step's result then proves nothing."""
    if finding.stop_reason.startswith(BLOCKED):
        return f"the provider blocked the prompt ({finding.stop_reason.removeprefix(BLOCKED)})"
    if not finding.error:
        return ""
    reply = _of_reply(finding)
    if not reply:
        return f"the call failed with {finding.error}"
    if finding.stop_reason.startswith(INTERRUPTED):  # That names the error.
        return reply
    if finding.step.status == "failed":  # The step's own row names it.
        return ""
    return f"{reply}, and then the call failed with {finding.error}"


def _of_reply(finding: Finding) -> str:
    """Say whether a call's reply had the words. "" if that is unknown, or they never reached it."""
    if finding.reply_had_words is None or not finding.call_had_words:
        return ""
    remarks = []
    if finding.reply_had_words:
        verdict = "had them"
    elif finding.only_in not in ("", REASONING):
        verdict = f"had them in its {finding.only_in} and not in its text"
    elif finding.stop_reason.startswith(INTERRUPTED):  # The application may have stopped reading.
        return f"the model's reply was {finding.stop_reason} before it had them"
    else:
        verdict = "was empty" if finding.is_reply_empty else "did not have them"
        if finding.reply:
            remarks.append("only its reasoning had them")
    if finding.stop_reason.lower() not in _USUAL_STOP_REASONS:
        remarks.append(f"stop reason: {finding.stop_reason}")
    return f"the model's reply {verdict}" + (f" ({'; '.join(remarks)})" if remarks else "")


def _outcome(finding: Finding, step_count: int) -> str:
    """Say what had the words after a finding's step."""
    if failure := _failure(finding):
        return failure
    result = "the step's result" if step_count == 1 else "their steps' results"
    reply = _of_reply(finding)
    if finding.result is not None:
        place = f" ({finding.result.place})" if step_count == 1 else ""
        if not reply:
            return f"{result} had them{place}"
        if finding.reply_had_words:
            return f"the model's reply and {result} had them{place}"
        is_passed_on = finding.only_in not in ("", REASONING)
        return f"{reply}, {'and' if is_passed_on else 'but'} {result} had them{place}"
    if finding.reply_had_words and finding.result_had_words is False:
        if finding.is_given_later:
            # A record does not show whether the later call rewrote this reply, or only judged it.
            return f"{reply}; either the step's code or one of its later calls lost them"
        return f"{reply}, but {result} did not"
    if finding.reply_had_words and finding.step.status == "failed":
        return f"{reply}, and then the step failed"
    if reply:
        return reply
    if finding.result_had_words is False:
        return f"{result} did not have them"
    if finding.is_too_early:
        return "the words had not come up yet"
    parts = []
    if finding.kind == "not returned":
        parts.append("its subgraph had them, and its result did not")
    if finding.kind == "overwritten":
        parts.append("it read a later version of this memory, which did not have them")
    if finding.still_in:
        more = ", and more" if len(finding.still_in) > _PLACES_NAMED else ""
        parts.append(f"still in: {', '.join(finding.still_in[:_PLACES_NAMED])}{more}")
    return "; ".join(parts)


def _without_repeated_passages(rows: Sequence[Row]) -> list[Row]:
    """Leave out a call's passage if it is the last one that was shown."""
    shown = []
    last = None
    for row in rows:
        is_repeat = row.label == "given" and row.passage == last
        shown.append(replace(row, passage=None) if is_repeat else row)
        last = row.passage or last
    return shown
