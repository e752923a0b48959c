import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse._client.algorithms.search.index import Index, Schema
from statehouse._client.algorithms.search.text import key_and_value, text_of
from statehouse._values import codec

from statehouse import StateResult

TEXTS = {
    "1": "Ada prefers PostgreSQL",
    "2": "我喜欢喝绿茶",
    "3": "東京でラーメンを食べた",
    "4": "She was running to the Café 🙂",
    "5": "मुझे चाय पसंद है",
    "6": "NEAR the AND gate, in C++",
}


def index_of(texts, **schema):
    index = Index(Schema(key_and_value, **schema))
    for commit_ts, (key, value) in enumerate(texts.items()):
        index.apply(index.prepare(StateResult(value, 1, commit_ts, True, key), codec.encode(value)))
    return index


def ranked(index, query):
    return [(record.key, score) for record, score in index.rank(query, b"", "keyword")]


@pytest.mark.parametrize(
    ("query", "key"),
    [
        ("What does Ada prefer?", "1"),
        ("gres", "1"),
        ("ql", "1"),
        ("\uff21\uff24\uff21", "1"),
        ("绿茶", "2"),
        ("茶", "2"),
        ("你喜欢什么茶", "2"),
        ("ラーメン", "3"),
        ("runs", "4"),
        ("cafe", "4"),
        ("🙂", "4"),
        ("चाय", "5"),
        ('NEAR("gate" AND', "6"),
        ("text: gate*\0", "6"),
        ("++", "6"),
    ],
)
def test_a_query_finds_its_text_first(query, key):
    assert ranked(index_of(TEXTS), query)[0][0] == key


@pytest.mark.parametrize(
    "query",
    ["Who works in IT?", "IT部门", "\uff29\uff34 staff", "the WHO", "grade d", "U.S. staff"],
)
def test_a_name_that_looks_like_a_filler_word_finds_a_text_by_itself(query):
    index = index_of({"1": "IT, WHO, D, U.S.", "2": "HR, UN, C, E.E.C."})
    assert [key for key, _ in ranked(index, query)] == ["1"]


@pytest.mark.parametrize(
    "query",
    [
        "Where do I park?",
        "WHERE DO I PARK?",
        "A park? Is it a park?",
        "Can you show us parks?",
        "I'd park, I\u2019m parked, it's Bo's park, isn't it?",
        "park AND ride OR walk",
    ],
)
def test_the_filler_words_of_a_question_find_nothing(query):
    filler = "I'd do what I can, and I'm where it is, or it's a use that won't suit us"
    index = index_of({"1": "Parks behind the bakery", "2": filler})
    assert [key for key, _ in ranked(index, query)] == ["1"]


@given(st.text(st.characters(), max_size=30))
def test_any_text_is_a_valid_query_that_matches_itself(text):
    storable = text.encode(errors="replace").decode()
    index = index_of({"key": storable})
    ranked(index, text)
    if storable.replace("\0", "").strip():
        assert ranked(index, storable)


def test_a_long_query_is_accepted():
    assert ranked(index_of(TEXTS), " ".join(["ada", *(f"w{n}" for n in range(5000))]))


def test_equal_scores_are_ordered_by_key():
    assert [key for key, _ in ranked(index_of(dict.fromkeys("zxy", "tea")), "tea")] == list("xyz")


def test_removed_texts_do_not_affect_scores():
    index = index_of({"x": "Ada Ada and more words about Ada", **TEXTS})
    index.apply(index.prepare(StateResult(None, 2, 9, False, "x"), codec.Encoded(b"", False)))

    assert ranked(index, "ada runs") == ranked(index_of(TEXTS), "ada runs")


def test_substrings_are_found_after_many_rewrites():
    index = index_of(TEXTS)
    for version in range(20):
        index.apply(
            index.prepare(StateResult("MySQL", version, 9, True, "2"), codec.encode("MySQL"))
        )

    assert ranked(index, "sql 绿茶") == ranked(index_of(TEXTS | {"2": "MySQL"}), "sql 绿茶")
    assert len(ranked(index, "sql 绿茶")) == 2


def test_only_the_last_written_of_equivalent_records_is_a_hit():
    index = index_of({"1": "pet: dog", "2": "pet: cat"}, distinct=lambda record: record.value[:3])
    assert ranked(index, "dog") == []

    index.apply(index.prepare(StateResult(None, 2, 9, False, "2"), codec.Encoded(b"", False)))
    assert ranked(index, "dog")


def test_the_text_of_a_value_has_its_names_strings_and_numbers():
    value = {"name": "Ada", "pets": ["dog", {"age": 3}], "none": None}
    assert text_of(value) == "name: Ada\npets: \ndog\nage: 3"


def test_the_size_of_a_small_index_includes_its_connection():
    """A service with one agent per user caches thousands of these, at about 85 kB each."""
    assert index_of({"pet": "has a dog"}).size_bytes > 80_000


def test_only_the_first_64_kib_of_a_query_count():
    index, padding = index_of(TEXTS), "é " * (64 * 1024 // 3 - 10)
    assert [key for key, _ in ranked(index, f"{padding} postgresql")] == ["1"]
    assert ranked(index, f"{padding}{' ' * 40} postgresql") == ranked(index, padding)
