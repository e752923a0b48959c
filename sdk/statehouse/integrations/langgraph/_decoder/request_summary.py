"""Says in a few lines what a model was given: how that differs from the thread, and what changed.

`explain` and the console show the same lines.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile, zip_longest
from os.path import commonprefix
from typing import Final, NamedTuple

from statehouse._values.formatting import counted
from statehouse.conversations._formats.content import as_dict, as_text, text_of
from statehouse.conversations.model import EARLIER, INPUT, UPDATE, Message, Step
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._decoder.requests import (
    ModelRequest,
    RecordedCall,
    StepRecord,
    tool_lines,
    tool_name,
)
from statehouse.integrations.langgraph._format.requests import WITHHELD

CALLS_SHOWN: Final = 5
"""Of one step. With `durability="exit"`, a step has all calls of its run."""
TRACEBACK_LINES_SHOWN: Final = 12

MAY_DIFFER: Final = "The model's input may have differed from the thread."
NOT_RECORDING: Final = f"{MAY_DIFFER} To record it, pass record_requests=True to Python's saver."
NOT_RECORDED: Final = "What the model was given in this step was not recorded."

_EXAMPLES_SHOWN: Final = 4
_CHANGES_SHOWN: Final = 4
_WIDTH: Final = 120
_CONTEXT_CHARS: Final = 30


class Line(NamedTuple):
    """One finding. `label` is a word or two, such as `not sent`, or "" to continue the last one."""

    label: str
    text: str


@dataclass(frozen=True, slots=True)
class CallSummary:
    """One call, described for display.

    Attributes:
        node: Where it was made.
        heading: Its model, and how many messages and tools it had, or why it cannot be read.
        is_readable: Whether its request can be read.
        differences: How it differs from the thread, with a few examples of each kind.
        all_differences: The same with all examples that were stored.
        changes_heading: What introduces `changes`, or "" if no previous call is known.
        changes: What changed in the prompt, the tools and the settings since that call.
    """

    node: str
    heading: str
    is_readable: bool = True
    differences: tuple[Line, ...] = ()
    all_differences: tuple[Line, ...] = ()
    changes_heading: str = ""
    changes: tuple[Line, ...] = ()


def has_answer(step: Step) -> bool:
    """Return whether a step wrote a message that may have come from a model."""
    if step.status != "completed" or step.name in (INPUT, UPDATE, EARLIER):
        return False
    # An approval or a guardrail only edits an answer.
    edited_ids = {message.id for message in step.removed if message.id}
    answers = [item for item in step.messages if item.role == "assistant"]
    return any(item.id not in edited_ids for item in answers)


def missing_notice(record: StepRecord, *, thread_has_records: bool) -> str:
    """Return what to say of an answer whose record has no calls."""
    if record.problem:
        return f"The record of what the model was given cannot be read: {record.problem}."
    return NOT_RECORDED if thread_has_records else NOT_RECORDING


def removed_before(steps: Iterable[Step], last: Step) -> list[Message]:
    """Return the messages that the steps before `last` took out of the state, oldest first."""
    removed: list[Message] = []
    for step in takewhile(lambda step: step is not last, steps):
        edited_ids = {message.id for message in step.messages if message.id}
        if step.path in ("", last.path):
            removed += [message for message in step.removed if message.id not in edited_ids]
    return removed


def summary_of(call: RecordedCall, removed: Sequence[Message] = ()) -> CallSummary:
    """Describe a call, given the result of `removed_before`. This never raises."""
    try:
        request = call.request()
    except LostValueError as error:
        return CallSummary(call.node, str(error), is_readable=False)
    heading = (
        f"{request.model or 'a model'}: {counted(len(request.messages), 'message')} and"
        f" {counted(len(request.tools), 'tool')}"
    )
    changes_heading, changes = _changes_since_previous(call, request)
    removals = list(_removals(removed, request))
    return CallSummary(
        call.node,
        heading,
        differences=(*_differences(call, request, _EXAMPLES_SHOWN), *removals),
        all_differences=(*_differences(call, request, None), *removals),
        changes_heading=changes_heading,
        changes=changes,
    )


# -- Differences from the thread


def _differences(call: RecordedCall, request: ModelRequest, limit: int | None) -> Iterator[Line]:
    if call.differences is None:
        yield Line("thread", "not compared, because the graph's state had no list of messages")
        return
    for kind, count in call.differences.items():
        examples = [part for part in call.parts if part.kind == kind]
        # What the user said matters most, so it is the last to be left out.
        ranked = sorted(range(len(examples)), key=lambda n: not examples[n].text.startswith("user"))
        shown = [examples[index] for index in sorted(ranked[:limit])]
        for example in shown:
            if kind == "changed":
                yield Line(kind, f"from {example.head}")
                yield Line("", f"to   {example.text}")
            else:
                yield Line(kind, example.text)
        if count > len(shown):
            yield Line(kind, f"and {count - len(shown):,} more")
    if "quoted" in call.differences:
        yield Line("", "(the request has a quoted message only as text inside another one)")
    if not call.differences.keys() - {"added"}:
        yield Line("sent", "every message that the graph's state had then")
    for message in request.messages:
        if as_dict(message.get("additional_kwargs")).get("lc_source") == "summarization":
            text = _shortened(" ".join(text_of(message["content"]).split()), 2 * _WIDTH)
            yield Line("summary", f"in place of earlier messages: {text}")


def _removals(removed: Sequence[Message], request: ModelRequest) -> Iterator[Line]:
    """Name what the conversation shows, but what had left the state and so was not compared."""
    sent = {text_of(message["content"]) for message in request.messages} if removed else set()
    gone = [message for message in removed if message.text not in sent and not message.is_internal]
    # What the user said matters most, and the latest removals are the likeliest to be news.
    examples = [message for message in gone if message.role == "user"] or gone
    for message in examples[-_EXAMPLES_SHOWN:]:
        yield Line("removed", _shortened(" ".join(str(message).split()), _WIDTH))
    if gone:
        yield Line("", "(earlier steps removed messages from the state; `replay` shows all)")


# -- Changes since the node's previous call


def _changes_since_previous(
    call: RecordedCall, request: ModelRequest
) -> tuple[str, tuple[Line, ...]]:
    if call.previous is None:
        return "", ()
    try:
        previous = call.previous.request()
    except LostValueError as error:
        return f"not compared with this node's last recorded call, because {error}", ()
    changes = (
        *_first_difference("prompt", _prompt(call.previous, previous), _prompt(call, request)),
        *_tool_changes(previous.tools, request.tools),
        *_setting_changes(previous, request),
    )
    if not changes:
        return "same prompt, tools and settings as in this node's last recorded call", ()
    return "changed since this node's last recorded call:", changes


def _prompt(call: RecordedCall, request: ModelRequest) -> list[str]:
    """Return the lines of what does not come from the thread: the system and added messages."""
    added = {part.head for part in call.parts if part.kind == "added"}
    prompt = []
    for position, message in enumerate(request.messages):
        is_added = call.differences is None or str(position) in added
        if is_added or message.get("type") == "system":
            prompt.append(message)
    return "\n".join(text_of(message["content"]) for message in prompt).splitlines()


def _first_difference(label: str, old: Sequence[str], new: Sequence[str]) -> Iterator[Line]:
    for number, (old_line, new_line) in enumerate(zip_longest(old, new), 1):
        if old_line == new_line:
            continue
        common = commonprefix([old_line or "", new_line or ""])  # noqa: RUF071 - not paths
        start = len(common) - _CONTEXT_CHARS if len(common) > _WIDTH // 2 else 0
        yield Line(label, f"line {number} is the first that differs")
        yield Line("", f"was: {_line_from(old_line, start)}")
        yield Line("", f"now: {_line_from(new_line, start)}")
        return


def _line_from(line: str | None, start: int) -> str:
    if line is None:
        return "(no such line)"
    return ("..." if start else "") + _shortened(line[start:].strip(), _WIDTH) or "(empty)"


def _tool_changes(
    old_tools: Sequence[Mapping[str, object]], new_tools: Sequence[Mapping[str, object]]
) -> Iterator[Line]:
    if old_tools == new_tools:
        return
    old = {tool_name(tool): tool for tool in old_tools}
    new = {tool_name(tool): tool for tool in new_tools}
    names_by_change = {
        "added": [name for name in new if name not in old],
        "removed": [name for name in old if name not in new],
        "changed": [name for name in new if name in old and new[name] != old[name]],
    }
    for change, names in names_by_change.items():
        if names:
            yield Line("tools", _shortened(f"{change} {', '.join(names)}", _WIDTH))
    for name in names_by_change["changed"][:1]:
        yield from _first_difference("", tool_lines(old[name]), tool_lines(new[name]))
    if not any(names_by_change.values()):
        yield Line("tools", "the same names, in another order or number")


def _setting_changes(previous: ModelRequest, request: ModelRequest) -> Iterator[Line]:
    old, new = _all_settings(previous), _all_settings(request)
    names = [name for name in {**new, **old} if old.get(name) != new.get(name)]
    for name in names[:_CHANGES_SHOWN]:
        was, now = old.get(name, "(not set)"), new.get(name, "(not set)")
        common = commonprefix([was, now])  # noqa: RUF071 - not paths
        start = len(common) - _CONTEXT_CHARS if len(common) > _WIDTH // 2 else 0
        yield Line("settings", f"{name} was {_line_from(was, start)}, now {_line_from(now, start)}")
    if len(names) > _CHANGES_SHOWN:
        yield Line("settings", f"and {len(names) - _CHANGES_SHOWN} more")


def _all_settings(request: ModelRequest) -> dict[str, str]:
    settings = {name: as_text(value) for name, value in request.settings.items()}
    return {"model": request.model, **settings, **dict.fromkeys(request.withheld, WITHHELD)}


def _shortened(text: str, width: int) -> str:
    return text if len(text) <= width else text[:width] + "..."
