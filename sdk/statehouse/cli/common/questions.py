"""Shows the texts of a trace, and asks a person about them."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import click

from statehouse import provenance
from statehouse._values.formatting import counted, one_line
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings
from statehouse.errors import PermissionDeniedError
from statehouse.provenance import Place, Question, Sentence, Trace
from statehouse.provenance._verdicts.matching import SENTENCES_MAX
from statehouse.provenance.model import NOES_TO_STOP

if TYPE_CHECKING:
    from statehouse.integrations.langgraph import ModelJudge

ID_CHARS: Final = 8
"""So much of an id is printed, and is enough to name it."""
_VERDICTS: Final = {"yes": True, "no": False, "undo": None}
_NUMBERS: Final = re.compile(r"[0-9]{1,6}(?:[ ,]+[0-9]{1,6})*")
_SENTENCE_CHARS_MAX: Final = 2000
_SLOW_S: Final = 1.0
"""After a decision that took longer, the readers of further memories are followed in batches."""
_NOES_BEFORE_FOLLOWING: Final = 5
"""After so many in a row, the good questions are probably behind the memories not yet followed."""


def claim_lines(trace: Trace) -> Iterator[str]:
    """Yield the claim and what it answers, as "That costs nothing" alone names no subject."""
    yield one_line(f"The statement: {trace.claim}")
    if trace.claim_replies_to:
        yield f"  in reply to: {one_line(' '.join(trace.claim_replies_to.split()))}"


def question_lines(question: Question) -> Iterator[str]:
    """Yield a text's id and place, what it replies to, and its sentences.

    The sentences that a yes would mark as wrong are between >> and <<.
    """
    parts = _heading(question)
    counted_by = {row.by for row in question.sentences if row.states and row.is_open}
    if question.is_disputed:
        parts.append("(the judge said both yes and no)")
    elif "judge" in counted_by:
        parts.append("(wrong, guessed)")
    elif counted_by:
        parts.append("(has the words)")
    if question.may_be_source:
        parts.append("(may be the source)")
    yield one_line("  ".join(parts))
    yield from _context_lines(question)
    is_shortened = len(question.sentences) > SENTENCES_MAX
    for number, sentence in enumerate(question.sentences, start=1):
        if is_shortened and not sentence.is_suggested:
            continue
        text = _on_one_line(sentence.text)
        if sentence.states and not sentence.is_open:
            text += "  (known to be wrong)"
        elif sentence.is_suggested:
            text = f">>{text}<<"
        yield f"  {number}. {text}" if len(question.sentences) > 1 else f"  {text}"
    if is_shortened:
        yield f"  (of {len(question.sentences):,} sentences, which -o json lists)"


def sentence_lines(sentence: Sentence) -> Iterator[str]:
    """Yield a decided sentence's id, place and verdict, and then the sentence in its context."""
    verdict = "says the same" if sentence.states else "does not"
    note = f"({verdict}, guessed)" if sentence.by == "judge" else f"({verdict})"
    yield one_line("  ".join([*_heading(sentence), note]))
    yield f"  {_on_one_line(f'{sentence.before}>>{sentence.text}<<{sentence.after}')}"
    yield from _context_lines(sentence)


def _heading(item: Question | Sentence) -> list[str]:
    parts = [item.id[:ID_CHARS], _place_name(item.place)]
    if item.count > 1:
        parts.append(f"and {counted(item.count - 1, 'other place')}")
    return parts


def _context_lines(item: Question | Sentence) -> Iterator[str]:
    if item.replies_to:
        label = "written after" if item.place.kind == "memory" else "in reply to"
        yield f"  {label}: {one_line(' '.join(item.replies_to.split()))}"


def _on_one_line(text: str) -> str:
    shown = one_line(" ".join(text[:_SENTENCE_CHARS_MAX].split()))
    if len(text) > _SENTENCE_CHARS_MAX:
        shown += f" [and {len(text) - _SENTENCE_CHARS_MAX:,} more characters]"
    return shown


def _place_name(place: Place) -> str:
    if place.kind == "memory":
        return f"{place.name} v{place.version}"
    role = "state" if place.role == "unknown" else place.role
    return f"thread {place.name}, {role}"


def parse_answers(options: Sequence[str]) -> dict[str, str]:
    """Return the answers of `--verdict`, by the beginning of an id."""
    answers = {}
    for option in options:
        short_id, _, answer = option.partition("=")
        if answer not in _VERDICTS and not _NUMBERS.fullmatch(answer):
            raise click.UsageError(
                "--verdict takes ID=yes, ID=no, ID=undo, or the wrong sentences, as in ID=1,3"
            )
        answers[short_id] = answer
    return answers


def verdicts_of(answers: Mapping[str, str], trace: Trace) -> dict[str, bool | None]:
    """Return the verdicts for answers about a trace's questions, or about decided sentences."""
    questions = {question.id: question for question in trace.questions}
    known_ids = [*questions, *(sentence.id for sentence in trace.decided), *trace.verdicts]
    verdicts: dict[str, bool | None] = {}
    for short_id, answer in answers.items():
        name = full_id(short_id, known_ids)
        if name in questions and answer == "undo":
            raise click.UsageError("undo takes the id of a verdict, which --all lists")
        if answer in _VERDICTS:
            verdicts[name] = _VERDICTS[answer]
        elif name in questions:
            verdicts |= questions[name].verdicts(_numbered(questions[name], answer))
        else:
            raise click.UsageError("a single sentence takes yes, no or undo")
    return verdicts


