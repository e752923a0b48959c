"""Finds the recorded answer to what a program asks again, and tells where it asks otherwise."""

from __future__ import annotations

import heapq
import json
import re
from dataclasses import replace
from functools import cached_property
from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, Final

from statehouse import ABSENT, FieldChange, StatehouseError, json_diff
from statehouse.recorder.calls import (
    ANNOTATIONS,
    FAILED,
    MODEL,
    OPAQUE,
    REDACTED,
    TOOL,
    Call,
    Question,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

CHANGES_SHOWN: Final = 12
NEIGHBOURS: Final = 16
"""How many of the calls that are left are compared, to name the most similar one."""


class DivergenceError(StatehouseError):
    """A program asked something else than its recorded run.

    call: what the run asked then; None if it asked nothing more. asked: what is asked now; None if
    the program ended before. changes: what differs between the two, a FieldChange each.
    """

    def __init__(
        self,
        message: str = "",
        call: Call | None = None,
        asked: Question | None = None,
        changes: Sequence[FieldChange] = (),
    ) -> None:
        super().__init__(message)
        self.call = call
        self.asked = asked
        self.changes = tuple(changes)


class Tape:
    """The recorded calls that were not asked again yet.

    ignore: fields of requests that may differ, such as "metadata" or "messages[].id". live: what is
    not recorded can be asked anew, so the program may begin in the middle, where its own state is.
    patient: it may also ask otherwise. in_order: one thread must ask in the order of the numbers.
    """

    def __init__(
        self,
        calls: Iterable[Call],
        *,
        ignore: Sequence[str] = (),
        live: bool = False,
        patient: bool = False,
        in_order: bool = True,
    ) -> None:
        self._left = {call.number: call for call in without_retries(calls)}
        self._ignore = ignore
        self._live = live
        self._patient = patient
        # Threads and tasks overlap differently each time; one alone must keep its order.
        self._in_order = in_order and all(call.about.get("line", 0) == 0 for call in self.left)
        self._has_begun = not live
        self._failed: list[Call] = []
        self._callers = {call.about.get("within") for call in self.left}
        self.has_format_1 = any("format" not in call.about for call in self.left)
        self.served: set[int] = set()
        """The numbers of the calls that were answered."""

    @property
    def left(self) -> Sequence[Call]:
        """What the run asked, and the program has not asked yet."""
        return list(self._left.values())

    @property
    def is_resuming(self) -> bool:
        """Whether any call that does not match is simply made."""
        return self._patient

    def take(
        self, question: Question, retry: int = 0, format_1: Question | None = None
    ) -> Call | None:
        """The call that answers the question, or None if it must be asked anew.

        retry: how often the provider's library has asked it before. format_1: the question as it
        is compared with calls of that format. Raises DivergenceError.
        """
        if retry:
            for call in self._failed:
                if self._same(call, _for_call(call, question, format_1)):
                    return call
        only_next = self._in_order and self._has_begun and not self._patient
        for call in self._candidates(question, format_1, only_next):
            if self._same(call, _for_call(call, question, format_1)):
                while self._in_order and (first := next(iter(self._left))) != call.number:
                    del self._left[first]
                del self._left[call.number]
                self._has_begun = True
                return self._answered(call, question)
        if self._live and not (only_next and self._left):
            return None
        raise self.divergence(question, format_1)

    def skip_within(self, call: Call) -> None:
        """Leaves out the calls that a tool made, as it does not run now."""
        if call.number not in self._callers:
            return
        within = {call.number}
        for other in self.left:
            if other.about.get("within") in within:
                within.add(other.number)
                del self._left[other.number]

    def divergence(
        self, question: Question | None, format_1: Question | None = None
    ) -> DivergenceError:
        """What to tell when this is asked, or the program ended (None), and the run went on."""
        if question is None or not self._left:
            call = next(iter(self._left.values()), None)
            then = f"asked {call.question}" if call else "asked nothing more"
            now = f"asks {question}" if question else "asks nothing more"
            place = f" at call {call.number}" if call else " behind its last call"
            return DivergenceError(
                f"the program left its recorded run{place}:\n  then it {then}\n  now it {now}",
                call,
                question,
            )
        near = self.left[: 1 if self._in_order else NEIGHBOURS]
        compared = [
            (self._changes(call, _for_call(call, question, format_1)), call) for call in near
        ]
        changes, call = min(compared, key=lambda one: (one[1].kind != question.kind, len(one[0])))
        lines = [f"the program left its recorded run at call {call.number}, {call.question}:"]
        lines += [f"  {line}" for line in _shown(changes)]
        if opaque := question.request.get(OPAQUE):
            lines.append(
                f"  values of type {', '.join(sorted(set(opaque.values())))} are not recorded; if "
                "the result does not depend on them, name the parameter in @tool(ignore=[...]), or "
                "the path in replay(ignore=[...])"
            )
        return DivergenceError("\n".join(lines), call, question, changes)

    @cached_property
    def _alike(self) -> dict[bytes, list[int]]:
        """The numbers of the calls that ask the same."""
        numbers: dict[bytes, list[int]] = {}
        for call in self.left:
            numbers.setdefault(_digest(call.question), []).append(call.number)
        return numbers

    def _candidates(
        self, question: Question, format_1: Question | None, only_next: bool
    ) -> Iterable[Call]:
        """The calls that may answer the question, the earliest first."""
        if only_next:
            return islice(self._left.values(), 1)
        if self._ignore or not self._left:  # a hash of a long request takes milliseconds
            return self._left.values()
        forms = [question] if format_1 is None else [question, format_1]
        groups = [self._alike.get(digest, []) for digest in set(map(_digest, forms))]
        for numbers in groups:
            while numbers and numbers[0] not in self._left:
                del numbers[0]
        return (self._left[number] for number in heapq.merge(*groups) if number in self._left)

    def _answered(self, call: Call, question: Question) -> Call | None:
        if call.is_answered:
            self.served.add(call.number)
            if call.kind == MODEL and call.about["state"] == FAILED:
                self._failed.append(call)
            return call
        if self._live:
            return None
        raise DivergenceError(
            f"call {call.number}, {call.question}, has no answer on record: "
            "the run broke off there, or the answer was erased",
            call,
            question,
        )

    def _same(self, call: Call, question: Question) -> bool:
        if call.kind != question.kind:
            return False
        if not self._ignore and call.question.fields != question.fields:
            return False
        # Python takes 1, 1.0 and True for equal; a tool need not.
        if call.kind != TOOL and call.question == question:
            return True
        return not self._changes(call, question)

    def _changes(self, call: Call, question: Question) -> list[FieldChange]:
        changes = json_diff(call.question.fields, question.fields)
        changed = {change.path for change in changes}
        unseen = [
            replace(change, path=f"{annotation}.{change.path}")
            for annotation, change in _annotation_changes(call.question, question)
            if change.path not in changed and not self._is_ignored(change.path)
        ]
        return [change for change in (*changes, *unseen) if not self._is_ignored(change.path)]

    def _is_ignored(self, path: str) -> bool:
        plain = re.sub(r"\[\d+\]", "[]", path)
        return any(re.match(re.escape(name) + r"($|[.\[])", plain) for name in self._ignore)


def without_retries(calls: Iterable[Call]) -> list[Call]:
    """The calls, without those that failed and that the provider's library then made again."""
    kept: list[Call] = []
    for call in calls:
        if retry := call.about.get("retry", 0):
            for place, earlier in reversed(list(enumerate(kept))):
                if earlier.about.get("retry", 0) == retry - 1 and earlier.request == call.request:
                    del kept[place]
                    break
        kept.append(call)
    return kept


def _digest(question: Question) -> bytes:
    """The same for equal questions."""
    return sha256(json.dumps(question.fields, sort_keys=True).encode()).digest()


def _for_call(call: Call, question: Question, format_1: Question | None) -> Question:
    return question if "format" in call.about or format_1 is None else format_1


def _annotation_changes(then: Question, now: Question) -> Iterator[tuple[str, FieldChange]]:
    """Yields where two requests differ, or may differ, although their JSON is equal."""
    for annotation in ANNOTATIONS:
        before, after = then.request.get(annotation, {}), now.request.get(annotation, {})
        # A text that needs no redaction now was served from the record, already redacted.
        for path in after if annotation == REDACTED else before | after:
            old, new = before.get(path, ABSENT), after.get(path, ABSENT)
            if old != new or annotation == OPAQUE:
                yield annotation, FieldChange(path, "changed", old, new, (annotation, path))


def _shown(changes: Sequence[FieldChange]) -> Iterable[str]:
    for change in changes[:CHANGES_SHOWN]:
        yield f"{change.path}:"
        yield f"  then {_text(change.before)}"
        yield f"  now  {_text(change.after)}"
    if len(changes) > CHANGES_SHOWN:
        yield f"and {len(changes) - CHANGES_SHOWN} more differences"


def _text(value: object) -> str:
    try:
        text = json.dumps(value, ensure_ascii=False)
    except TypeError:
        return "nothing"  # ABSENT
    return text if len(text) <= 200 else f"{text[:200]}..."
