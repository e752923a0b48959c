"""Shows the preview of `memory repair`, and lets a person amend and accept it."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import click

from statehouse import provenance
from statehouse._client.algorithms.search.text import text_of
from statehouse._values.formatting import counted, format_value_summary, one_line
from statehouse.cli.commands import tracing
from statehouse.cli.common import output, questions
from statehouse.cli.common.settings import Settings
from statehouse.models.diff import ABSENT, json_diff
from statehouse.provenance._repair.repair import Action

_VALUE_CHARS_MAX = 400
_CONTEXT_CHARS = 60
_GROUPS = {
    "copy": "copies that recorded reads lead to:",
    "guessed": "only a model has named these (a person confirms them, without --yes):",
    "uncertain": (
        "uncertain, as the same words have several sources, and may be honest here"
        " (decide their sentences with `trace`, or --choose NAME=replace):"
    ),
    "unlinked": "other memories with the text, which may be unrelated:",
    "origin": "also written by the origin, without the text:",
}


class Preview:
    """A repair's plan, which is made again after each rejection or edit.

    The arguments are those of `plan_repair`.

    Attributes:
        plan: The latest plan.
    """

    def __init__(
        self,
        settings: Settings,
        trace: provenance.Trace,
        replacement: str | None,
        *,
        statement: str | None,
        actions: Mapping[str, Action],
        with_guesses: bool,
    ) -> None:
        self._decisions = questions.Decisions(settings, trace)
        self._plan_repair = partial(
            provenance.plan_repair,
            settings.client,
            replacement=replacement,
            statement=statement,
            with_guesses=with_guesses,
        )
        self._with_guesses = with_guesses
        self._actions = dict(actions)
        self._edits: dict[str, str] = {}
        self.plan: provenance.RepairPlan = self._plan_repair(trace, actions=actions)

    @property
    def trace(self) -> provenance.Trace:
        """The trace, with the rejections so far."""
        return self._decisions.trace

    def lines(self) -> Iterator[str]:
        """Yield the waiting drafts, the changes to memories, and the guesses about threads."""
        yield from tracing.draft_lines(self.trace)
        sections: dict[str, list[provenance.DistinctChange]] = {group: [] for group in _GROUPS}
        for distinct in self.plan.distinct_changes:
            group = distinct.first.group
            if group == "guessed" and self._with_guesses:
                group = "copy"  # They share a section, so that the riskiest of both come first.
            sections[group].append(distinct)
        for name, section in sections.items():
            if section:
                yield _GROUPS[name]
            for distinct in section:
                yield from _change_lines(distinct, self.trace)
        if self.plan.guesses_in_threads:
            yield "a model guessed that these sentences in threads say it too:"
        for equal in self.plan.guesses_in_threads:
            yield from _thread_guess_lines(equal)

    def edit(self, texts: Mapping[str, str]) -> None:
        """Rewrite texts, given by the beginning of their ids, wherever the plan changes them."""
        known_ids = set(self._edits).union(*map(_editable_ids, self.plan.changes))
        for short_id, text in texts.items():
            self._edits[questions.full_id(short_id, known_ids)] = text
        if texts:
            self._plan_again()

    def ask(self) -> None:
        """Return once the person has accepted the plan. Raises `click.Abort` if they decline."""
        while question := self._question():
            if not self.plan.guesses:
                click.confirm(question, abort=True, err=True)
                return
            key = click.prompt(
                f"{question} [y]es, [n]o, [r]eject guesses, [e]dit a text",
                type=click.Choice(list("ynre"), case_sensitive=False),
                show_choices=False,
                err=True,
            )
            if key == "y":
                return
            if key == "n":
                raise click.Abort
            try:
                if key == "r":
                    self._reject(click.prompt("The ids of the false guesses", err=True))
                else:
                    short_id = click.prompt("The id of the text", err=True).strip()
                    self.edit({short_id: click.prompt("Its new text", err=True)})
            except click.UsageError as error:
                output.note(error.message)
            else:
                output.note("\n".join(["", *self.lines()]))

    def _question(self) -> str:
        """Return what to ask, or "" if the plan would write nothing."""
        count = sum(change.action != "skip" for change in self.plan.changes)
        if self.plan.verdicts:
            return f"Change {counted(count, 'memory')}, and confirm the guesses?"
        return f"Change {counted(count, 'memory')}?" if count else ""

    def _reject(self, short_ids: str) -> None:
        known_ids = self.plan.guesses
        names = [questions.full_id(name, known_ids) for name in short_ids.replace(",", " ").split()]
        self._decisions.decide(dict.fromkeys(names, False))
        self._plan_again()

    def _plan_again(self) -> None:
        """Apply the choices and edits to the memories that are still in the plan."""
        self.plan = self._with_actions(self._plan_repair(self.trace))
        edits = {}
        for change in self.plan.changes:
            if edited_ids := _editable_ids(change).intersection(self._edits):
                edits[change.name] = {name: self._edits[name] for name in edited_ids}
        if edits:
            self.plan = self._with_actions(self._plan_repair(self.trace, edits=edits))

    def _with_actions(self, plan: provenance.RepairPlan) -> provenance.RepairPlan:
        names = {"uncertain", *(change.name for change in plan.changes)}
        return plan.choose(
            {name: self._actions[name] for name in names.intersection(self._actions)}
        )


def _editable_ids(change: provenance.Change) -> set[str]:
    if change.action == "skip":
        return set()
    return {text.id for text in change.texts} | {sentence.id for sentence in change.sentences}


def _change_lines(distinct: provenance.DistinctChange, trace: provenance.Trace) -> Iterator[str]:
    change, *others = distinct.changes
    yield _choice_line(change)
    if others:
        names = ", ".join(other.name for other in others)
        yield f"  the same in {counted(len(others), 'other memory')}: {one_line(names)}"
    if change.action == "skip":
        yield f"  {tracing.excerpt(text_of(change.before), trace)}"
        return
    if change.action in ("restore", "delete"):
        yield from value_lines(change.before, change.after)
    # A deletion that may lose another fact needs the warning, and an id with which to keep it.
    is_risky_deletion = change.action == "delete" and distinct.may_lose_other_fact
    if change.action in ("replace", "drop") or is_risky_deletion:
        for text in distinct.texts:
            yield from _text_lines(text)
    for sentence_id, sentence in change.guesses.items():
        yield f"  guess {sentence_id[: questions.ID_CHARS]}: {tracing.excerpt(sentence)}"


def _thread_guess_lines(equal: Sequence[provenance.Sentence]) -> Iterator[str]:
    count = sum(sentence.count for sentence in equal)
    yield f"{one_line(equal[0].text)}  ({counted(count, 'place')})"
    for sentence in equal:
        line = f"  guess {sentence.id[: questions.ID_CHARS]}"
        if sentence.replies_to:
            line += f", in reply to: {tracing.excerpt(sentence.replies_to)}"
        yield line


def _choice_line(change: provenance.Change) -> str:
    """Return a memory's name, its action, and the other actions that are possible."""
    line = f"{change.name} v{change.version}  {change.action}"
    if change.action == "restore":
        line += f" v{change.restored_version}"
    others = [name for name in change.options if name != change.action]
    if others:
        line += f"  (or {' or '.join(others)})"
    return one_line(line)


