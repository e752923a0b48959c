"""Writes the call that continues a thread, in the language of its application."""

import json
from collections.abc import Sequence
from typing import Any


def code_of_fork(
    *, is_interrupted: bool, has_work: bool, checkpoint_id: str | None, is_typescript: bool
) -> tuple[str, str]:
    """Return the code before and after the id of a forked thread."""
    quoted_id = json.dumps(checkpoint_id)
    if is_typescript:
        argument = "null" if has_work else "newInput"
        argument = "new Command({ resume: answer })" if is_interrupted else argument
        option = f", checkpoint_id: {quoted_id}" if checkpoint_id else ""
        return f"await graph.invoke({argument}, {{ configurable: {{ thread_id: ", option + " } });"
    argument = "None" if has_work else "new_input"
    argument = "Command(resume=...)" if is_interrupted else argument
    option = f', "checkpoint_id": {quoted_id}' if checkpoint_id else ""
    return f'graph.invoke({argument}, {{"configurable": {{"thread_id": ', option + "}})"


def code_of_resume(
    config: dict[str, Any], interrupt_ids: Sequence[str], *, is_typescript: bool
) -> str:
    """Return the code that answers a thread's interrupts, or else retries its failed step."""
    literal = json.dumps if is_typescript else repr
    # With several interrupts, LangGraph requires their ids.
    answers = ", ".join(f"{literal(name)}: answer" for name in interrupt_ids)
    answer = f"{{{answers}}}" if len(interrupt_ids) > 1 else "answer"
    if is_typescript:
        argument = f"new Command({{ resume: {answer} }})" if interrupt_ids else "null"
        return f"const config = {literal(config)};\nawait graph.invoke({argument}, config);"
    argument = f"Command(resume={answer})" if interrupt_ids else "None"
    return f"config = {literal(config)}\ngraph.invoke({argument}, config)"