def _numbered(question: Question, numbers: str) -> list[str]:
    """Return the ids of the sentences with numbers such as `1,3`."""
    ids = {str(number): row.id for number, row in enumerate(question.sentences, start=1)}
    given = numbers.replace(",", " ").split()
    if not given or not all(number in ids for number in given):
        raise click.UsageError(f"give the numbers of sentences, from 1 to {len(ids)}")
    return [ids[number] for number in given]


def full_id(short_id: str, known_ids: Iterable[str]) -> str:
    """Return the one id that begins with what the user gave."""
    found = {name for name in known_ids if name.startswith(short_id)}
    if len(short_id) < ID_CHARS or len(found) != 1:
        raise click.UsageError(
            output.escape(f"{short_id!r} is not a listed id; nothing was written")
        )
    return found.pop()


class Decisions:
    """Continues a trace with a person's verdicts, and stores each at once.

    Attributes:
        trace: The latest result.
    """

    def __init__(self, settings: Settings, trace: Trace, judge: ModelJudge | None = None) -> None:
        self._settings = settings
        self._judge = judge
        self._may_store = True
        self._is_slow = False
        self.trace = trace

    def decide(self, verdicts: Mapping[str, bool | None], *, follow: bool = True) -> None:
        """Continue the trace with verdicts, by their full ids."""
        client = self._settings.client
        began = time.monotonic()
        try:
            with output.stage_progress() as report:
                if self._judge:
                    self._judge.progress = report
                self.trace = provenance.continue_trace(
                    client, self.trace, verdicts, judge=self._judge, follow=follow, progress=report
                )
        finally:
            self.store()  # A verdict is kept even if the user interrupts what it leads to.
        if is_slow_since(began):
            self._is_slow = True

    def store(self) -> None:
        """Store the new verdicts, or say once why that is not possible."""
        if not self._may_store:
            return
        try:
            actor = self._settings.metadata["actor"]
            provenance.store_verdicts(self._settings.client, self.trace, actor=actor)
        except PermissionDeniedError:
            self._may_store = False
            output.note(
                "Verdicts hold only for this command, and not for a repair: storing them needs"
                " write on the agent .statehouse/settings."
            )

    def ask(self, *, is_slow: bool) -> None:
        """Ask the best question, until the person stops or none is left.

        Args:
            is_slow: Whether the trace took so long that no question should wait for a scan.
        """
        self._is_slow = is_slow
        undo_stack: list[dict[str, bool | None]] = []
        skipped: set[str] = set()
        noes_in_a_row = 0
        has_said_to_stop = False
        if self.trace.questions:
            output.note("\n".join([*claim_lines(self.trace), self.trace.stop_notice]))
        while True:
            remaining = [item for item in self.trace.questions if item.id not in skipped]
            if self.trace.pending and (not remaining or noes_in_a_row >= _NOES_BEFORE_FOLLOWING):
                self.decide({})
                noes_in_a_row = 0
                continue
            if not remaining:
                break
            question = remaining[0]
            has_only_guesses = self.trace.counts.guessed and not self.trace.counts.unchecked
            if noes_in_a_row >= NOES_TO_STOP or has_only_guesses:
                # From here on, only the questions about the origin are worth the person's time.
                question = next((item for item in remaining if item.may_be_source), question)
                if not question.may_be_source and not has_said_to_stop:
                    output.note(f"\nYou can quit here. {self.trace.stop_notice}")
                    has_said_to_stop = True
            key = _ask_about(question)
            if key == "q":
                break
            if key == "s":
                skipped.add(question.id)
            elif key in ("y", "n"):
                verdicts = question.verdicts(_ask_which(question) if key == "y" else ())
                earlier = self.trace.verdicts
                undo_stack.append({name: earlier.get(name) for name in verdicts})
                noes_in_a_row = 0 if key == "y" else noes_in_a_row + 1
                self.decide(verdicts, follow=not self._is_slow)
            elif undo_stack:
                self.decide(undo_stack.pop(), follow=not self._is_slow)
        if self.trace.pending:
            self.decide({})


def _ask_about(question: Question) -> str:
    output.note("\n".join(["", *question_lines(question)]))
    subject = "the rest" if question.is_confirmed else "it"
    key: str = click.prompt(
        f"Does {subject} repeat the statement, or rely on it? [y]es, [n]o, [s]kip, [u]ndo, [q]uit",
        type=click.Choice(list("ynsuq"), case_sensitive=False),
        show_choices=False,
        err=True,
    )
    return key


def _ask_which(question: Question) -> Sequence[str]:
    """Return the ids of the wrong sentences of a text to which the person has said yes."""
    if len(question.sentences) == 1:
        return question.suggested
    numbers = [str(number) for number, row in enumerate(question.sentences, 1) if row.is_suggested]
    marked: list[str] = click.prompt(
        "Which sentences are wrong?",
        default=",".join(numbers),
        value_proc=lambda answer: _numbered(question, answer),
        err=True,
    )
    return marked


def is_slow_since(began: float) -> bool:
    """Return whether more time has passed on the monotonic clock than a question should take."""
    return time.monotonic() - began > _SLOW_S
