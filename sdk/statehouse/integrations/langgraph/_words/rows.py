"""Describes findings in rows that fit a screen. `explain` and the console show the same rows."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final

from statehouse.conversations.model import Step
from statehouse.integrations.langgraph._words.model import LOSSES, Finding, Passage

ROWS_MAX: Final = 14
SCATTERED: Final = 'the other words are elsewhere in this text; put a "phrase" in quotes'

_CALL_LABELS: Final = {"yes": "given", "no": "not given", "not recorded": "not recorded"}
_PLACES_NAMED: Final = 3


@dataclass(frozen=True, slots=True)
class Row:
    """One finding, or several that are alike.

    Attributes:
        label: A word or two, such as `not given`.
        node: Where it happened.
        step: The step to open, or None if the row only counts omitted ones.
        detail: Which calls it stands for, and what became of the words.
        passage: The text to show, unless an earlier row has it.
        is_loss: Whether the words are missing here.
    """

    label: str
    node: str
    step: Step | None
    detail: str = ""
    passage: Passage | None = None
    is_loss: bool = False


def rows_of(findings: Sequence[Finding], *, full: bool = False) -> list[Row]:
    """Return a row for each finding if `full`, and otherwise at most `ROWS_MAX` rows.

    Neighbors that are alike always share a row. If that leaves too many, as when two agents take
    turns for hours, all that are alike share one, at the place of the first.
    """
    if full:
        return _without_repeated_passages([_row([finding]) for finding in findings])
    groups = [list(group) for _, group in groupby(findings, _likeness)]
    if len(groups) > ROWS_MAX:
        alike: dict[Hashable, list[Finding]] = {}
        for finding in findings:
            alike.setdefault(_likeness(finding), []).append(finding)
        groups = list(alike.values())
    rows = [_row(group) for group in groups]
    if len(rows) > ROWS_MAX:
        start, end = ROWS_MAX // 2, len(rows) - ROWS_MAX // 2 + 1
        omitted = Row("...", "", None, f"{end - start} more rows, which `explain --full` shows")
        rows = [*rows[:start], omitted, *rows[end:]]
    return _without_repeated_passages(rows)


def _likeness(finding: Finding) -> Hashable:
    place = finding.passage.place if finding.passage and finding.kind != "call" else ""
    return finding.kind, finding.node, place, finding.given, finding.result_had_words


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
    is_loss = shown.kind in LOSSES or shown.given == "no"
    label = _CALL_LABELS[shown.given] if shown.given else shown.kind
    return Row(label, shown.node, shown.step, "; ".join(details), shown.passage, is_loss)


def _call_numbers(calls: Sequence[Finding]) -> str:
    first, last = calls[0].number, calls[-1].number
    if len(calls) == 1:
        return f"call {first:,}"
    if len(calls) == last - first + 1:
        return f"calls {first:,} to {last:,}"
    return f"{len(calls):,} of the calls {first:,} to {last:,}"


def _outcome(finding: Finding, step_count: int) -> str:
    """Say what had the words after a finding's step."""
    result = "the step's result" if step_count == 1 else "their steps' results"
    if finding.result is not None:
        place = f" ({finding.result.place})" if step_count == 1 else ""
        return f"{result} had them{place}"
    if finding.result_had_words is False:
        return f"{result} did not have them"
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
