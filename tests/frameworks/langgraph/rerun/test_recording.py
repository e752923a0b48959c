"""What the saver records so that a step can be run again."""

from dataclasses import dataclass
from uuid import uuid4

from langgraph.graph import START, MessagesState, StateGraph
from statehouse._shared.replicated import markers
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._format import layout

from statehouse import forgetting

MEMORIES = ("memories", "u1")


def graph_of(client, node):
    builder = StateGraph(MessagesState).add_node("model", node).add_edge(START, "model")
    return builder.compile(StatehouseSaver(client), store=StatehouseStore(client))


def test_every_read_has_its_point_also_a_miss(statehouse):
    expected = []

    def node(state, store):
        store.put(MEMORIES, "home", {"text": "Oslo"})
        for read, count in [
            (lambda: store.get(MEMORIES, "home"), 1),
            (lambda: store.get(MEMORIES, "ada@example.org"), 0),
            (lambda: store.search(("nothing",)), 0),
            (lambda: store.search(("nothing",), query="Oslo"), 0),
            (lambda: store.search((), query="Oslo"), 1),
            (store.list_namespaces, 1),
        ]:
            statehouse.put("other", "key", len(expected))
            expected.append(f"{statehouse.head().commit_ts}:{count}")
            read()

    config = {"configurable": {"thread_id": "t"}}
    graph_of(statehouse, node).invoke({"messages": []}, config, durability="sync")
    extras = [event.metadata.extra for event in statehouse.replay("t")]
    assert [extra[markers.STORE_READS] for extra in extras if markers.STORE_READS in extra] == [
        " ".join(expected)
    ]


def test_unstored_values_are_named_until_their_customer_is_forgotten(statehouse):
    @dataclass
    class Context:
        quokka: str

    user = uuid4()
    settings = {"thread_id": "t", "user_id": user, "language": "no", "wombat": {"a": "secret"}}
    graph = graph_of(statehouse, lambda state: None)
    graph.invoke({"messages": []}, {"configurable": settings}, context=Context("secret"))

    records = layout.unpack_records(statehouse.scan_prefix("t", layout.WRITES))
    assert {tuple(record.header[layout.UNSTORED]) for record in records} == {
        ("config.wombat", "context.quokka")
    }

    def history():
        events = list(statehouse.replay(with_reads=True))
        values = [operation.value for event in events for operation in event.operations]
        return repr([values, [(event.metadata, event.reads) for event in events]])

    assert "wombat" in history()
    assert "secret" not in history()
    forgetting.forget(statehouse, metadata={"user_id": str(user)}, reason="request")
    assert "wombat" not in history()
    assert "quokka" not in history()
