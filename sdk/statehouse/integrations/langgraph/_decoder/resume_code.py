"""Writes the call that continues a thread, in the language of its application.

LangGraph does not restore a run's config, so the code passes it again. A checkpoint has the scalars
of `configurable` and `metadata` merged, and a node may read either, so the code sets both.

The code names only a user that the checkpoint's own run named, with the type that it had there. The
thread's attributes have ids as text, and may have those of other runs.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from os.path import commonprefix
from typing import Any, Final
from uuid import UUID

from statehouse.conversations._decoding.pasted_code import Guard
from statehouse.conversations._formats.content import as_dict, as_list
from statehouse.conversations.credentials import REDACTED, is_credential
from statehouse.conversations.model import Interrupt, Status, Thread

_OWN_NAMES: Final = frozenset({"source", "step", "thread_id", "run_id", "run_attempt"})
_OWN_PREFIXES: Final = ("checkpoint_", "langgraph_", "lc_", "ls_", "__")
"""With `_OWN_NAMES`, the metadata that LangGraph and LangChain set for each run."""
_TEXT_LENGTH_MAX: Final = 2000
_QUESTION_LENGTH_MAX: Final = 80
_INTERRUPT_ID: Final = re.compile(r"[0-9a-f]{32}")
"""LangGraph takes a dict with any other key for the answer itself, which might count as a yes."""
_MAY_BE_BREAKPOINT: Final = '"the graph may stop here for an approval"'
_CLIENT: Final = "graph.checkpointer.client"


def graph_guard(commit_ts: int, *, is_typescript: bool) -> Guard:
    """Return the guard that uses the client of the graph's saver."""
    if not is_typescript:
        return Guard.of_lease(commit_ts, _CLIENT, is_async=False)
    guard = Guard.of_typescript(commit_ts, _CLIENT)
    before, after = guard.check_parts
    comment = "// @ts-ignore: the checkpointer is a StatehouseSaver.\n"
    return replace(guard, check_parts=(comment + before, after))


def code_of_fork(
    metadata: Mapping[str, Any],
    *,
    status: Status,
    questions: Sequence[Interrupt],
    has_work: bool,
    checkpoint_id: str | None,
    is_typescript: bool,
) -> tuple[str, str]:
    """Return the code before and after the id of a forked thread."""
    quoted_id, (values, _) = (
        json.dumps(checkpoint_id),
        _run_values(metadata, is_typescript=is_typescript),
    )
    literal = json.dumps(values) if is_typescript else repr(values)
    fields = f", {literal[1:-1]}" if values else ""
    is_interrupted = status == "interrupted"
    may_be_breakpoint = has_work and not is_interrupted and status != "failed"
    answer, check = "answer", ""
    if may_be_breakpoint:
        check = _breakpoint_check(has_stopped=status == "pending", is_typescript=is_typescript)
    if questions:  # An answer without an id would go to whichever parallel task asks first.
        answer, comments = _answers(questions, is_typescript=is_typescript)
        check += "".join(f"{'//' if is_typescript else '#'} {line}\n" for line in comments)
    if is_typescript:
        argument = "null" if has_work else "newInput"
        argument = f"new Command({{ resume: {answer} }})" if is_interrupted else argument
        fields += f", checkpoint_id: {quoted_id}" if checkpoint_id else ""
        end = f" }}, metadata: {literal} }});" if values else " } });"
        return (
            f"{check}await graph.invoke({argument}, {{ configurable: {{ thread_id: ",
            fields + end,
        )
    argument = "None" if has_work else "new_input"
    argument = f"Command(resume={answer})" if is_interrupted else argument
    fields += f', "checkpoint_id": {quoted_id}' if checkpoint_id else ""
    end = f'}}, "metadata": {literal}}})' if values else "}})"
    call = f'graph.invoke({argument}, {{"configurable": {{"thread_id": '
    return check + _imports_for(values) + call, fields + end


def code_of_resume(
    thread: Thread,
    metadata: Mapping[str, Any],
    questions: Sequence[Interrupt],
    *,
    commit_ts: int,
    unknown_names: Sequence[str],
    is_typescript: bool,
) -> str:
    """Return the code that answers a thread's interrupts, or else retries its failed step.

    The code raises if the thread has changed since `commit_ts`.
    `unknown_names` are values that the run may need, although `metadata` does not have them.
    """
    literal = json.dumps if is_typescript else repr
    values, omitted = _run_values(metadata, is_typescript=is_typescript)
    omitted += unknown_names
    config: dict[str, Any] = {"configurable": {"thread_id": thread.thread_id, **values}}
    config |= {"metadata": values} if values else {}
    answer, comments = _answers(questions, is_typescript=is_typescript)
    if hidden := {name: REDACTED for name in metadata if is_credential(name)}:
        comments.insert(0, f"Add the run's credentials: {json.dumps(hidden)}")
    missing = ", ".join([*map(json.dumps, omitted), "context" if is_typescript else "context="])
    comments.append(f"Add the rest of what the run was given, such as {missing}.")
    code = ""
    if not questions and thread.status != "failed":
        code = _breakpoint_check(has_stopped=True, is_typescript=is_typescript)
    if is_typescript:
        argument = f"new Command({{ resume: {answer} }})" if questions else "null"
        code += f"const config = {literal(config)};\nawait graph.invoke({argument}, config);"
    else:
        argument = f"Command(resume={answer})" if questions else "None"
        code += f"{_imports_for(values)}config = {literal(config)}\n"
        code += f"graph.invoke({argument}, config)  # or await graph.ainvoke"
    marker = "//" if is_typescript else "#"
    block = graph_guard(commit_ts, is_typescript=is_typescript).around(thread.agent_id, code)
    return "".join(f"{marker} {comment}\n" for comment in comments) + block


