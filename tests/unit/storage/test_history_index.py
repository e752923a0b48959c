"""The index of past attributes and of memories: it misses nothing, and reads little."""

from itertools import islice, zip_longest
from random import Random

import pytest
from msgspec import msgpack, structs
from statehouse_server.core.attributes import AttributesUpdate, HistoryQuery
from statehouse_server.core.memory_queries import MemoryQuery
from statehouse_server.core.model import Metadata
from statehouse_server.core.system_records import Erasure, Rule
from statehouse_server.storage import history_index
from statehouse_server.storage.history_index import HistoryIndexes
from statehouse_server.storage.views import StateView

from tests.oracle.stores import InMemory
from tests.oracle.writing import entry_body, system_operation, write
from tests.unit.storage.row_counting import CountedRows
from tests.unit.storage.timed_history import History

STORE = "store/memories"


class Bot(History):
    def __init__(self, directory):
        super().__init__(InMemory(directory))
        self.indexes, self.counted = HistoryIndexes(), CountedRows(self.store.rows)

    def turn(self, thread, user):
        update = AttributesUpdate(set=(("framework", "chat"), ("user_id", user)))
        self.commit(write("langgraph/write/input", agent=thread))
        self.commit(system_operation(update, agent=thread))
        metadata = Metadata(extra=(("thread_id", thread),))
        return self.commit(write(f"{user}/:note", agent=STORE), metadata=metadata)

    def view(self):
        head = self.store.view()._head
        return StateView(self.counted, head, lambda: None, indexes=self.indexes)

    def threads(self, **query):
        return self.view().attribute_history(HistoryQuery("default", **query))

    def memories(self, **query):
        return self.view().find_memories(MemoryQuery("default", **query))


@pytest.fixture
def bot(tmp_path):
    return Bot(tmp_path)


def test_a_query_reads_no_rows_of_other_customers(bot):
    def ask():
        assert [row.agent_id for row in bot.threads(users=["ada"]) if row] == ["t"]
        assert not any(bot.threads(without=["user_id"], names=["framework"]))
        assert not any(bot.memories(unattributed=True))
        for query in (
            {"names": ["ada"]},
            {"threads": ["t"]},
            {"agent_id": STORE, "prefix": "ada/"},
        ):
            assert [row.key for row in bot.memories(**query) if row] == ["ada/:note"]

    bot.turn("t", "ada")
    ask()
    alone = bot.counted.rows_read_by(ask)
    for number in range(100):
        bot.turn(f"t{number}", f"u{number}")
    ask()
    assert bot.counted.rows_read_by(ask) < alone + 20


@pytest.mark.parametrize("seed", range(10))
def test_concurrent_and_abandoned_queries_miss_no_write(bot, seed):
    random, turns, unfinished = Random(seed), [], []
    for number in range(60):
        thread, user = f"t{random.randrange(12)}", f"u{random.randrange(12)}"
        turns.append((thread, user, bot.turn(thread, user)))
        if number > 15:
            unfinished += [bot.threads(users=[user]), bot.memories(threads=[thread])]
            list(islice(random.choice(unfinished), random.randrange(12)))
    list(zip_longest(*random.sample(unfinished, 4)))

    for thread, user, _ in turns:
        threads = {row.agent_id for row in bot.threads(users=[user]) if row}
        assert threads == {name for name, its_user, _ in turns if its_user == user}
        commits = {row.commit_ts for row in bot.memories(threads=[thread]) if row}
        assert commits == {commit_ts for name, _, commit_ts in turns if name == thread}


@pytest.mark.parametrize("rebuild_keys_min", [0, 1000])
def test_a_key_is_found_whose_earlier_versions_went_between_two_queries(
    bot, monkeypatch, rebuild_keys_min
):
    monkeypatch.setattr(history_index, "_REBUILD_KEYS_MIN", rebuild_keys_min)
    bot.commit(system_operation(Rule(versions=1)))
    assert not any(bot.memories(names=["ada"]))
    bot.turn("t", "ada")
    bot.commit(system_operation(Erasure(prefix="ada/"), agent=STORE))
    bot.store.apply(entry_body(at_us=bot.now_us, erases=True))
    bot.trim()
    for _ in range(2):
        commit_ts = bot.turn("t", "ada")
        newest = next(filter(None, bot.memories(names=["ada"])))
        assert (newest.commit_ts, newest.threads) == (commit_ts, ("t",))


def test_a_search_skips_the_agents_that_the_caller_may_not_read(bot):
    bot.turn("t", "ada")
    for query in ({"names": ["ada"]}, {"agent_id": STORE}):
        assert not any(bot.view().find_memories(MemoryQuery("default", **query), STORE.__ne__))


def test_recognizing_an_imported_memorys_user_does_not_read_their_whole_thread(bot):
    def origins(may_read=lambda _: True):
        query = MemoryQuery("default", unattributed=True)
        return [row.origin for row in bot.view().find_memories(query, may_read) if row]

    attachment = msgpack.encode({"langgraph": '{"imported":true}'})
    bot.commit(structs.replace(write("ada/:old", agent=STORE), attachment=attachment))
    bot.commit(system_operation(AttributesUpdate(set=(("topic", "ada"),)), agent="t"))
    assert origins() == ["import"]
    for _ in range(50):
        bot.turn("t", "ada")
    assert origins() == ["named-import"]
    assert origins(may_read=STORE.__eq__) == ["import"]
    assert bot.counted.rows_read_by(origins) < 25
