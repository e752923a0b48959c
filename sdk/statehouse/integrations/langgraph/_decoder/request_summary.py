"""Says in a few lines what a model was given: how that differs from the thread, and what changed.

`explain` and the console show the same lines.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from os.path import commonprefix
from typing import Final, NamedTuple

from statehouse._values.formatting import counted
from statehouse.conversations._formats.content import as_dict, as_text, text_of
from statehouse.conversations.model import EARLIER, INPUT, UPDATE, Message, Step
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._decoder.line_diff import ChangedPiece, changed_lines
from statehouse.integrations.langgraph._decoder.removals import Removals
from statehouse.integrations.langgraph._decoder.requests import (
    ModelRequest,
    RecordedCall,
    StepRecord,
    tool_lines,
    tool_name,
)
from statehouse.integrations.langgraph._format.requests import (
    DIFFERENCE_KINDS,
    WHOLE_CHAT,
    WITHHELD,
    Part,
)

CALLS_SHOWN: Final = 5
"""Of one step. With `durability="exit"`, a step has all calls of its run."""
TRACEBACK_LINES_SHOWN: Final = 12

MAY_DIFFER: Final = "The model's input may have differed from the thread."
NOT_RECORDING: Final = f"{MAY_DIFFER} To record it, pass record_requests=True to Python's saver."
NOT_RECORDED: Final = "What the model was given in this step was not recorded."

_EXAMPLES_SHOWN: Final = 4
_ALL_EXAMPLES_SHOWN: Final = 30
_SETTINGS_SHOWN: Final = 4
_WIDTH: Final = 120
_REPLY_WIDTH: Final = 1000
_CONTEXT_CHARS: Final = 30


class Line(NamedTuple):
    """One finding. `label` is a word or two, such as `not sent`, or "" to continue the last one."""

    label: str
    text: str


class Comparison(NamedTuple):
    """What changed in the prompt, the tools and the settings since an earlier call.

    Attributes:
        heading: Which call that is. If nothing changed, it says what was compared.
        changes: A few of the changes.
        all_changes: The same with more of the prompt's lines.
    """

    heading: str
    changes: tuple[Line, ...] = ()
    all_changes: tuple[Line, ...] = ()


@dataclass(frozen=True, slots=True)
class CallSummary:
    """One call, described for display.

    Attributes:
        node: Where it was made.
        heading: Its model, and how many messages and tools it had, or why it cannot be read.
        is_readable: Whether its request can be read.
        differences: How it differs from the thread, with a few examples of each kind.
        all_differences: The same with all examples that were stored.
        comparisons: With the node's previous call, and with its last call of an earlier run.
        reply: The start of its reply and why that ended, if one was recorded.
        failure: The type of its error, if it failed.
    """

    node: str
    heading: str
    is_readable: bool = True
    differences: tuple[Line, ...] = ()
    all_differences: tuple[Line, ...] = ()
    comparisons: tuple[Comparison, ...] = ()
    reply: tuple[Line, ...] = ()
    failure: tuple[Line, ...] = ()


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


def update_notice(step: Step, answer: Message) -> str:
    """Return what to say of an answer if `update_state` wrote or edited it in a step, or ""."""
    if step.name != UPDATE:
        return ""
    if answer.id and any(message.id == answer.id for message in step.removed):
        return "No model call wrote this form of the answer: it was edited with update_state."
    return "No model call wrote this answer: it was added with update_state."


def needs_removals(record: StepRecord) -> bool:
    """Return whether any call of a record was compared with a list of messages."""
    return any(call.differences is not None for call in record.calls)


def summary_of(call: RecordedCall, removals: Removals) -> CallSummary:
    """Describe a call, given the messages that had left the state. This never raises."""
    try:
        request = call.request()
    except LostValueError as error:
        return CallSummary(call.node, str(error), is_readable=False)
    heading = (
        f"{request.model or 'a model'}: {counted(len(request.messages), 'message')} and"
        f" {counted(len(request.tools), 'tool')}"
    )
    removals = _not_in_request(removals, request)
    return CallSummary(
        call.node,
        heading,
        differences=tuple(_differences(call, request, removals, is_full=False)),
        all_differences=tuple(_differences(call, request, removals, is_full=True)),
        comparisons=_comparisons(call, request),
        reply=tuple(_reply_lines(call)),
        failure=(Line("failed", _shortened(call.error, _WIDTH)),) if call.error else (),
    )


def _reply_lines(call: RecordedCall) -> Iterator[Line]:
    for reply in call.replies():
        text = " ".join(line.strip() for line in reply.lines(answer_first=True))
        yield Line("partial" if reply.is_partial else "reply", _shortened(text, _REPLY_WIDTH))
        if reply.stop_reason:
            yield Line("stopped", _shortened(reply.stop_reason, _WIDTH))


# -- Differences from the thread


def _differences(
    call: RecordedCall, request: ModelRequest, removals: Removals, *, is_full: bool
) -> Iterator[Line]:
    if call.differences is None:
        yield Line("thread", "not compared, because the graph's state had no list of messages")
        return
    limit = _ALL_EXAMPLES_SHOWN if is_full else _EXAMPLES_SHOWN
    # Most workers never get the chat, so a line for each of its messages would only be noise.
    chat_count = call.differences.get(WHOLE_CHAT, 0)
    is_chat_folded = chat_count > 1 and not is_full
    for kind in DIFFERENCE_KINDS:
        count = call.differences.get(kind, 0)
        examples = [part for part in call.parts if part.kind == kind]
        if kind == "not sent" and is_chat_folded:
            yield Line(kind, f"the whole chat, which had {counted(chat_count, 'message')}")
            count -= chat_count
            examples = [part for part in examples if part.head != WHOLE_CHAT]
        yield from _examples(kind, examples, count, limit)
        if kind == "quoted" and count:
            yield Line("", "(the request has a quoted message only inside another one)")
    if not call.differences.keys() - {"added"}:
        yield Line("given", "every message that the graph's state had then")
    for message in request.messages:
        if as_dict(message.get("additional_kwargs")).get("lc_source") == "summarization":
            text = _shortened(" ".join(text_of(message["content"]).split()), 2 * _WIDTH)
            yield Line("summary", f"in place of earlier messages: {text}")
    if removals.messages and not is_chat_folded:
        yield from _removed(removals, limit)


def _examples(kind: str, examples: Sequence[Part], count: int, limit: int) -> Iterator[Line]:
    shown = _chosen([example.text.startswith("user") for example in examples], limit)
    for example in (examples[index] for index in shown):
        if kind == "changed":
            yield Line(kind, f"from {example.head}")
            yield Line("", f"to   {example.text}")
        else:
            yield Line(kind, example.text)
    if count > len(shown):
        yield Line(kind, f"and {count - len(shown):,} more")


def _chosen(is_from_user: Sequence[bool], limit: int) -> list[int]:
    """Return the indexes of the first messages. What the user said is the last to be left out."""
    ranked = sorted(range(len(is_from_user)), key=lambda index: not is_from_user[index])
    return sorted(ranked[:limit])


def _not_in_request(removals: Removals, request: ModelRequest) -> Removals:
    """Leave out the removed messages that the application gave to the model all the same."""
    if not removals.messages:
        return removals
    ids = {as_text(item["id"]) for item in request.messages if item.get("id")}
    # One with another id is another message, even if it has the same text, such as "yes".
    texts = {text_of(item["content"]) for item in request.messages if not item.get("id")} - {""}
    gone = [item for item in removals.messages if item.id not in ids and item.text not in texts]
    return Removals(gone, removals.is_complete)


def _removed(removals: Removals, limit: int) -> Iterator[Line]:
    """Name what the conversation shows, but what had left the state and so was not compared."""
    messages = removals.messages
    shown = _chosen([message.role == "user" for message in messages], limit)
    for index in shown:
        yield Line("removed", _shortened(" ".join(str(messages[index]).split()), _WIDTH))
    if more_count := len(messages) - len(shown):
        yield Line(
            "removed", f"and {'' if removals.is_complete else 'at least '}{more_count:,} more"
        )
    elif not removals.is_complete:
        yield Line("removed", "and perhaps more")
    yield Line("", "(these earlier messages had left the state before the call)")


# -- Changes since the node's earlier calls


def _comparisons(call: RecordedCall, request: ModelRequest) -> tuple[Comparison, ...]:
    earlier_calls = {
        "this node's last recorded call": call.previous,
        "its last recorded call of an earlier run": call.previous_run,
    }
    return tuple(
        _comparison(call, request, earlier, name)
        for name, earlier in earlier_calls.items()
        if earlier is not None
    )


def _comparison(
    call: RecordedCall, request: ModelRequest, earlier: RecordedCall, name: str
) -> Comparison:
    try:
        previous = earlier.request()
    except LostValueError as error:
        return Comparison(f"not compared with {name}, because {error}")
    prompt_changes = changed_lines(_prompt(earlier, previous), _prompt(call, request))
    # A record of 0.11.0 does not have LangChain's standard settings, whatever they were.
    with_standard = None not in (previous.standard_settings, request.standard_settings)
    old_settings = _all_settings(previous, with_standard=with_standard)
    new_settings = _all_settings(request, with_standard=with_standard)
    other_changes = (
        *_tool_changes(previous.tools, request.tools),
        *_setting_changes(old_settings, new_settings),
    )
    if prompt_changes or other_changes:
        return Comparison(
            f"changed since {name}:",
            (*_line_changes("prompt", prompt_changes, _EXAMPLES_SHOWN), *other_changes),
            (*_line_changes("prompt", prompt_changes, _ALL_EXAMPLES_SHOWN), *other_changes),
        )
    # Name the settings, because a model's class need not report all, and some are withheld.
    compared = ["prompt", "tools"]
    compared += [setting for setting, value in new_settings.items() if value != WITHHELD]
    return Comparison(f"same {', '.join(compared[:-1])} and {compared[-1]} as in {name}")


def _prompt(call: RecordedCall, request: ModelRequest) -> list[str]:
    """Return the lines of what does not come from the thread: the system and added messages."""
    added = {part.head for part in call.parts if part.kind == "added"}
    prompt = []
    for position, message in enumerate(request.messages):
        is_added = call.differences is None or str(position) in added
        if is_added or message.get("type") == "system":
            prompt.append(message)
    return "\n".join(text_of(message["content"]) for message in prompt).splitlines()


def _line_changes(label: str, changes: Sequence[ChangedPiece], limit: int) -> Iterator[Line]:
    # Each changed stretch gets its first line shown, so that a retrieved page hides no later rule.
    ranked = sorted(range(len(changes)), key=lambda index: changes[index].rank)
    for old, new, _ in (changes[index] for index in sorted(ranked[:limit])):
        if old and new:
            start = _start_of_difference(old.text, new.text)
            yield Line(label, f"line {new.line_number} was: {_text_from(old.text, start)}")
            yield Line("", f"line {new.line_number} now: {_text_from(new.text, start)}")
        elif new:
            yield Line(label, f"line {new.line_number} added: {_text_from(new.text, 0)}")
        elif old:
            yield Line(label, f"line {old.line_number} removed: {_text_from(old.text, 0)}")
    if len(changes) > limit:
        yield Line(label, f"and {counted(len(changes) - limit, 'more change')}")


def _start_of_difference(old: str, new: str) -> int:
    """Return from where to show two texts, so that their first difference is in view."""
    common = commonprefix([old, new])  # noqa: RUF071 - these are not paths
    return len(common) - _CONTEXT_CHARS if len(common) > _WIDTH // 2 else 0


def _text_from(text: str, start: int) -> str:
    return ("..." if start else "") + _shortened(text[start:].strip(), _WIDTH) or "(empty)"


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
        changes = changed_lines(tool_lines(old[name]), tool_lines(new[name]))
        yield from _line_changes("", changes, limit=1)
    if not any(names_by_change.values()):
        yield Line("tools", "the same names, in another order or number")


def _setting_changes(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[Line]:
    names = [name for name in {**new, **old} if old.get(name) != new.get(name)]
    for name in names[:_SETTINGS_SHOWN]:
        was, now = old.get(name, "(not reported)"), new.get(name, "(not reported)")
        start = _start_of_difference(was, now)
        yield Line("settings", f"{name} was {_text_from(was, start)}, now {_text_from(now, start)}")
    if len(names) > _SETTINGS_SHOWN:
        yield Line("settings", f"and {len(names) - _SETTINGS_SHOWN} more")


def _all_settings(request: ModelRequest, *, with_standard: bool) -> dict[str, str]:
    settings = {"model": request.model} if request.model else {}
    settings |= request.settings
    if with_standard:
        settings |= request.standard_settings or {}
    texts = {name: as_text(value) for name, value in settings.items()}
    return texts | dict.fromkeys(request.withheld, WITHHELD)


def _shortened(text: str, width: int) -> str:
    return text if len(text) <= width else text[:width] + "..."