def _text_lines(text: provenance.TextChange) -> Iterator[str]:
    """Yield a whole text before and after its change. Of a long one, yield each changed part."""
    notes = [f"text {text.id[: questions.ID_CHARS]}"]
    if any(sentence.may_hold_other_fact for sentence in text.sentences):
        notes.append("it may lose another fact, which you can keep with --edit ID=TEXT")
    parts = [(text.old, text.new)]
    if text.is_long and text.sentences:
        notes.append(f"only the changed parts of {len(text.old):,} characters")
        parts = [
            (row.before + row.old + row.after, row.before + row.new + row.after)
            for row in text.sentences
        ]
    yield f"  {', '.join(notes)}"
    for old, new in parts:
        for sign, part in (("-", old), ("+", new)):
            for line in part.split("\n"):
                yield f"    {sign} {one_line(line)}".rstrip()


def value_lines(before: Any, after: Any) -> list[str]:
    def text(value: Any) -> str:
        return "nothing" if value is ABSENT else format_value_summary(value, _VALUE_CHARS_MAX)

    if before is ABSENT or after is ABSENT:
        return [f"  {text(before)} -> {text(after)}"]
    lines = []
    for change in json_diff(before, after):
        old, new = change.before, change.after
        if isinstance(old, str) and isinstance(new, str):
            old, new = _around_the_change(old, new)
        lines.append(f"  {change.path or 'value'}: {text(old)} -> {text(new)}")
    return lines or ["  the value is unchanged"]


def _around_the_change(old: str, new: str) -> tuple[str, str]:
    """Cut off the beginning that two long texts share, so that their difference is in view."""
    shared = 0
    while shared < min(len(old), len(new)) and old[shared] == new[shared]:
        shared += 1
    start = shared - _CONTEXT_CHARS
    if start <= 0 or max(len(old), len(new)) < _VALUE_CHARS_MAX:
        return old, new
    return f"...{old[start:]}", f"...{new[start:]}"
