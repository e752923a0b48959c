"""What a page shows of a deep agent's state: its files, and the summary that its model gets."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from statehouse.console.formatting import size_text
from statehouse.console.queries import NamespaceView
from statehouse.conversations import Placeholder, Step
from statehouse.conversations._files import file_text, files_in, unified_diff
from statehouse.conversations._formats.content import text_of
from statehouse.integrations.langgraph._decoder.file_changes import last_changes

FILES_SHOWN: Final = 500
"""Maximum number of files in a list."""
SUMMARY_FIELD: Final = "_summarization_event"

_DIFF_LENGTH_MAX: Final = 60_000
_DIFF_LINES_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class OpenFile:
    """A file at the selected step.

    Attributes:
        path: Its path.
        text: Its content after the step, or None if it does not exist then.
        before: If the step changed an existing file, its content before that.
        is_created: Whether the step added it to the state.
        writer: The step that last changed it, unless history no longer has that.
    """

    path: str
    text: str | None
    before: str | None
    is_created: bool
    writer: Step | None


async def open_file(
    view: NamespaceView, agent_id: str, step: Step, state: Mapping[str, Any], path: str
) -> OpenFile:
    """Read a file's last change, given the state after a step."""
    record = (files_in(state) | files_in(step.updates)).get(path)
    change, origin = await view.decode(last_changes, agent_id, step, path, view.head)
    before: str | None = None
    is_created = False
    if change is not None and change.step.id == step.id:
        is_created = change.before is None
        if isinstance(change.before, Placeholder):
            before = change.before
        elif change.before is not None:
            before = file_text(change.before)
    return OpenFile(
        path=path,
        text=file_text(record) if record else None,
        before=before,
        is_created=is_created,
        writer=origin.step if origin else None,
    )


def file_size(record: Mapping[str, Any]) -> str:
    """Format the size of a file."""
    size_bytes = len(file_text(record).encode(errors="replace"))
    if record.get("encoding") == "base64":
        return f"{size_text(size_bytes * 3 // 4)}, in base64"
    return size_text(size_bytes)


def diff_start(before: str, after: str) -> tuple[list[str], bool]:
    """Return as many lines of a unified diff as a page shows, and whether there are more."""
    whole = "\n".join(unified_diff(before, after))
    lines = whole[:_DIFF_LENGTH_MAX].split("\n") if whole else []
    return lines[:_DIFF_LINES_MAX], len(whole) > _DIFF_LENGTH_MAX or len(lines) > _DIFF_LINES_MAX


class Summary(NamedTuple):
    """The text that a deep agent's model gets in place of the first messages, which stay stored."""

    text: str
    replaced_count: int


def summary_in(state: Mapping[str, Any]) -> Summary | None:
    """Return the summary in a state or in a step's updates, if there is one."""
    match state.get(SUMMARY_FIELD):
        case {"cutoff_index": int(count), "summary_message": {"content": content}}:
            return Summary(text_of(content), count)
    return None
