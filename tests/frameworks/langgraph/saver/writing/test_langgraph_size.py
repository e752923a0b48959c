"""How the LangGraph saver stores growing values, large values and many values."""

import operator
import os
import random
import signal
import subprocess
import sys
from typing import Annotated, Any, TypedDict
from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.base import create_checkpoint, empty_checkpoint
from langgraph.graph import END, START, StateGraph
from langgraph.graph.message import add_messages
from langgraph.types import Send
from statehouse._client.session.session import Session
from statehouse._client.wire import decode
from statehouse.integrations.langgraph import LostValueError, StatehouseSaver
from statehouse.integrations.langgraph._format.layout import INTERRUPT, STOPPED
from statehouse.integrations.langgraph._saver import cached_rows
from statehouse.integrations.langgraph._saver.loading import listed_chunks, reader
from statehouse.integrations.langgraph._saver.tagging import Tagger

from statehouse import Statehouse
from tests.fixtures import clients

THREAD = {"configurable": {"thread_id": "t", "checkpoint_ns": ""}}
MIB = 1 << 20


namespace = clients.namespace


@pytest.fixture
def saver(url, namespace):
    with StatehouseSaver(url, namespace=namespace) as saver:
        yield saver


class CheckpointWriter:
    """Writes checkpoints in sequence."""

    def __init__(self, saver):
        self.saver = saver
        self.config, self.checkpoint, self.version = THREAD, empty_checkpoint(), None
        self.count = 0

    def put(self, **values):
        self.count += 1
        self.checkpoint = create_checkpoint(self.checkpoint, None, self.count)
        self.version = self.saver.get_next_version(self.version, None)
        versions = dict.fromkeys(values, self.version)
        self.checkpoint |= {"channel_values": values, "channel_versions": versions}
        metadata = {"source": "loop", "step": self.count}
        self.config = self.saver.put(self.config, self.checkpoint, metadata, versions)
        return self.config


def values_at(saver, config):
    return saver.get_tuple(config).checkpoint["channel_values"]


def channel_bytes(client):
    """The bytes that each commit wrote to channels."""
    events = client.replay("t", prefix="langgraph/channel/")
    return [sum(len(op.value or b"") for op in event.operations) for event in events]


@pytest.mark.parametrize("reducer", [add_messages, operator.add, None])
def test_growing_list_is_stored_incrementally(url, namespace, saver, reducer):
    """This holds for any channel, even if its node returns the whole list each time."""

    class State(TypedDict):
        log: Annotated[list, reducer] if reducer else list

    def reply(state):
        new = [AIMessage(content=os.urandom(100).hex(), id=str(uuid4()))]
        return {"log": new if reducer else [*state["log"], *new]}

    graph = StateGraph(State)
    graph.add_node("say", reply)
    graph.add_edge(START, "say")
    graph.add_conditional_edges("say", lambda state: END if len(state["log"]) == 60 else "say")
    with Statehouse(url, namespace) as client:
        graph.compile(checkpointer=saver).invoke({"log": []}, THREAD | {"recursion_limit": 100})
        sizes = channel_bytes(client)
    # A message takes about 450 bytes, and each commit also rewrites up to 2 KiB of earlier ones.
    assert max(sizes) < 3000
    assert sum(sizes[-30:]) < 30 * 2000


def test_arbitrarily_edited_lists_round_trip(saver):
    rng = random.Random(5)
    checkpoint_writer, items, snapshots = CheckpointWriter(saver), [], []
    for _ in range(60):
        kind = rng.choice(["add", "add", "add", "change", "drop", "cut", "same"])
        position = rng.randrange(len(items) + 1)
        if kind == "add":
            items = [*items, *(os.urandom(rng.choice([9, 900, 9000])) for _ in range(3))]
        elif kind == "change" and position < len(items):
            items = [*items[:position], b"changed", *items[position + 1 :]]
        elif kind == "drop":
            items = items[position:]
        elif kind == "cut":
            items = items[: position + 3]
        values = {"items": items, "text": "x" * len(items) * 40, "none": None}
        if rng.random() < 0.2:
            del values["text"]
            checkpoint_writer.saver.get_tuple(THREAD)  # As after a restart.
        snapshots.append((checkpoint_writer.put(**values), values))
    for config, values in snapshots:
        assert values_at(saver, config) == values
    assert values_at(saver, THREAD) == values


@pytest.mark.slow
def test_a_checkpoint_may_have_64_mebibytes(saver):
    checkpoint_writer = CheckpointWriter(saver)
    values = {"video": os.urandom(60 * MIB), "sound": os.urandom(4 * MIB - 1000)}
    checkpoint_writer.put(**values)
    assert values_at(saver, THREAD) == values
    checkpoint_writer.put(**values, text="small")
    assert values_at(saver, checkpoint_writer.config) == values | {"text": "small"}