def _breakpoint_check(*, has_stopped: bool, is_typescript: bool) -> str:
    """Return the code that lets the reader decide whether a call without input may go on.

    Such a call passes a breakpoint, which no checkpoint records. If the run `has_stopped` here,
    that may be one of a subgraph or of a call, which the graph does not list either.
    """
    if is_typescript:
        listed = "(graph.interruptBefore?.length || graph.interruptAfter?.length) && "
        condition = f"{'' if has_stopped else listed}!mayContinue"
        return f"if ({condition})\n  throw new Error({_MAY_BE_BREAKPOINT});\n"
    listed = "(graph.interrupt_before_nodes or graph.interrupt_after_nodes) and "
    condition = f"{'' if has_stopped else listed}not may_continue"
    return f"if {condition}:\n    raise RuntimeError({_MAY_BE_BREAKPOINT})\n"


def _imports_for(values: Mapping[str, Any]) -> str:
    """Return the imports that the Python literals of some values need."""
    if any(isinstance(value, UUID) for value in values.values()):
        return "from uuid import UUID\n"
    return ""


def _run_values(
    metadata: Mapping[str, Any], *, is_typescript: bool
) -> tuple[dict[str, Any], list[str]]:
    """Return the application's values in a run's config, and the names of the unprintable ones."""
    values, omitted = {}, []
    for name, value in metadata.items():
        if name in _OWN_NAMES or name.startswith(_OWN_PREFIXES) or is_credential(name):
            continue
        if _is_printable(value) or (isinstance(value, UUID) and not is_typescript):
            values[name] = value
        elif isinstance(value, str | int | float):
            omitted.append(name)
    return values, omitted


def _is_printable(value: Any) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, int) or (type(value) is str and len(value) <= _TEXT_LENGTH_MAX)


def _answers(questions: Sequence[Interrupt], *, is_typescript: bool) -> tuple[str, list[str]]:
    """Return the expression for `resume`, and comments that say what its variables are.

    Each answer names its interrupt, in case the thread asks another just after the code's check.
    """
    declare = "const " if is_typescript else ""
    literal, comment = (json.dumps, "//") if is_typescript else (repr, "#")
    if len(questions) == 1:
        (question,) = questions
        example = _approval_of(question.value)
        has_id = _INTERRUPT_ID.fullmatch(question.id)
        answer = f"{{{literal(question.id)}: answer}}" if has_id else "answer"
        return answer, [f"{declare}answer = {json.dumps(example)}"] if example else []
    # Each interrupt may need another shape of answer.
    entries, comments = [], []
    for number, (question, asked) in enumerate(
        zip(questions, _excerpts(questions), strict=True), 1
    ):
        example = _approval_of(question.value)
        subject = f"to question {number}: {asked}"
        entries.append(f"{literal(question.id)}: answer{number}")
        if example:
            comments.append(f"{declare}answer{number} = {json.dumps(example)}  {comment} {subject}")
        else:  # No placeholder: `...` would be a yes.
            comments.append(f"Define answer{number}, your answer {subject}")
    return f"{{{', '.join(entries)}}}", comments


def _excerpts(questions: Sequence[Interrupt]) -> list[str]:
    """Return a part of each question, from shortly before the place where they begin to differ."""
    # `json.dumps` escapes everything that could end a comment.
    texts = [
        json.dumps([[call.name, call.arguments] for call in item.tool_calls] or item.value)
        for item in questions
    ]
    start = len(commonprefix(texts)) - _QUESTION_LENGTH_MAX // 2  # noqa: RUF071
    if start <= 0 or len(set(texts)) == 1:
        return [text[:_QUESTION_LENGTH_MAX] for text in texts]
    return [f"...{text[start : start + _QUESTION_LENGTH_MAX]}" for text in texts]


def _approval_of(request: Any) -> Any:
    """Return the answer that approves a request of `HumanInTheLoopMiddleware`, or None."""
    fields, decision = as_dict(request), {"type": "approve"}
    if calls := as_list(fields.get("action_requests") or fields.get("actionRequests")):
        return {"decisions": [decision] * len(calls)}
    return decision if fields.get("type") == "tool_approval" else None
