"""Keeps the files of Anthropic's memory tool as keys of one agent.

A file is the key `/memories/<random id>` with the value ``{"path": ..., "text": ...}``. The model
chooses the paths, so they are content, and key names cannot be erased. A renamed file keeps its
key. Earlier releases used the path as the key and the text as the value; those keys stay in use.
"""

from __future__ import annotations

import posixpath
from secrets import token_hex
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from anthropic.lib.tools import (
    BetaAbstractMemoryTool,
    BetaAsyncAbstractMemoryTool,
    ToolError,
)

from statehouse.integrations.batching import OPERATIONS_MAX
from statehouse.integrations.clients import arun, run, verifying
from statehouse.integrations.deletion import finish_erasures, schedule_erasure

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse import AsyncStatehouse, AsyncTransaction, Statehouse, StateResult, Transaction

_ACTOR: Final = "anthropic-memory"
_ROOT: Final = "/memories"
_CLEAR: Final = SimpleNamespace(command="clear")
_DELETING: Final = ("delete", "clear")

Files = dict[str, str]
"""The text of each file by its path. Folders are there while they hold a file."""


class StatehouseMemoryTool(BetaAbstractMemoryTool):
    """A memory tool for ``client.beta.messages.tool_runner(tools=[...])``; the client stays yours.

    Each command is one commit and reads the whole memory, so give an agent of its own to each. Only
    the deletion of more than 1,000 files takes several. A file has at most 1 MiB (TooLargeError).
    What the model does wrong is a ToolError.

    Args:
        client: The client to use.
        agent_id: The agent that holds the files.
        erase_on_delete: Whether the command `delete` and `clear_all_memory` also erase the files
            from history, with their paths. Editing a file never erases its earlier text.
        **options: Passed to Anthropic's base class.
    """

    def __init__(
        self,
        client: Statehouse,
        agent_id: str = "memory",
        *,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._client = verifying(client)
        self._agent_id = agent_id
        self._erase_on_delete = erase_on_delete

    def _run(self, command: Any) -> str:
        erase = self._erase_on_delete and command.command in _DELETING
        metadata: dict[str, Any] = {"actor": _ACTOR, "reason": command.command}

        def apply(tx: Transaction) -> str | None:
            rows = tx.scan_prefix(self._agent_id, f"{_ROOT}/")
            return _apply(tx, self._agent_id, command, rows, erase)

        if erase:
            # The retry of an interrupted delete does not find its file.
            run(finish_erasures(self._client, self._agent_id, **metadata))
        while (text := self._client.transact(apply, **metadata)) is None:
            pass
        if erase:
            run(finish_erasures(self._client, self._agent_id, **metadata))
        return text

    view = create = str_replace = insert = delete = rename = _run

    def clear_all_memory(self) -> str:
        """Deletes all files; history keeps them unless `erase_on_delete` is set."""
        return self._run(_CLEAR)


class AsyncStatehouseMemoryTool(BetaAsyncAbstractMemoryTool):
    """`StatehouseMemoryTool` for asyncio."""

    def __init__(
        self,
        client: AsyncStatehouse,
        agent_id: str = "memory",
        *,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._client = verifying(client)
        self._agent_id = agent_id
        self._erase_on_delete = erase_on_delete

    async def _run(self, command: Any) -> str:
        erase = self._erase_on_delete and command.command in _DELETING
        metadata: dict[str, Any] = {"actor": _ACTOR, "reason": command.command}

        async def apply(tx: AsyncTransaction) -> str | None:
            rows = await tx.scan_prefix(self._agent_id, f"{_ROOT}/")
            return _apply(tx, self._agent_id, command, rows, erase)

        if erase:
            await arun(finish_erasures(self._client, self._agent_id, **metadata))
        while (text := await self._client.transact(apply, **metadata)) is None:
            pass
        if erase:
            await arun(finish_erasures(self._client, self._agent_id, **metadata))
        return text

    view = create = str_replace = insert = delete = rename = _run

    async def clear_all_memory(self) -> str:
        """Deletes all files; history keeps them unless `erase_on_delete` is set."""
        return await self._run(_CLEAR)


def _apply(
    tx: Transaction | AsyncTransaction,
    agent_id: str,
    command: Any,
    rows: list[StateResult],
    erase: bool,
) -> str | None:
    """Runs a command on the files and writes what it changed; returns the text for the model.

    None: it deletes more files than one transaction can, so it must run again.
    """
    # A merge or a revert can leave several keys with one path. The last one written is the file.
    stored = {row.key: _stored_file(row) for row in sorted(rows, key=lambda row: row.commit_ts)}
    files = dict(stored.values())
    before = dict(files)
    text = _COMMANDS[command.command](files, command)
    paths = {key: _path_after(command, path) for key, (path, _) in stored.items()}
    deleted = [key for key, path in paths.items() if path not in files]
    for key in deleted[:OPERATIONS_MAX]:
        tx.delete(agent_id, key)
    for key, path in paths.items():
        if path in files and before.get(path) != files[path]:
            tx.write(agent_id, key, {"path": path, "text": files[path]})
    for path in files.keys() - paths.values():
        tx.write(agent_id, f"{_ROOT}/{token_hex(16)}", {"path": path, "text": files[path]})
    if erase and command is _CLEAR:
        schedule_erasure(tx, agent_id, prefixes=[f"{_ROOT}/"])
    elif erase:
        schedule_erasure(tx, agent_id, keys=deleted[:OPERATIONS_MAX])
    elif files == before:
        tx.abort()
    return text if len(deleted) <= OPERATIONS_MAX else None


def _stored_file(row: Any) -> tuple[str, str]:
    """The path and the text of a file."""
    if isinstance(row.value, str):
        return row.key, row.value
    return row.value["path"], row.value["text"]


def _path_after(command: Any, path: str) -> str:
    """Where a file is after a command that succeeded."""
    if command.command == "rename":
        old = _checked(command.old_path)
        if path == old or path.startswith(f"{old}/"):
            return _checked(command.new_path) + path.removeprefix(old)
    return path


def _view(files: Files, command: Any) -> str:
    path = _checked(command.path)
    if path not in files:
        return _listing(files, path, command.path)
    lines, first = files[path].split("\n"), 1
    if command.view_range and len(command.view_range) == 2:
        first, last = max(1, command.view_range[0]), command.view_range[1]
        lines = lines[first - 1 : None if last == -1 else last]
    shown = _numbered(lines, first)
    return f"Here's the content of {command.path} with line numbers:\n{shown}"


def _listing(files: Files, folder: str, name: str) -> str:
    """What a folder holds, two levels deep, with sizes."""
    inside = _inside(files, folder)
    if not inside and folder != _ROOT:
        raise ToolError(f"The path {name} does not exist. Please provide a valid path.")
    sizes: dict[tuple[str, ...], int] = {}
    folders = set()
    for path in inside:
        parts = tuple(path.removeprefix(f"{folder}/").split("/"))
        if any(part.startswith(".") for part in parts):
            continue
        for depth in range(min(len(parts), 2) + 1):
            sizes[parts[:depth]] = sizes.get(parts[:depth], 0) + len(files[path].encode())
            if depth < len(parts):
                folders.add(parts[:depth])
    lines = [f"{_size(sizes.pop((), 0))}\t{name}"]
    for parts, size in sorted(sizes.items()):
        lines.append(f"{_size(size)}\t{'/'.join([name, *parts])}{'/' if parts in folders else ''}")
    header = f"Here're the files and directories up to 2 levels deep in {name}"
    return f"{header}, excluding hidden items:\n" + "\n".join(lines)


def _create(files: Files, command: Any) -> str:
    path = _checked(command.path)
    if path == _ROOT or path in files or _inside(files, path):
        raise ToolError(f"File {command.path} already exists")
    _check_folders(files, path)
    files[path] = command.file_text
    return f"File created successfully at: {command.path}"


def _str_replace(files: Files, command: Any) -> str:
    path, old = _file(files, command.path), command.old_str
    text = files[path]
    starts = [at for at in range(len(text)) if text.startswith(old, at)] if old else []
    if not starts:
        raise ToolError(
            f"No replacement was performed, old_str `{old}` did not appear verbatim in"
            f" {command.path}."
        )
    if len(starts) > 1:
        lines = ", ".join(str(text.count("\n", 0, at) + 1) for at in starts)
        raise ToolError(
            f"No replacement was performed. Multiple occurrences of old_str `{old}` in lines:"
            f" {lines}. Please ensure it is unique"
        )
    files[path] = text.replace(old, command.new_str)
    changed = text.count("\n", 0, starts[0])
    first = max(0, changed - 2)
    snippet = _numbered(files[path].split("\n")[first : changed + 3], first + 1)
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
    path = _checked(command.path)
    if path == _ROOT:
        raise ToolError("Cannot delete the /memories directory itself")
    for one in _existing(files, path, command.path):
        del files[one]
    return f"Successfully deleted {command.path}"


def _rename(files: Files, command: Any) -> str:
    old, new = _checked(command.old_path), _checked(command.new_path)
    if old == _ROOT:
        raise ToolError("Cannot rename the /memories directory itself")
    if new == _ROOT or new in files or _inside(files, new):
        raise ToolError(f"The destination {command.new_path} already exists")
    moved = _existing(files, old, command.old_path)
    if new.startswith(f"{old}/"):
        raise ToolError(f"Cannot move {command.old_path} into itself")
    _check_folders(files, new)
    for one in moved:
        files[new + one.removeprefix(old)] = files.pop(one)
    return f"Successfully renamed {command.old_path} to {command.new_path}"


def _clear(files: Files, _: Any) -> str:
    files.clear()
    return "All memory cleared"


_COMMANDS: Final[dict[str, Callable[[Files, Any], str]]] = {
    "view": _view,
    "create": _create,
    "str_replace": _str_replace,
    "insert": _insert,
    "delete": _delete,
    "rename": _rename,
    "clear": _clear,
}


def _checked(path: str) -> str:
    """The path without detours. Raises ToolError if it leads out of the memory."""
    if path != _ROOT and not path.startswith(f"{_ROOT}/"):
        raise ToolError(f"Path must start with /memories, got: {path}")
    plain = posixpath.normpath(path)
    if plain != _ROOT and not plain.startswith(f"{_ROOT}/"):
        raise ToolError(f"Path {path} would escape /memories directory")
    return plain


def _inside(files: Files, folder: str) -> list[str]:
    return [path for path in files if path.startswith(f"{folder}/")]


def _existing(files: Files, path: str, name: str) -> list[str]:
    """The file, or those in the folder. Raises ToolError if there is none."""
    found = [path] if path in files else _inside(files, path)
    if not found:
        raise ToolError(f"The path {name} does not exist")
    return found


def _file(files: Files, name: str) -> str:
    path = _checked(name)
    if path in files:
        return path
    if path == _ROOT or _inside(files, path):
        raise ToolError(f"The path {name} is not a file.")
    raise ToolError(f"The path {name} does not exist. Please provide a valid path.")


def _check_folders(files: Files, path: str) -> None:
    """Raises ToolError if a file lies where the path has a folder."""
    while (path := posixpath.dirname(path)) != _ROOT:
        if path in files:
            raise ToolError(f"{path} is a file, not a directory")


def _numbered(lines: list[str], first: int) -> str:
    return "\n".join(f"{number:>6}\t{line}" for number, line in enumerate(lines, first))


def _size(size_bytes: int) -> str:
    size, unit = float(size_bytes), "B"
    for unit in "BKMG":
        if size < 1024 or unit == "G":
            break
        size /= 1024
    return f"{size:.0f}{unit}" if size == int(size) else f"{size:.1f}{unit}"