@pytest.mark.parametrize(
    ("ns", "channel"), [("n" * 924, "c" * 74), ("", "c" * 998)], ids=["ns", "channel"]
)
def test_names_that_only_just_fit_can_have_large_values(url, namespace, saver, ns, channel):
    checkpoint_writer, task = CheckpointWriter(saver), str(uuid4())
    checkpoint_writer.config = {"configurable": {"thread_id": "t", "checkpoint_ns": ns}}
    small = checkpoint_writer.put(**{channel: b"small"})
    large = os.urandom(2 * MIB)
    saver.put_writes(small, [(channel, large), ("__error__", large)], task)
    configs = [checkpoint_writer.put(**{channel: value}) for value in (large, large + b"more")]
    with StatehouseSaver(url, namespace=namespace) as other, Statehouse(url, namespace) as client:
        assert [values_at(other, config)[channel] for config in (small, *configs)] == [
            b"small",
            large,
            large + b"more",
        ]
        writes = other.get_tuple(small).pending_writes
        assert writes == [(task, "__error__", large), (task, channel, large)]
        history = other.get_delta_channel_history(config=configs[1], channels=[channel])
        assert history[channel]["seed"] == large
        key = f"langgraph/channel/{ns}/{channel}/000000"
        assert next(iter(client.replay("t", prefix=key))).operations[0].value == b"small"
        other.delete_thread("t")
        assert not client.list_keys("t")


@pytest.mark.slow
def test_crash_between_parts_leaves_only_the_previous_checkpoint(url, namespace):
    result = subprocess.run([sys.executable, "-P", __file__, url, namespace], check=False)
    assert result.returncode == -signal.SIGKILL
    with StatehouseSaver(url, namespace=namespace) as saver, Statehouse(url, namespace) as client:
        assert client.list_keys("t", prefix="langgraph/channel//data") == []
        assert values_at(saver, THREAD) == {"text": "before"}
        checkpoint_writer = CheckpointWriter(saver)
        checkpoint_writer.config = saver.get_tuple(THREAD).config
        checkpoint_writer.put(text="after")
        assert values_at(saver, THREAD) == {"text": "after"}


def test_a_task_may_write_thousands_of_values(saver):
    class State(TypedDict):
        done: Annotated[list, operator.add]

    def split(state) -> Any:
        return [Send("work", number) for number in range(2500)]

    graph = StateGraph(State)
    graph.add_node("work", lambda number: {"done": [number]})
    graph.add_conditional_edges(START, split, ["work"])
    graph.add_edge("work", END)
    config = CheckpointWriter(saver).put(done=[])
    writes = [("done", number) for number in range(2500)]
    saver.put_writes(config, [*writes[:1500], ("__error__", "late")], "task")
    saver.put_writes(config, writes, "task")
    pending = saver.get_tuple(config).pending_writes
    assert pending == [("task", "__error__", "late"), *(("task", *write) for write in writes)]


def record_rpc_names(saver, monkeypatch):
    """Return a list that collects the names of the saver's subsequent RPCs."""
    calls = []
    session = saver._clients.blocking._session
    unary = session.unary

    def recording_unary(name, *arguments, **options):
        calls.append(name)
        return unary(name, *arguments, **options)

    monkeypatch.setattr(session, "unary", recording_unary)
    return calls


def test_a_step_is_one_commit_and_no_read(saver, monkeypatch):
    checkpoint_writer = CheckpointWriter(saver)
    checkpoint_writer.put(log=[1])
    # As in LangGraph, a run loads its thread first, and derives its later configs from that one.
    run = {"configurable": THREAD["configurable"] | {"__pregel_runtime": object()}}
    saved = saver.get_tuple(run)
    checkpoint_writer.config = {"configurable": run["configurable"] | saved.config["configurable"]}
    calls = record_rpc_names(saver, monkeypatch)
    config = checkpoint_writer.put(log=[1, 2])
    in_run = {"configurable": run["configurable"] | config["configurable"]}
    saver.put_writes(in_run, [("log", 3), ("other", 4)], "task")
    assert calls == ["Commit", "Commit"]
    # Outside a run, nothing has read yet whether the checkpoint was erased.
    calls.clear()
    saver.put_writes(config, [("log", 5)], "other task")
    assert calls == ["Get", "Commit"]


def test_a_thread_loads_in_one_call_unless_it_has_pending_writes(saver, monkeypatch):
    checkpoint_writer = CheckpointWriter(saver)
    saver.put_writes(checkpoint_writer.put(log=[1]), [("log", 2)], "task")
    config = checkpoint_writer.put(log=[1, 2])
    calls = record_rpc_names(saver, monkeypatch)
    assert saver.get_tuple(THREAD).pending_writes == []
    assert calls == ["ReadMany"]
    saver.put_writes(config, [("log", 3)], "task")
    assert saver.get_tuple(THREAD).pending_writes == [("task", "log", 3)]
    # The writes of a checkpoint may be committed before the checkpoint itself.
    later = {"configurable": config["configurable"] | {"checkpoint_id": "z"}}
    saver.put_writes(later, [("log", 4)], "task")
    assert saver.get_tuple(THREAD).pending_writes == [("task", "log", 3)]


