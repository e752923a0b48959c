"""Sends the same random commands to our memory tools and to Anthropic's filesystem one."""

import asyncio
import random
import re

import pytest
from anthropic.lib.tools import ToolError
from anthropic.lib.tools._beta_builtin_memory_tool import BetaLocalFilesystemMemoryTool
from statehouse.integrations.anthropic_memory import AsyncStatehouseMemoryTool, StatehouseMemoryTool

from statehouse import AsyncStatehouse

FILES = ["/memories/a.md", "/memories/d/b.md", "/memories/d/e/c.md", "/memories/d/e/f/g.md"]
STEPS = 200
PATHS = [*FILES, "/memories", "/memories/d", "/memories/d/e", "/memories/../x", "/elsewhere"]


def random_command(rng):
    path, text = rng.choice(PATHS), "".join(rng.choices("ab\n", k=rng.randint(0, 9)))
    old, new, line = rng.choice(FILES), rng.choice(FILES), rng.randint(-1, 3)
    return rng.choice(
        [
            {"command": "view", "path": path},
            {"command": "view", "path": path, "view_range": [rng.randint(0, 3), 3]},
            {"command": "create", "path": rng.choice(FILES), "file_text": text},
            {"command": "str_replace", "path": path, "old_str": "ab", "new_str": text},
            {
                "command": "insert",
                "path": path,
                "insert_line": line,
                "insert_text": "x",
            },
            {"command": "delete", "path": path},
            {
                "command": "rename",
                "old_path": old,
                "new_path": new,
            },
        ]
    )


def outcome(call, command):
    """The result for the model, without the wording of an error or the sizes of directories."""
    try:
        text = call(command)
    except ToolError:
        return "rejected"
    if text.startswith("Here're"):
        text = re.sub(r"^\S+\t(?!.*\.md$)", "", text, flags=re.MULTILINE)
    return "done", text


@pytest.mark.parametrize("seed", range(3))
def test_memory_matches_the_filesystem_tool(statehouse, seed, tmp_path, report_conformance):
    rng = random.Random(seed)
    our_tool, official_tool = (
        StatehouseMemoryTool(statehouse),
        BetaLocalFilesystemMemoryTool(str(tmp_path)),
    )
    for _ in range(STEPS):
        command = random_command(rng)
        expected = outcome(official_tool.call, command)
        assert outcome(our_tool.call, command) == expected, command
        stored = [row.value for row in statehouse.scan_prefix("memory", "/memories/")]
        files = {f"/{f.relative_to(tmp_path)}": f.read_text() for f in tmp_path.rglob("*.md")}
        assert {file["path"]: file["text"] for file in stored} == files, command
        for directory in sorted((tmp_path / "memories").rglob("*"), reverse=True):
            if directory.is_dir() and not any(directory.iterdir()):
                directory.rmdir()  # Ours has no empty directories.
    report_conformance(
        "anthropic", "differential test with `BetaLocalFilesystemMemoryTool`", passed=STEPS
    )


def test_async_tool_shares_the_memory(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            tool = AsyncStatehouseMemoryTool(client)
            await tool.call({"command": "create", "path": FILES[0], "file_text": "water"})
            nested_create = {"command": "create", "path": f"{FILES[0]}/below", "file_text": ""}
            with pytest.raises(ToolError, match="is a file"):
                await tool.call(nested_create)

    asyncio.run(run())
    tool = StatehouseMemoryTool(statehouse)
    assert "water" in tool.call({"command": "view", "path": FILES[0]})
    tool.clear_all_memory()
    assert statehouse.list_keys("memory") == []


def test_any_number_of_files_can_be_deleted(statehouse):
    tool = StatehouseMemoryTool(statehouse)
    directories = {"/memories/a": 1000, "/memories/b": 1000, "/memories-of-old": 1}
    for directory, count in directories.items():
        with statehouse.begin_transaction() as tx:
            for number in range(count):
                path = f"{directory}/{number}"
                tx.write("memory", path, {"path": path, "text": "water"})
    tool.call({"command": "create", "path": "/memories/a/more", "file_text": ""})
    assert "Successfully" in tool.call({"command": "delete", "path": "/memories/a"})
    tool.call({"command": "create", "path": "/memories/c", "file_text": ""})
    tool.clear_all_memory()
    assert statehouse.list_keys("memory") == ["/memories-of-old/0"]


def test_files_are_erased_across_a_rename(statehouse):
    tool = StatehouseMemoryTool(statehouse, erase_on_delete=True)
    tool.call({"command": "create", "path": "/memories/old.md", "file_text": "diabetes"})
    tool.call({"command": "create", "path": "/memories/kept.md", "file_text": "tea"})
    tool.call({"command": "rename", "old_path": "/memories/old.md", "new_path": "/memories/ada.md"})
    tool.call({"command": "create", "path": "/memories/old.md", "file_text": "water"})
    assert "diabetes" in tool.call({"command": "view", "path": "/memories/ada.md"})
    tool.call({"command": "delete", "path": "/memories/ada.md"})
    stored = str([event.to_dict() for event in statehouse.replay(with_reads=True)])
    assert [word for word in ("diabetes", "ada.md") if word in stored] == []
    assert "water" in tool.call({"command": "view", "path": "/memories/old.md"})
    assert "tea" in tool.call({"command": "view", "path": "/memories/kept.md"})
    tool.clear_all_memory()
    assert "'tea'" not in str([event.to_dict() for event in statehouse.replay()])
