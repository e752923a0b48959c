"""Planners, which choose the next action from the question and the steps so far.

To use a language model, write a function from prompt to text and run
`agent.py --model my_module:my_function`. The built-in `RulePlanner` needs no model: it counts
things in a repository. Planners are stateless, so they resume correctly after a crash.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Protocol

NOTE = "note"
FINAL = "final"
# This many directories are counted in separate steps; the rest share one step.
SEPARATE_STEPS_MAX = 20
SUFFIXES = {
    "python": ".py",
    "markdown": ".md",
    "documentation": ".md",
    "proto": ".proto",
    "shell": ".sh",
    "toml": ".toml",
    "json": ".json",
}


@dataclass(frozen=True, slots=True)
class Action:
    """A tool call with its arguments, or a `note` or `final` answer with its text."""

    tool: str
    arguments: dict[str, Any]
    why: str

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class Step:
    """A decided action, and its result once it is done."""

    action: Action
    result: dict[str, Any] | None


class PlanError(Exception):
    """The planner returned no valid action."""


class Planner(Protocol):
    """Chooses the next action, given the completed steps."""

    def outline(self, question: str) -> list[str]:
        """Return a readable outline of the plan, to be stored in the history."""
        ...

    def next_action(self, question: str, steps: Sequence[Step]) -> Action: ...


class Model(Protocol):
    """A language model: a function from prompt to text."""

    def __call__(self, prompt: str) -> str: ...


class ModelPlanner:
    """Asks a language model for each action, as one JSON object."""

    def __init__(self, model: Model, tools: Sequence[str]) -> None:
        self._model = model
        self._tools = tools

    def outline(self, question: str) -> list[str]:
        text = self._model(f"In at most six short lines, how would you find out: {question}")
        return text.splitlines()

    def next_action(self, question: str, steps: Sequence[Step]) -> Action:
        reply = self._model(self._prompt(question, steps))
        try:
            fields = json.loads(reply[reply.index("{") : reply.rindex("}") + 1])
            return Action(str(fields["tool"]), dict(fields["arguments"]), str(fields.get("why")))
        except (ValueError, KeyError, TypeError) as error:
            raise PlanError(f"invalid action from the model ({error}): {reply[:200]!r}") from None

    def _prompt(self, question: str, steps: Sequence[Step]) -> str:
        done = "\n".join(
            json.dumps({"action": step.action.to_dict(), "result": step.result}) for step in steps
        )
        return (
            f"Question: {question}\nTools: {', '.join([*self._tools, NOTE, FINAL])}\n"
            f"Steps so far, one per line:\n{done or '(nothing)'}\n"
            'Answer with one JSON object only: {"tool": ..., "arguments": {...}, "why": ...}; '
            'note and final take {"text": ...}. Use final when the question is answered.'
        )


@dataclass(frozen=True, slots=True)
class Subject:
    """What a question asks to count: `what` is "lines", "words", or a quoted text."""

    suffix: str
    what: str

    @classmethod
    def of(cls, question: str) -> Subject:
        words = question.lower()
        suffix = next((s for word, s in SUFFIXES.items() if word in words), "")
        quoted = re.search(r"[\"']([^\"']+)[\"']", question)
        if quoted:
            return cls(suffix, quoted[1])
        return cls(suffix, "words" if "word" in words else "lines")

    @property
    def files(self) -> str:
        return f"{self.suffix} files" if self.suffix else "files"

    @property
    def counted(self) -> str:
        return self.what if self.what in ("lines", "words") else f"occurrences of {self.what!r}"


Script = Generator[Action, dict[str, Any], None]


class RulePlanner:
    """Answers "how many lines, words or occurrences of 'text' are in the ... files" by counting.

    A question that begins with "where" is answered with the file that has the most.

    The plan is a generator of actions. To find the next one, it is replayed from the start with the
    recorded results, which is deterministic.
    """

    def outline(self, question: str) -> list[str]:
        subject = Subject.of(question)
        return [
            f"list the {subject.files} by directory",
            f"count the {subject.counted} in each directory",
            "add them up, and take the average",
            "note which directory has the most",
            "write a report, and answer",
        ]

    def next_action(self, question: str, steps: Sequence[Step]) -> Action:
        script = _count_everything(question, Subject.of(question))
        action = next(script)
        for step in steps:
            try:
                action = script.send(step.result or {})
            except StopIteration:
                raise PlanError("the question is already answered") from None
        return action


def _count_everything(question: str, subject: Subject) -> Script:
    listing = yield Action("list_files", {"suffix": subject.suffix}, "to find the files")
    if not listing.get("files"):
        yield _final(f"There are no {subject.files} to look at.")
        return
    counts: dict[str, int] = {}
    top_files: dict[str, int] = {}
    for group in _groups(list(listing["directories"])):
        arguments = {"directories": group, "suffix": subject.suffix, "what": subject.what}
        result = yield Action("count", arguments, f"to count in {' and '.join(group)}")
        counts[" and ".join(group)] = result.get("count", 0)
        top_files |= result.get("top", {})
    total = yield Action("calculate", {"expression": " + ".join(map(str, counts.values()))}, "sum")
    expression = f"{total.get('value', 0)} / {listing['files']}"
    average = yield Action("calculate", {"expression": expression}, "average per file")
    most = max(counts, key=lambda directory: counts[directory])
    yield Action(NOTE, {"text": f"{most} has the most: {counts[most]}"}, "worth remembering")
    answer = (
        f"{total.get('value')} {subject.counted} in {listing['files']} {subject.files}, "
        f"{average.get('value', 0):.1f} a file; the most are in {most} ({counts[most]})."
    )
    if question.lower().startswith("where") and any(top_files.values()):
        file = max(top_files, key=lambda name: top_files[name])
        answer = f"Start with {file}, which has the most {subject.counted}."
    rows = "\n".join(f"| {directory} | {count} |" for directory, count in counts.items())
    report = f"# {question}\n\n{answer}\n\n| directory | {subject.counted} |\n|---|---|\n{rows}\n"
    yield Action(
        "write_report", {"name": "report.md", "text": report}, "so that others can read it"
    )
    yield _final(answer)


def _final(text: str) -> Action:
    return Action(FINAL, {"text": text}, "the question is answered")


def _groups(directories: list[str]) -> list[list[str]]:
    separate, rest = directories[:SEPARATE_STEPS_MAX], directories[SEPARATE_STEPS_MAX:]
    return [[directory] for directory in separate] + ([rest] if rest else [])