def test_small_checkpoints_are_listed_in_few_calls_and_large_ones_one_by_one(saver, monkeypatch):
    checkpoint_writer = CheckpointWriter(saver)
    for number in range(60):
        saver.put_writes(checkpoint_writer.put(log=[*range(number)]), [("log", number)], "task")
    calls = record_rpc_names(saver, monkeypatch)
    checkpoints = list(saver.list(THREAD))
    # One request finds them. Each batch takes one to list its chunks, and one to read them.
    assert calls == ["ReadMany"] * 5
    assert checkpoints[49:] == [saver.get_tuple(saved.config) for saved in checkpoints[49:]]
    # Treat every checkpoint as large.
    monkeypatch.setattr(reader, "PAGE_ROWS_MAX", 1)
    calls.clear()
    listing = saver.list(THREAD)
    assert [next(listing), next(listing)] == checkpoints[:2]
    assert calls == ["ReadMany"] * 5


def test_a_listing_reads_each_version_of_a_chunk_once(saver, monkeypatch):
    checkpoint_writer, lines = CheckpointWriter(saver), [f"{n}" * 500 for n in range(150)]
    for count in range(len(lines)):
        checkpoint_writer.put(log=lines[:count])
    received, value_of, create = [], decode.result_of, cached_rows.Row.create

    def result_of(record, *arguments):
        received.append((record.key, record.commit_ts))
        return value_of(record, *arguments)

    def create_row(key, value, commit_ts, time_us):
        received.append((key, commit_ts))
        return create(key, value, commit_ts, time_us)

    monkeypatch.setattr(decode, "result_of", result_of)
    monkeypatch.setattr(cached_rows.Row, "create", create_row)
    logs = [saved.checkpoint["channel_values"]["log"] for saved in saver.list(THREAD)]
    assert logs == [lines[:count] for count in reversed(range(len(lines)))]
    chunks = [version for version in received if "/channel/" in version[0]]
    assert len(chunks) == len(set(chunks)) >= len(lines) - 1


def test_a_listing_of_checkpoints_that_share_nothing_is_complete(saver):
    checkpoint_writer = CheckpointWriter(saver)
    states = [{f"field{n}": f"{step}/{n}" for n in range(12)} for step in range(30)]
    for state in states:
        checkpoint_writer.put(**state)
    assert [saved.checkpoint["channel_values"] for saved in saver.list(THREAD)] == states[::-1]


def test_a_listing_yields_no_chunk_that_was_erased_after_it_read_that(url, namespace, saver):
    checkpoint_writer = CheckpointWriter(saver)
    for number in range(40):
        checkpoint_writer.put(text="the same in every checkpoint", number=number)
    listing = saver.list(THREAD)
    next(listing)
    with Statehouse(url, namespace) as client:
        client.erase("t", prefix="langgraph/channel/")
    # The rest of the first batch was already in memory.
    assert len(list(listing)) == listed_chunks.SharedChunks().batch_size - 1


def test_checkpoints_that_were_erased_are_not_listed(url, namespace, saver):
    checkpoint_writer = CheckpointWriter(saver)
    first, *_ = [checkpoint_writer.put(text=f"step {number}") for number in range(3)]
    with Statehouse(url, namespace) as client:
        newest = client.get_state("t", "langgraph/newest/").commit_ts
        client.erase("t", prefix="langgraph/channel/", before=newest)
    assert [saved.checkpoint["channel_values"] for saved in saver.list(THREAD)] == [
        {"text": "step 2"}
    ]
    with pytest.raises(LostValueError, match="erased or trimmed"):
        saver.get_tuple(first)


def die_between_parts(url, namespace):
    """Puts a small checkpoint, and dies after the third part of the next one, a large one."""
    saver = StatehouseSaver(url, namespace=namespace)
    checkpoint_writer = CheckpointWriter(saver)
    checkpoint_writer.put(text="before")
    unary = Session.unary

    def send_or_die(session, name, request, **options):
        if name == "UploadPart" and request.value == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        return unary(session, name, request, **options)

    Session.unary = send_or_die
    checkpoint_writer.put(text="after", data=os.urandom(20 * MIB))


if __name__ == "__main__":
    die_between_parts(*sys.argv[1:])


def test_an_interrupt_that_overtakes_a_checkpoint_does_not_rewrite_its_list(
    url, namespace, saver, monkeypatch
):
    writer, log = CheckpointWriter(saver), ["x" * 10_000]
    saver.put_writes(writer.put(log=log), [(INTERRUPT, "May I?")], "task")
    resumed_at = Tagger._resumed_at

    async def stop_meanwhile(tagger, client, *arguments):
        commit_ts = await resumed_at(tagger, client, *arguments)
        monkeypatch.undo()
        await client.put("t", STOPPED, None)
        return commit_ts

    monkeypatch.setattr(Tagger, "_resumed_at", stop_meanwhile)
    config = writer.put(log=[*log, "new"])
    assert Tagger._resumed_at is resumed_at
    assert values_at(saver, config) == {"log": [*log, "new"]}
    with Statehouse(url, namespace) as client:
        assert channel_bytes(client)[-1] < 100
