"""Backend for Anthropic's memory tool: its files are the keys of one agent.

A file is the key `/memories/<random id>` with the value ``{"path": ..., "text": ...}``. The model
chooses the paths, which may contain user data, and key names cannot be erased. A renamed file keeps
its key. A value without a path, which another writer may store, is a file named by its key.
"""

from __future__ import annotations

import json
import posixpath
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from secrets import token_hex
from types import SimpleNamespace
from typing import Any, Final

from statehouse import AsyncTransaction, ConflictError
from statehouse._shared.extras import requires_extra
from statehouse._toolkit.batching import OPERATIONS_MAX
from statehouse._values.layouts import check_layout
from statehouse.conversations._decoding.tagging import (
    LAYOUT,
    USER_ATTRIBUTE,
    Labels,
    user_attributes,
)
from statehouse.integrations._base.clients import ClientOrUrl, ClientOwner, Clients
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.deletion import finish_erasures, schedule_erasure
from statehouse.integrations._base.fence import Fence, Position
from statehouse.integrations._base.memory_files import (
    DEFAULT_MEMORY_AGENT,
    MEMORY_FILES,
    MEMORY_FILES_LAYOUT,
)

with requires_extra("anthropic"):
    from anthropic.lib.tools import BetaAbstractMemoryTool, BetaAsyncAbstractMemoryTool, ToolError

from statehouse import AsyncStatehouse, StateResult

_ACTOR: Final = "anthropic-memory"
_ROOT: Final = MEMORY_FILES.removesuffix("/")
_CLEAR_COMMAND: Final = SimpleNamespace(command="clear")
_DELETE_COMMANDS: Final = ("delete", "clear")

Files = dict[str, str]
"""The text of each file, by path. A directory exists as long as it contains a file."""


@dataclass(slots=True)
class _Memory:
    """The settings and the position of one tool object."""

    agent_id: str
    attributes: dict[str, list[str]]
    """Its `metadata`, in the form that a thread's has."""
    erase_on_delete: bool
    fence: Fence | None = None

    async def begin(self, client: AsyncStatehouse) -> None:
        """At the first command, note since when an erasure must stop this object's writes."""
        if self.attributes and self.fence is None:
            head = await client.head()
            self.fence = Fence(client.namespace, self.agent_id, Position(head.commit_ts))

    def tag(self, tx: AsyncTransaction) -> None:
        """Store the metadata. Users are added, so that `forget` sees if several share the files."""
        user_names = {USER_ATTRIBUTE, *user_attributes(self.attributes)}
        users = {name: ids for name, ids in self.attributes.items() if name in user_names}
        others = {name: values for name, values in self.attributes.items() if name not in users}
        if users:  # The declaration lets any number of users share the files, as in a thread.
            users.setdefault(USER_ATTRIBUTE, list(users))
        else:
            others[LAYOUT] = [MEMORY_FILES_LAYOUT]
        tx.update_attributes(self.agent_id, set=others, add=users)


