"""The results of `rerun_steps`, and how they print."""

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Final

from statehouse.integrations.langgraph._rerun.outcome import KINDS
from statehouse.models.rerun import BaseRerun

VERDICTS: Final = ("refused", *KINDS, "unsure", "unchanged")

_PRINTED_STEPS_MAX: Final = 20
_PRINTED_ITEMS_MAX: Final = 5
_LINE_CHARS_MAX: Final = 200
_SHARED_CHARS_MAX: Final = 60
"""How much a long line shows before its first difference."""


@dataclass(slots=True, repr=False, kw_only=True)
class StepRerun(BaseRerun):
    """One attempt of a past task, run again. Print it to see what differs.

    Its `error` is why it was refused. What its node raised is compared, like any other result.

    Attributes:
        thread_id: Its thread.
        node: Its node, as `nodes` names it. Empty if a thread's steps are missing.
        task_id: LangGraph's id of the task.
        config: The stored values of its run's config, and the user in its context.
        question: The last message of the user that it had.
        before: What it did, with the nodes in `follow`. Each part is a list of JSON data, and is
            left out if it is empty: `error`, `tool_calls`, `interrupts`, `memories` (its writes to
            the store), `next` (the nodes that it triggers), `state` and `text` (its messages).
        after: What it does now.
    """

    thread_id: str
    node: str = ""
    task_id: str = ""
    config: dict[str, Any] = field(default_factory=dict)
    question: str = ""
    before: dict[str, list[Any]] = field(default_factory=dict)
    after: dict[str, list[Any]] = field(default_factory=dict)

    @property
    def changes(self) -> tuple[str, ...]:
        """The parts that differ, the gravest first. If it was refused, this raises `error`."""
        if self.error is not None:
            raise self.error
        before, after = self.before, self.after
        return tuple(kind for kind in KINDS if _differ(before.get(kind), after.get(kind)))

    @property
    def verdict(self) -> str:
        """`refused`, or the first of `changes`, or `unsure` if it is inexact, or `unchanged`."""
        if self.error is not None:
            return "refused"
        is_unsure = self.unrecorded or self.approximate
        return next(iter(self.changes), "unsure" if is_unsure else "unchanged")

    def to_dict(self) -> dict[str, Any]:
        """Return it as JSON data, without `config`, which may have credentials."""
        names = "thread_id", "node", "commit_ts", "task_id", "verdict", "question"
        marks = "unrecorded", "approximate", "live"
        return {
            **{name: getattr(self, name) for name in names},
            "before": self.before,
            "after": self.after,
            "error": None if self.error is None else str(self.error),
            **{name: list(getattr(self, name)) for name in marks},
        }

    def __repr__(self) -> str:
        step = f", {self.node}, commit {self.commit_ts}" if self.node else ""
        lines = [f"thread {self.thread_id}{step}: {self.verdict}"]
        if self.error is not None:
            return f"{lines[0]}\n  {type(self.error).__name__}: {self.error}"
        if self.question:
            lines.append(f"  question: {_shortened(_json(self.question), 0)}")
        for kind in self.changes:
            lines += _diff_lines(kind, self.before.get(kind, []), self.after.get(kind, []))
        return "\n".join([*lines, *self._mark_lines()])


class StepReruns(list[StepRerun]):
    """The results of `rerun_steps`, the gravest first. Print it for a summary and the first 20."""

    @property
    def counts(self) -> dict[str, int]:
        """The number of steps with each verdict that occurs, the gravest first."""
        counts = Counter(step.verdict for step in self)
        return {verdict: counts[verdict] for verdict in VERDICTS if counts[verdict]}

    def __repr__(self) -> str:
        counts = ", ".join(f"{count:,} {verdict}" for verdict, count in self.counts.items())
        notable = [step for step in self if step.verdict != "unchanged"]
        lines = [f"{len(self):,} step{'' if len(self) == 1 else 's'}: {counts or 'none'}"]
        lines += map(repr, _sample(notable))
        if hidden_count := len(notable) - (len(lines) - 1):
            lines.append(f"and {hidden_count:,} more that are not unchanged")
        return "\n".join(lines)


def gravest_first(steps: Iterable[StepRerun]) -> StepReruns:
    """Sort results by their verdicts, and then by their commits."""
    return StepReruns(
        sorted(steps, key=lambda step: (VERDICTS.index(step.verdict), step.commit_ts))
    )


def _sample(steps: list[StepRerun]) -> list[StepRerun]:
    """Choose the first steps of each verdict, so that many refusals do not hide the changes."""
    seen, ranked = Counter[str](), []
    for position, step in enumerate(steps):
        seen[verdict := step.verdict] += 1
        ranked.append((seen[verdict], position))
    chosen = sorted(position for _, position in sorted(ranked)[:_PRINTED_STEPS_MAX])
    return [steps[position] for position in chosen]


def _differ(old: Any, new: Any) -> bool:
    """Compare as JSON, in which True is not 1."""
    return old != new or json.dumps(old, sort_keys=True) != json.dumps(new, sort_keys=True)


def _diff_lines(kind: str, before: list[Any], after: list[Any]) -> list[str]:
    """Return the items between those that both lists begin and end with."""
    old, new = list(map(_json, before)), list(map(_json, after))
    start = _shared_start(old, new)
    end = _shared_start(old[start:][::-1], new[start:][::-1])
    old, new = old[start : len(old) - end], new[start : len(new) - end]
    shared_chars = _shared_start(old[0], new[0]) if old and new else 0
    lines = []
    for sign, items in (("-", old), ("+", new)):
        for position, text in enumerate(items[:_PRINTED_ITEMS_MAX]):
            lines.append(f"  {sign} {kind}: {_shortened(text, 0 if position else shared_chars)}")
        if len(items) > _PRINTED_ITEMS_MAX:
            lines.append(f"  {sign} {kind}: and {len(items) - _PRINTED_ITEMS_MAX:,} more")
    return lines


def _shared_start(old: Sequence[str], new: Sequence[str]) -> int:
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(old, new, strict=False)))


def _json(value: Any) -> str:
    """A user's text cannot break the line, or control a terminal."""
    text = json.dumps(value, ensure_ascii=False)
    return text if text.isprintable() else json.dumps(value)


def _shortened(text: str, shared_chars: int) -> str:
    """Cut a long text around its first difference from another."""
    if len(text) > _LINE_CHARS_MAX and shared_chars > _SHARED_CHARS_MAX:
        text = "…" + text[shared_chars - _SHARED_CHARS_MAX :]
    return text if len(text) <= _LINE_CHARS_MAX else text[:_LINE_CHARS_MAX] + "…"
