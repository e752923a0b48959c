"""The store's vectors if a model's name misleads, a text is refused, or a writer has no model."""

from random import Random

import pytest
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore
from statehouse.errors import EmbeddingError
from statehouse.integrations.langgraph import StatehouseStore

from tests.fixtures import clients

DIMS = 8
NOTES = ("ada", "notes")
TOO_LONG = "contract " * 20


class Model:
    """Gives each text a direction that depends on `seed`, and refuses long texts."""

    def __init__(self, seed="first"):
        self.seed, self.texts, self.is_down = seed, [], False

    def __call__(self, texts):
        self.texts += texts
        if self.is_down or any(len(text) > 100 for text in texts):
            raise ValueError("no")
        randoms = [Random(self.seed + text) for text in texts]
        return [[random.uniform(-1, 1) for _ in range(DIMS)] for random in randoms]

    def index(self, name, fields=("text",)):
        return {"embed": self, "dims": DIMS, "model": name, "fields": list(fields)}


client = clients.in_new_namespace


def fill(store, count, namespace=NOTES):
    store.batch([PutOp(namespace, str(n), {"text": f"{namespace[0]} {n}"}) for n in range(count)])
    return store


def scores(store):
    return {
        (item.namespace, item.key): item.score for item in store.search((), query="q", limit=999)
    }


def same_scores(official):
    return pytest.approx(scores(official), abs=1e-3)


def test_another_name_of_the_model_is_compared_once_for_all_users(client, caplog):
    official = InMemoryStore(index=Model().index("any"))
    for store in (official, StatehouseStore(client, index=Model().index("old"))):
        store.put(NOTES, "own", {"tags": ["a", "b"], "title": "c"}, index=["title", "tags[*]"])
        fill(fill(store, 100), 30, ("bob", "notes"))
    model = Model()
    renamed = StatehouseStore(client, index=model.index("new"))

    assert scores(renamed) == scores(renamed) == same_scores(official)
    assert len([text for text in model.texts if text != "q"]) == 64
    assert "backfill_embeddings" not in caplog.text


def test_a_few_equal_vectors_do_not_admit_another_models_others(client):
    def agrees_on_greetings(texts):
        return [Model("first" if text == "hello" else "second")([text])[0] for text in texts]

    old = StatehouseStore(client, index=Model().index("old"))
    old.put(NOTES, "greeting", {"text": "hello"})
    fill(old, 3, ("bob", "notes"))
    new = StatehouseStore(client, index=Model().index("new") | {"embed": agrees_on_greetings})

    assert list(scores(new)) == [(NOTES, "greeting")]


def test_a_text_that_the_new_name_refuses_does_not_fail_the_comparison(client):
    def without_limit(texts):
        return Model()([text[:100] for text in texts])

    old = StatehouseStore(client, index=Model().index("old") | {"embed": without_limit})
    fill(old, 3).put(NOTES, "long", {"text": TOO_LONG})

    assert len(scores(StatehouseStore(client, index=Model().index("new")))) == 4


def test_a_backfill_replaces_another_model_of_the_same_name_even_if_interrupted(client):
    fill(StatehouseStore(client, index=Model().index("same")), 70)
    store = StatehouseStore(client, index=Model("second").index("same"))
    fill(store, 200, ("bob", "notes"))
    with pytest.raises(ZeroDivisionError):
        store.backfill_embeddings(on_progress=lambda progress: 1 / (256 - progress.scanned))
    store.backfill_embeddings()

    official = fill(
        fill(InMemoryStore(index=Model("second").index("any")), 70), 200, ("bob", "notes")
    )
    assert scores(store) == same_scores(official)
    assert store.backfill_embeddings().embedded == 0


def test_a_backfill_counts_and_names_a_refused_item(client):
    fill(StatehouseStore(client), 70).put(NOTES, "long", {"text": TOO_LONG})
    store = StatehouseStore(client, index=Model().index("m"))

    result = store.backfill_embeddings()
    assert (result.embedded, result.skipped, result.refused) == (70, 1, ("ada/notes/long",))
    assert len(scores(store)) == 70


def test_a_backfill_fails_at_once_if_the_model_is_down(client):
    fill(StatehouseStore(client), 3)
    model = Model()
    model.is_down = True
    with pytest.raises(EmbeddingError):
        StatehouseStore(client, index=model.index("m")).backfill_embeddings()
    assert len(model.texts) == 3 + 1


def test_a_refused_edit_fails_no_search_and_is_tried_by_one(client, caplog):
    model = Model()
    store = fill(StatehouseStore(client, index=model.index("m")), 3)
    client.put("store/ada", "notes/:0", {"text": TOO_LONG})
    client.put("store/ada", "notes/:1", {"text": "edited"})

    assert {key for _, key in scores(store)} == {"1", "2"}
    assert ("notes/:0" in caplog.text, "contract" in caplog.text) == (True, False)
    model.texts.clear()
    scores(store)
    assert model.texts == ["q"]


def test_items_that_a_store_without_an_index_puts_again_are_still_found(client):
    model = Model()
    bot, script = StatehouseStore(client, index=model.index("m")), StatehouseStore(client)
    official = InMemoryStore(index=Model().index("m"))
    fill(bot, 4).put(NOTES, "own", {"title": "old"}, index=["title"])
    script.put(NOTES, "3", {"text": "ada 3"}, index=False)
    values = {
        "0": {"text": "ada 0", "is_reviewed": True},
        "1": {"text": "changed"},
        "2": {"title": "has no text"},
        "own": {"title": "new"},
    }
    for key, value in values.items():
        official.put(NOTES, key, value, index=["title"] if key == "own" else None)
        script.put(NOTES, key, value)
        script.put(NOTES, key, value)
    model.texts.clear()

    expected = {name: score for name, score in scores(official).items() if score is not None}
    assert scores(bot) == pytest.approx(expected, abs=1e-3)
    assert sorted(model.texts) == ["changed", "new", "q"]