class StatehouseMemoryTool(ClientOwner, BetaAbstractMemoryTool):
    """A memory tool for `client.beta.messages.tool_runner(tools=[...])`.

    Each change reads all files, so use a separate agent for each memory. A command is one commit,
    unless it deletes more than 1,000 files. Commands raise `ToolError` for the model's mistakes,
    `TooLargeError` for a file above 64 MiB, and the client's errors.

    Args:
        client: A client or a URL. A client that you pass in is never closed.
        agent_id: The agent that owns the files.
        metadata: Whose files they are, as for a chat, such as `{"user_id": "u217"}`. `forget` then
            erases them with that user. If it does so after this object's first command, its later
            changes raise `ThreadDeletedError`, so create an object for each request.
        erase_on_delete: Whether the `delete` command and `clear_all_memory` also erase the files
            and their paths from history. Editing a file never erases its earlier text.
        **options: Passed to Anthropic's base class.
    """

    def __init__(
        self,
        client: ClientOrUrl = None,
        agent_id: str = DEFAULT_MEMORY_AGENT,
        *,
        metadata: Mapping[str, Any] | None = None,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._clients = Clients(client)
        self._memory = _Memory(agent_id, Labels.of([metadata or {}]).attributes(), erase_on_delete)

    def _run(self, command: Any) -> str:
        return self._clients.run(_execute, self._memory, command)

    def _read(self, command: Any) -> str:
        return self._clients.run(_read, self._memory, command)

    view = _read
    create = str_replace = insert = delete = rename = _run

    def clear_all_memory(self) -> str:
        """Delete all files. They stay in history unless `erase_on_delete` is set.

        Returns:
            A confirmation for the model.
        """
        return self._run(_CLEAR_COMMAND)


class AsyncStatehouseMemoryTool(ClientOwner, BetaAsyncAbstractMemoryTool):
    """The asyncio version of `StatehouseMemoryTool`.

    Args:
        client: A client or a URL. A client that you pass in is never closed.
        agent_id: The agent that owns the files.
        metadata: Whose files they are; see `StatehouseMemoryTool`.
        erase_on_delete: Whether deleting files also erases them from history.
        **options: Passed to Anthropic's base class.
    """

    def __init__(
        self,
        client: ClientOrUrl = None,
        agent_id: str = DEFAULT_MEMORY_AGENT,
        *,
        metadata: Mapping[str, Any] | None = None,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._clients = Clients(client)
        self._memory = _Memory(agent_id, Labels.of([metadata or {}]).attributes(), erase_on_delete)

    async def _run(self, command: Any) -> str:
        return await _execute(self._client, self._memory, command)

    async def _read(self, command: Any) -> str:
        return await _read(self._client, self._memory, command)

    view = _read
    create = str_replace = insert = delete = rename = _run

    async def clear_all_memory(self) -> str:
        """Delete all files. They stay in history unless `erase_on_delete` is set.

        Returns:
            A confirmation for the model.
        """
        return await self._run(_CLEAR_COMMAND)


async def _read(client: AsyncStatehouse, memory: _Memory, command: Any) -> str:
    """Run `view`. Paths are in values, so that they can be erased, and all files are read."""
    await memory.begin(client)
    rows = await client.scan_prefix(memory.agent_id, MEMORY_FILES)
    return _view(dict(_stored_files(rows).values()), command)


async def _execute(client: AsyncStatehouse, memory: _Memory, command: Any) -> str:
    """Commit a command and return its result for the model."""
    await memory.begin(client)
    agent_id, fence = memory.agent_id, memory.fence
    erase = memory.erase_on_delete and command.command in _DELETE_COMMANDS
    metadata: dict[str, Any] = {"actor": _ACTOR, "reason": command.command}

    async def attempt() -> str | None:
        try:
            async with client.begin_transaction(**metadata) as tx:
                if fence is not None:
                    fence.add_to(tx)
                rows = await tx.scan_prefix(agent_id, MEMORY_FILES)
                return _apply(tx, memory, command, rows, erase)
        except ConflictError as error:
            if fence is not None:
                await fence.check(client, error)
            raise

    if erase:
        # Do this first: the retry of an interrupted delete fails, because its file is gone.
        await finish_erasures(client, agent_id, **metadata)
    while (text := await retry_conflicts(client, attempt)) is None:
        pass
    if erase:
        await finish_erasures(client, agent_id, **metadata)
    return text


def _apply(
    tx: AsyncTransaction, memory: _Memory, command: Any, rows: list[StateResult], erase: bool
) -> str | None:
    """Apply a command to the files, write the changes, and return the result for the model.

    Returns None if it must run again, because it deletes more files than fit in one transaction.
    """
    agent_id = memory.agent_id
    stored = _stored_files(rows)
    files = dict(stored.values())
    before = dict(files)
    text = _COMMANDS[command.command](files, command)
    paths = {key: _path_after(command, path) for key, (path, _) in stored.items()}
    deleted = [key for key, path in paths.items() if path not in files]
    for key in deleted[:OPERATIONS_MAX]:
        tx.delete(agent_id, key)
    for key, path in paths.items():
        if path in files and before.get(path) != files[path]:
            tx.put(agent_id, key, {"path": path, "text": files[path]})
    for path in files.keys() - paths.values():
        tx.put(agent_id, f"{_ROOT}/{token_hex(16)}", {"path": path, "text": files[path]})
    if files != before and not deleted:
        memory.tag(tx)
    if erase and command is _CLEAR_COMMAND:
        schedule_erasure(tx, agent_id, prefixes=[f"{_ROOT}/"])
    elif erase:
        schedule_erasure(tx, agent_id, keys=deleted[:OPERATIONS_MAX])
    elif files == before:
        tx.abort()
    return text if len(deleted) <= OPERATIONS_MAX else None


def _stored_files(rows: list[StateResult]) -> dict[str, tuple[str, str]]:
    """Return the path and text of each key, in the order in which they were written."""
    # A merge or a revert can leave several keys with one path. The last one written is the file.
    return {row.key: _stored_file(row) for row in sorted(rows, key=lambda row: row.commit_ts)}


def _stored_file(row: Any) -> tuple[str, str]:
    """Return a file's path and text. A value in another form, as after an edit, is its text."""
    check_layout(row.key, row.attachment)
    path, text = row.key, row.value
    if isinstance(text, dict) and "text" in text:
        if isinstance(text.get("path"), str) and text["path"].startswith(f"{_ROOT}/"):
            path = text["path"]
        text = text["text"]
    if isinstance(text, bytes):
        text = text.decode(errors="replace")
    return path, text if isinstance(text, str) else json.dumps(text, ensure_ascii=False)


def _path_after(command: Any, path: str) -> str:
    """Return a file's path after a successful command."""
    if command.command == "rename":
        old = _normalize(command.old_path)
        if path == old or path.startswith(f"{old}/"):
            return _normalize(command.new_path) + path.removeprefix(old)
    return path


def _view(files: Files, command: Any) -> str:
    path = _normalize(command.path)
    if path not in files:
        return _listing(files, path, command.path)
    lines, first = files[path].split("\n"), 1
    if command.view_range and len(command.view_range) == 2:
        first, last = max(1, command.view_range[0]), command.view_range[1]
        lines = lines[first - 1 : None if last == -1 else last]
    numbered = _with_line_numbers(lines, first)
    return f"Here's the content of {command.path} with line numbers:\n{numbered}"


def _listing(files: Files, directory: str, name: str) -> str:
    """List a directory two levels deep, with sizes."""
    contained_files = _files_under(files, directory)
    if not contained_files and directory != _ROOT:
        raise ToolError(f"The path {name} does not exist. Please provide a valid path.")
    sizes: dict[tuple[str, ...], int] = {}
    directories = set()
    for path in contained_files:
        parts = tuple(path.removeprefix(f"{directory}/").split("/"))
        if any(part.startswith(".") for part in parts):
            continue
        for depth in range(min(len(parts), 2) + 1):
            sizes[parts[:depth]] = sizes.get(parts[:depth], 0) + len(files[path].encode())
            if depth < len(parts):
                directories.add(parts[:depth])
    lines = [f"{_size(sizes.pop((), 0))}\t{name}"]
    for parts, size in sorted(sizes.items()):
        lines.append(
            f"{_size(size)}\t{'/'.join([name, *parts])}{'/' if parts in directories else ''}"
        )
    header = f"Here're the files and directories up to 2 levels deep in {name}"
    return f"{header}, excluding hidden items:\n" + "\n".join(lines)


def _create(files: Files, command: Any) -> str:
    path = _normalize(command.path)
    if path == _ROOT or path in files or _files_under(files, path):
        raise ToolError(f"File {command.path} already exists")
    _check_parents(files, path)
    files[path] = command.file_text
    return f"File created successfully at: {command.path}"


def _str_replace(files: Files, command: Any) -> str:
    path, old = _file(files, command.path), command.old_str
    text = files[path]
    starts = [offset for offset in range(len(text)) if text.startswith(old, offset)] if old else []
    if not starts:
        raise ToolError(
            f"No replacement was performed, old_str `{old}` did not appear verbatim in"
            f" {command.path}."
        )
    if len(starts) > 1:
        lines = ", ".join(str(text.count("\n", 0, offset) + 1) for offset in starts)
        raise ToolError(
            f"No replacement was performed. Multiple occurrences of old_str `{old}` in lines:"
            f" {lines}. Please ensure it is unique"
        )
    files[path] = text.replace(old, command.new_str)
    changed_line = text.count("\n", 0, starts[0])
    first = max(0, changed_line - 2)
    snippet = _with_line_numbers(files[path].split("\n")[first : changed_line + 3], first + 1)
    return (
        "The memory file has been edited. Here is the snippet showing the change (with line"
        f" numbers):\n{snippet}"
    )


def _insert(files: Files, command: Any) -> str:
    path = _file(files, command.path)
    lines = files[path].removesuffix("\n").split("\n") if files[path] else []
    if not 0 <= command.insert_line <= len(lines):
        raise ToolError(
            f"Invalid `insert_line` parameter: {command.insert_line}. It should be within the range"
            f" [0, {len(lines)}]."
        )
    lines.insert(command.insert_line, command.insert_text.rstrip("\n"))
    files[path] = "\n".join(lines).removesuffix("\n") + "\n"
    return f"The file {command.path} has been edited."


def _delete(files: Files, command: Any) -> str:
    path = _normalize(command.path)
    if path == _ROOT:
        raise ToolError("Cannot delete the /memories directory itself")
    for file_path in _require_paths(files, path, command.path):
        del files[file_path]
    return f"Successfully deleted {command.path}"


def _rename(files: Files, command: Any) -> str:
    old, new = _normalize(command.old_path), _normalize(command.new_path)
    if old == _ROOT:
        raise ToolError("Cannot rename the /memories directory itself")
    if new == _ROOT or new in files or _files_under(files, new):
        raise ToolError(f"The destination {command.new_path} already exists")
    moved_paths = _require_paths(files, old, command.old_path)
    if new.startswith(f"{old}/"):
        raise ToolError(f"Cannot move {command.old_path} into itself")
    _check_parents(files, new)
    for file_path in moved_paths:
        files[new + file_path.removeprefix(old)] = files.pop(file_path)
    return f"Successfully renamed {command.old_path} to {command.new_path}"


def _clear(files: Files, _: Any) -> str:
    files.clear()
    return "All memory cleared"


_COMMANDS: Final[dict[str, Callable[[Files, Any], str]]] = {
    "create": _create,
    "str_replace": _str_replace,
    "insert": _insert,
    "delete": _delete,
    "rename": _rename,
    "clear": _clear,
}


def _normalize(path: str) -> str:
    """Normalize a path. Raises ToolError if it is outside /memories."""
    if path != _ROOT and not path.startswith(f"{_ROOT}/"):
        raise ToolError(f"Path must start with /memories, got: {path}")
    normalized = posixpath.normpath(path)
    if normalized != _ROOT and not normalized.startswith(f"{_ROOT}/"):
        raise ToolError(f"Path {path} would escape /memories directory")
    return normalized


def _files_under(files: Files, directory: str) -> list[str]:
    return [path for path in files if path.startswith(f"{directory}/")]


def _require_paths(files: Files, path: str, name: str) -> list[str]:
    """Return the file, or the files in the directory. Raises ToolError if there are none."""
    paths = [path] if path in files else _files_under(files, path)
    if not paths:
        raise ToolError(f"The path {name} does not exist")
    return paths


def _file(files: Files, name: str) -> str:
    path = _normalize(name)
    if path in files:
        return path
    if path == _ROOT or _files_under(files, path):
        raise ToolError(f"The path {name} is not a file.")
    raise ToolError(f"The path {name} does not exist. Please provide a valid path.")


def _check_parents(files: Files, path: str) -> None:
    """Raise ToolError if a parent of the path is a file."""
    while (path := posixpath.dirname(path)) != _ROOT:
        if path in files:
            raise ToolError(f"{path} is a file, not a directory")


def _with_line_numbers(lines: list[str], first: int) -> str:
    return "\n".join(f"{number:>6}\t{line}" for number, line in enumerate(lines, first))


def _size(size_bytes: int) -> str:
    size, unit = float(size_bytes), "B"
    for unit in "BKMG":
        if size < 1024 or unit == "G":
            break
        size /= 1024
    return f"{size:.0f}{unit}" if size == int(size) else f"{size:.1f}{unit}"
