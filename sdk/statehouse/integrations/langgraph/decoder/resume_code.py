"""Writes the call that continues a thread, in the language of its application.

LangGraph does not restore a run's config, so the code passes it again. A checkpoint has the scalars
of `configurable` and `metadata` merged, and a node may read either, so the code sets both.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from statehouse.config import user_metadata
from statehouse.conversations.content import as_dict, as_list
from statehouse.conversations.credentials import REDACTED, is_credential
from statehouse.conversations.model import Interrupt, Thread

_OWN_NAMES: Final = frozenset({"source", "step", "thread_id", "run_id", "run_attempt"})
_OWN_PREFIXES: Final = ("checkpoint_", "langgraph_", "lc_", "ls_", "__")
"""With `_OWN_NAMES`, the metadata that LangGraph and LangChain set for each run."""
_TEXT_LENGTH_MAX: Final = 2000
_QUESTION_LENGTH_MAX: Final = 80
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def code_of_fork(
    metadata: Mapping[str, Any],
    *,
    is_interrupted: bool,
    has_work: bool,
    checkpoint_id: str | None,
    is_typescript: bool,
) -> tuple[str, str]:
    """Return the code before and after the id of a forked thread."""
    quoted_id, (values, _) = json.dumps(checkpoint_id), _run_values(metadata)
    literal = json.dumps(values) if is_typescript else repr(values)
    fields = f", {literal[1:-1]}" if values else ""
    if is_typescript:
        argument = "null" if has_work else "newInput"
        argument = "new Command({ resume: answer })" if is_interrupted else argument
        fields += f", checkpoint_id: {quoted_id}" if checkpoint_id else ""
        end = f" }}, metadata: {literal} }});" if values else " } });"
        return f"await graph.invoke({argument}, {{ configurable: {{ thread_id: ", fields + end
    argument = "None" if has_work else "new_input"
    argument = "Command(resume=...)" if is_interrupted else argument
    fields += f', "checkpoint_id": {quoted_id}' if checkpoint_id else ""
    end = f'}}, "metadata": {literal}}})' if values else "}})"
    return f'graph.invoke({argument}, {{"configurable": {{"thread_id": ', fields + end


def code_of_resume(
    thread: Thread,
    metadata: Mapping[str, Any],
    questions: Sequence[Interrupt],
    *,
    is_typescript: bool,
) -> str:
    """Return the code that answers a thread's interrupts, or else retries its failed step.

    The answers are left to the caller, so that running the code unread approves nothing.
    """
    literal = json.dumps if is_typescript else repr
    values, omitted = _run_values(metadata)
    users, ambiguous = ({}, []) if is_typescript else _uuid_users(thread, metadata)
    values, omitted = values | users, omitted + ambiguous
    config: dict[str, Any] = {"configurable": {"thread_id": thread.thread_id, **values}}
    config |= {"metadata": values} if values else {}
    answer, comments = _answers(questions, is_typescript=is_typescript)
    if hidden := {name: REDACTED for name in metadata if is_credential(name)}:
        comments.insert(0, f"Add the run's credentials: {json.dumps(hidden)}")
    missing = ", ".join([*map(json.dumps, omitted), "context" if is_typescript else "context="])
    comments.append(f"Add the rest of what the run was given, such as {missing}.")
    if is_typescript:
        argument = f"new Command({{ resume: {answer} }})" if questions else "null"
        call = f"const config = {literal(config)};\nawait graph.invoke({argument}, config);"
        return "".join(f"// {comment}\n" for comment in comments) + call
    argument = f"Command(resume={answer})" if questions else "None"
    call = f"config = {literal(config)}\ngraph.invoke({argument}, config)  # or await graph.ainvoke"
    if users:
        comments.append("LangGraph does not store a run's UUIDs, so this passes the thread's user.")
        call = f"from uuid import UUID\n{call}"
    return "".join(f"# {comment}\n" for comment in comments) + call


def _uuid_users(thread: Thread, metadata: Mapping[str, Any]) -> tuple[dict[str, UUID], list[str]]:
    """Return the user ids that only the thread's attributes have, and the names with several."""
    users, ambiguous = {}, []
    for name in user_metadata():
        ids = thread.metadata.get(name, ())
        if name in metadata or not any(map(_UUID.fullmatch, ids)):
            continue
        if len(ids) == 1:
            users[name] = UUID(ids[0])
        else:
            ambiguous.append(name)
    return users, ambiguous


def _run_values(metadata: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the application's values in a run's config, and the names of the unprintable ones."""
    values, omitted = {}, []
    for name, value in metadata.items():
        if name in _OWN_NAMES or name.startswith(_OWN_PREFIXES) or is_credential(name):
            continue
        if _is_printable(value):
            values[name] = value
        elif isinstance(value, str | int | float):
            omitted.append(name)
    return values, omitted


def _is_printable(value: Any) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, int) or (type(value) is str and len(value) <= _TEXT_LENGTH_MAX)


def _answers(questions: Sequence[Interrupt], *, is_typescript: bool) -> tuple[str, list[str]]:
    """Return the expression for `resume`, and comments that say what its variables are."""
    declare = "const " if is_typescript else ""
    if len(questions) == 1:
        example = _approval_of(questions[0].value)
        return "answer", [f"{declare}answer = {json.dumps(example)}"] if example else []
    # With several interrupts, LangGraph requires their ids. Each may need another shape of answer.
    literal, comment = (json.dumps, "//") if is_typescript else (repr, "#")
    entries, comments = [], []
    for number, question in enumerate(questions, 1):
        example = _approval_of(question.value)
        # `json.dumps` escapes everything that could end the comment.
        asked = json.dumps([call.name for call in question.tool_calls] or question.value)
        value = json.dumps(example) if example else "..."
        entries.append(f"{literal(question.id)}: answer{number}")
        comments.append(
            f"{declare}answer{number} = {value}  {comment} to {asked[:_QUESTION_LENGTH_MAX]}"
        )
    return f"{{{', '.join(entries)}}}", comments


def _approval_of(request: Any) -> Any:
    """Return the answer that approves a request of `HumanInTheLoopMiddleware`, or None."""
    fields, decision = as_dict(request), {"type": "approve"}
    if calls := as_list(fields.get("action_requests") or fields.get("actionRequests")):
        return {"decisions": [decision] * len(calls)}
    return decision if fields.get("type") == "tool_approval" else None
