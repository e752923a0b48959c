"""Shows a conversation's state and files in `replay --step`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from statehouse import conversations
from statehouse._values.formatting import counted, format_value_summary, one_line
from statehouse.conversations._files import FILES, file_text, files_in, unified_diff, without_files
from statehouse.conversations._threads.reading import read_page, state_after
from statehouse.conversations.model import INPUT, Placeholder, Step
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph._decoder.file_changes import last_changes
from statehouse.models.events import ReplayEvent

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse


def state_text(client: Statehouse, agent: str, event: ReplayEvent, name: str) -> str | None:
    """Return one field or file after an event, or a list of all if `name` is empty.

    After a subagent's step, the state is that subagent's. None means that there is no such state.
    """
    try:
        step = _last_step(client, agent, event)
        state = state_after(client, agent, step, None) if step else {}
    except (NotFoundError, TrimmedError):
        return None
    if step is None or not state:
        return None
    files = files_in(state)
    if name in files:
        _, origin = last_changes(client, agent, step, name, None)
        note = f"  last changed at commit {origin.step.commit_ts}" if origin else ""
        return f"{one_line(name)}{note}\n{file_text(files[name])}"
    if not name:
        heading = f"state at commit {event.commit_ts} (--raw shows the stored keys)"
        return "\n".join([heading, *_listing(state)])
    if name == FILES and files:
        return "\n".join([counted(len(files), "file"), *_listing({FILES: files})])
    if name in state:
        return f"{name}\n{json.dumps(state[name], ensure_ascii=False, indent=2)}"
    return None


def file_diff_lines(client: Statehouse, agent: str, step: Step) -> list[str]:
    """Return a unified diff of each file that a step edited."""
    lines = []
    for path in files_in(step.updates) if step.name != INPUT else ():
        change, _ = last_changes(client, agent, step, path, None)
        if change and change.before and change.after and not isinstance(change.before, Placeholder):
            hunks = unified_diff(file_text(change.before), file_text(change.after))
            lines += [f"~ file {one_line(path)}", *(f"    {line}" for line in hunks)]
    return lines


def _last_step(client: Statehouse, agent: str, event: ReplayEvent) -> Step | None:
    """Return the step of an event. If it has none, return the main conversation's last one."""
    if not agent:
        return None
    commit = conversations.decode_commits(client, agent, [event]).get(event.commit_ts)
    if commit is not None and commit.steps:
        return commit.steps[-1]
    page = read_page(client, agent, event.commit_ts, limit=1, with_abandoned=False)
    return page.steps[-1] if page.steps else None


def _listing(state: dict[str, Any]) -> list[str]:
    lines = []
    for name, value in without_files(state).items():
        lines.append(f"  {one_line(name)}  {format_value_summary(value)}")
    for path, record in sorted(files_in(state).items()):
        lines.append(f"  {one_line(path)}  {counted(len(file_text(record).splitlines()), 'line')}")
    return lines
