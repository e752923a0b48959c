"""Shows the sentences of a trace, and asks a person about them."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import click

from statehouse import provenance
from statehouse._values.formatting import counted, one_line
from statehouse.cli import output
from statehouse.cli.settings import Settings
from statehouse.errors import PermissionDeniedError
from statehouse.provenance import Place, Sentence, Trace

if TYPE_CHECKING:
    from statehouse.integrations.langgraph import ModelJudge

ID_CHARS: Final = 8
"""So much of a sentence's id is printed, and is enough to name it."""
_VERDICTS: Final = {"yes": True, "no": False, "undo": None}
_SLOW_S: Final = 1.0
"""After a decision that took longer, the readers of further memories are followed in batches."""
_NOES_BEFORE_FOLLOWING: Final = 5
"""After so many in a row, the good questions are probably behind the memories not yet followed."""


def sentence_lines(sentence: Sentence) -> Iterator[str]:
    """Yield a sentence's id, place and verdict, and then the sentence in its context."""
    parts = [sentence.id[:ID_CHARS], _place_name(sentence.place)]
    if sentence.count > 1:
        parts.append(f"and {counted(sentence.count - 1, 'other place')}")
    if sentence.by == "words":
        parts.append("(has the words)")
    elif sentence.is_disputed:
        parts.append("(the judge said both yes and no)")
    elif sentence.by != "nobody":
        verdict = "says the same" if sentence.states else "does not"
        parts.append(f"({verdict}, guessed)" if sentence.by == "judge" else f"({verdict})")
    elif sentence.may_be_source:
        parts.append("(may be the source)")
    yield one_line("  ".join(parts))
    in_context = f"{sentence.before}>>{sentence.text}<<{sentence.after}"
    yield f"  {one_line(' '.join(in_context.split()))}"


def _place_name(place: Place) -> str:
    if place.kind == "memory":
        return f"{place.name} v{place.version}"
    role = "state" if place.role == "unknown" else place.role
    return f"thread {place.name}, {role}"


def parse_verdicts(options: Sequence[str]) -> dict[str, bool | None]:
    """Return the verdicts of `--verdict`, by the beginning of a sentence's id."""
    verdicts = {}
    for option in options:
        short_id, _, answer = option.partition("=")
        if answer not in _VERDICTS:
            raise click.UsageError("--verdict takes ID=yes, ID=no or ID=undo")
        verdicts[short_id] = _VERDICTS[answer]
    return verdicts


def full_id(short_id: str, sentence_ids: Iterable[str]) -> str:
    """Return the one id that begins with what the user gave."""
    found = {name for name in sentence_ids if name.startswith(short_id)}
    if len(short_id) < ID_CHARS or len(found) != 1:
        raise click.UsageError(
            output.escape(f"{short_id!r} is not the id of a listed sentence; nothing was written")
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
        """Continue the trace with verdicts, by the full id of each sentence."""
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
        answered: list[str] = []
        skipped: set[str] = set()
        noes_in_a_row = 0
        if self.trace.questions:
            output.note(one_line(f"The claim: {self.trace.claim}"))
        while True:
            question = next((item for item in self.trace.questions if item.id not in skipped), None)
            if self.trace.pending and (question is None or noes_in_a_row >= _NOES_BEFORE_FOLLOWING):
                self.decide({})
                noes_in_a_row = 0
                continue
            if question is None:
                break
            key = self._prompt(question)
            if key == "q":
                break
            if key == "s":
                skipped.add(question.id)
            elif key in ("y", "n"):
                answered.append(question.id)
                noes_in_a_row = 0 if key == "y" else noes_in_a_row + 1
                self.decide({question.id: key == "y"}, follow=not self._is_slow)
            elif answered:
                self.decide({answered.pop(): None}, follow=not self._is_slow)
        if self.trace.pending:
            self.decide({})

    def _prompt(self, question: Sentence) -> str:
        output.note("\n".join(["", *sentence_lines(question)]))
        key: str = click.prompt(
            "Does it say the same? [y]es, [n]o, [s]kip, [u]ndo, [q]uit",
            type=click.Choice(list("ynsuq"), case_sensitive=False),
            show_choices=False,
            err=True,
        )
        return key


def is_slow_since(began: float) -> bool:
    """Return whether more time has passed on the monotonic clock than a question should take."""
    return time.monotonic() - began > _SLOW_S
