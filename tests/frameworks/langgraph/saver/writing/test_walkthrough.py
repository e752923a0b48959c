"""The README of the saver's folder shows what a real put does, and links to where it does it."""

import re
from pathlib import Path

import pytest
from langgraph.checkpoint.base import empty_checkpoint
from statehouse._client.session.session import Session
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver.writing import writer

from statehouse import ConflictError

README = Path(writer.__file__).parents[1] / "README.md"


def put(saver, number, letters, *, parent):
    """Store a checkpoint whose texts are so long that a branch reuses the chunks of three."""
    versions = {"log": str(number)}
    values = {"log": [letter * 25_000 for letter in letters]}
    fields = {"id": str(number), "channel_values": values, "channel_versions": versions}
    config = {"configurable": {"thread_id": "t", "checkpoint_ns": "", "checkpoint_id": parent}}
    saver.put(config, empty_checkpoint() | fields, {"source": "loop"}, versions)


def lines_of(plan):
    for key, version, _ in plan.conditions:
        condition = "is unchanged" if version is None else f"has version {version}"
        yield f"plan    require {key} {condition}"
    if plan.fences.own is not None:
        yield "plan    require that the thread was not erased"
    for key in plan.writes:
        yield f"plan    write   {key}"


@pytest.fixture
def transcript(monkeypatch):
    """Receives a line for each read, each part of a plan, and each outcome of a commit."""
    lines, commit, unary = [], writer.commit, Session.unary

    async def noting_commit(client, plan, *arguments):
        lines.extend(line.replace("langgraph/", "") for line in lines_of(plan))
        try:
            result = await commit(client, plan, *arguments)
        except ConflictError as error:
            lines.append(f"commit  conflict on {error.conflicts[0].key.removeprefix('langgraph/')}")
            raise
        lines.append("commit  ok")
        return result

    async def noting_call(session, method, *arguments, **options):
        if method != "Commit":
            lines.append("base    read")
        return await unary(session, method, *arguments, **options)

    monkeypatch.setattr(writer, "commit", noting_commit)
    monkeypatch.setattr(Session, "unary", noting_call)
    return lines


def test_the_transcripts_are_those_of_real_puts(statehouse, transcript):
    step, conflict = re.findall(r"```text\n(.*?)\n```", README.read_text("utf-8"), re.DOTALL)
    saver, other = StatehouseSaver(statehouse), StatehouseSaver(statehouse)
    put(saver, 1, "A", parent=None)
    transcript.clear()
    put(saver, 2, "AB", parent="1")
    assert "\n".join(transcript) == step

    put(other, 3, "ABC", parent="2")
    transcript.clear()
    put(saver, 4, "ABD", parent="2")
    assert "\n".join(transcript) == conflict
    branches = saver.list({"configurable": {"thread_id": "t"}}, limit=2)
    logs = [saved.checkpoint["channel_values"]["log"] for saved in branches]
    assert ["".join(text[0] for text in log) for log in logs] == ["ABD", "ABC"]


def test_each_link_and_each_named_file_exists():
    text = README.read_text("utf-8")
    paths = re.findall(r"\]\(([^)#]+)", text) + re.findall(r"(?<!\[)`(\w+\.py)`", text)
    assert [path for path in paths if not (README.parent / path).exists()] == []
    for name, path in re.findall(r"\[`(?:\w+\.)?(?!py`)(\w+)`\]\(([^)]+)\)", text):
        source = (README.parent / path).read_text("utf-8")
        assert name in path or re.search(rf"(def|class) {name}\b", source), name
