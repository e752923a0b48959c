"""The node reads the frameworks' stored layouts as the SDK writes them.

tests/unit/sdk/conversations/test_searched_forms.py does the same for dates, ciphers and pickles.
"""

import json
from typing import Annotated, TypedDict, get_args

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph
from statehouse._shared.selection import mcp_facts
from statehouse.config import DEFAULT_USER_METADATA
from statehouse.conversations._decoding import tagging
from statehouse.conversations.model import CALLING_THREAD
from statehouse.integrations._base import deletion, memory_files
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._format import chunks, layout
from statehouse.integrations.langgraph._saver.tagging import NAME
from statehouse.integrations.mcp_server.graph import PREFIXES
from statehouse.memories import store_layout
from statehouse_server.core import attributes
from statehouse_server.core.frameworks import langgraph_layout as node
from statehouse_server.core.frameworks.scanning import has_unknown_type, serialized_numbers
from statehouse_server.core.text_steps import finish
from statehouse_server.storage.frameworks import untagged_threads

MEMORY = ("memories", "a/b:c"), "100%:/"


class State(TypedDict):
    log: Annotated[list, DeltaChannel(lambda log, writes: [*log, *writes])]
    größe: str
    number: int


class OwnSerializer(JsonPlusSerializer):
    def dumps_typed(self, value):
        return "own", super().dumps_typed(value)[1]


def run(client, thread_id="t", serde=None):
    """Runs one turn, and returns the bytes of the thread's keys."""

    def work(_state, store):
        store.put(*MEMORY, {"text": "hello"})
        return {"log": ["b"], "größe": "large", "number": 5521}

    builder = StateGraph(State).add_node(work).add_edge(START, "work")
    graph = builder.compile(StatehouseSaver(client, serde=serde), store=StatehouseStore(client))
    graph.invoke({"log": ["a"]}, {"configurable": {"thread_id": thread_id, "user_id": "u1"}})
    return {key: as_stored(client.get(thread_id, key)) for key in client.list_keys(thread_id)}


def as_stored(value):
    return value if isinstance(value, bytes) else json.dumps(value, separators=(",", ":")).encode()


def test_both_sides_have_the_same_constants():
    prefixes = ("CHANNELS", "CHECKPOINTS", "NEWEST", "TRANSCRIPTS", "WRITES")
    for name in (*prefixes, "KEPT_CHUNKS", "LATEST_LABELS", "WHOLE_CHECKPOINT"):
        assert getattr(node, name) == getattr(layout, name)
    assert node.CHUNK_BYTES_MAX == chunks.CHUNK_BYTES_MAX
    assert node.STORE_AGENTS == store_layout.AGENTS
    assert CALLING_THREAD in node.THREAD_FIELDS
    assert node.KEYS_WITHOUT_TEXT == (layout.NEWEST, layout.STOPPED, layout.IMPORT_STAMP)
    assert (node.INPUT, node.MSGPACK_TYPES) == (layout.START, layout.MSGPACK_KINDS)
    assert layout.JAVASCRIPT_KINDS in node.HIDING_TYPE_PREFIXES
    assert node._TRIGGERS == ("__", "branch:", layout.JOIN)
    assert node.is_trigger(layout.BRANCH)


def test_both_sides_have_the_same_attributes():
    for name in ("FRAMEWORK", "USER_ATTRIBUTE"):
        assert getattr(attributes, name) == getattr(tagging, name)
    assert attributes.USER_NAMES == DEFAULT_USER_METADATA
    assert attributes.OVERFLOW == (tagging.OVERFLOW, "true")
    statuses = [(tagging.STATUS, status) for status in get_args(tagging.ThreadStatus)]
    assert (*statuses, (tagging.UNORDERED, "true")) == attributes._FRAMEWORK_STATE
    assert [(writer.mark, writer.key_prefix) for writer in untagged_threads._WRITERS] == [
        ((tagging.LAYOUT, memory_files.MEMORY_FILES_LAYOUT), memory_files.MEMORY_FILES),
        ((tagging.FRAMEWORK, NAME), layout.WRITES),
    ]
    assert untagged_threads._DEFAULT_FILES_AGENT == memory_files.DEFAULT_MEMORY_AGENT


def test_the_generated_keys_of_other_integrations_are_no_facts():
    for prefix in (*PREFIXES, memory_files.MEMORY_FILES, deletion.PENDING):
        assert mcp_facts.fact_text(prefix + "0" * 32, "text") is None


def test_the_node_finds_the_latest_checkpoint_and_its_channels(statehouse):
    stored = run(statehouse)
    channels = [node.graph_and_channel(key) for key in stored if key.startswith(node.CHANNELS)]
    (graph,) = [graph for graph, channel in channels if channel == "größe"]
    checkpoint_id = node.newest_checkpoint_id(stored[node.NEWEST + graph])
    latest = StatehouseSaver(statehouse).get({"configurable": {"thread_id": "t"}})
    assert checkpoint_id == latest["id"]
    record = stored[node.checkpoint_prefix(graph) + checkpoint_id]
    assert node.delta_channels(record) == {"log"}
    assert list(serialized_numbers(record)) == ["5521"]


@pytest.mark.parametrize("prefix", [node.CHECKPOINTS, node.WRITES])
@pytest.mark.parametrize("serde", [None, OwnSerializer()])
def test_only_the_type_of_another_serializer_is_unknown(statehouse, prefix, serde):
    stored = run(statehouse, serde=serde)
    keys = [key for key in stored if key.startswith(prefix)]
    assert {finish(has_unknown_type(key, stored[key])) for key in keys} == {serde is not None}


@pytest.mark.parametrize("kind", ["own", "msgpack"])
def test_a_type_counts_in_a_channel_or_the_metadata_alone(kind):
    descriptor = chunks.split(kind, b"value", None)[0].descriptor().to_json()
    for record in ({"values": {"log": descriptor}}, {"metadata": {"serialized": [kind, ""]}}):
        assert finish(has_unknown_type(node.CHECKPOINTS, as_stored(record))) == (kind == "own")


def test_the_sdks_own_types_are_known():
    for kind in (layout.PLAIN_JSON, layout.SERIALIZED_LIST):
        assert not finish(has_unknown_type(node.WRITES, as_stored({"kind": kind})))


def test_the_node_reads_the_names_users_and_thread_of_a_memory(statehouse):
    thread_id = "t" * 300
    run(statehouse, thread_id)
    address = store_layout.item_address(*MEMORY)
    assert node.memory_names(*address) == [*MEMORY[0], MEMORY[1]]
    assert node.memory_details(statehouse.get_state(*address).attachment) == (["u1"], [], False)
    *_, event = statehouse.replay(address[0])
    assert event.metadata.extra[node.THREAD_FIELDS[0]] == thread_id[: node.THREAD_NAME_CHARS_MAX]
