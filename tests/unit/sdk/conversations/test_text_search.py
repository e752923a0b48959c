"""What a text query matches, and its excerpts."""

import json

import pytest
from statehouse.conversations._threads.text_search import TextQuery
from statehouse_server.core.frameworks.extraction.lines import lines_of, term_of

from statehouse import InvalidRequestError


def marked(query, text):
    pieces = TextQuery(query).excerpt(text)
    return "".join(f"[{piece}]" if is_match else piece for piece, is_match in pieces)


@pytest.mark.parametrize(
    ("query", "text", "expected"),
    [
        ("oslo SHIP", "Ship it to Oslo", "[Ship] it to [Oslo]"),
        ("oslo bergen", "Ship it to Oslo", ""),
        ('"to oslo"', "Oslo, to be sure", ""),
        ('"order 5521 goes"', "Order **5521**\ngoes out", "[Order 5521 goes] out"),
        ('"is not yet sent"', "It is **not *yet*** ~~sent~~", "It [is not yet sent]"),
        ('"lamp 2"', "| Item | Count |\n|:--|--:|\n| Lamp | 2 |", "Item Count [Lamp 2]"),
        ("lamp", "## Order\n> - a _red_ lamp\n* a `cord`", "Order a red [lamp] a cord"),
        ("help", "See [this](https://a.example/help)", "See this (https://a.example/[help])"),
        ("order_id", "ls | wc, 2 * 3 * -4, an_order_id", "ls | wc, 2 * 3 * -4, an_[order_id]"),
        ("malmö", "MALMO\u0308", "[MALMÖ]"),
        ("C:\\new", "Open C:\\new", "Open [C:\\new]"),
        ("a/b", 'Got {"path": "a\\/b"}', 'Got {"path": "[a/b]"}'),
        ("a.c (", "abc (", ""),
        ("注文", "ご注文の品", "ご[注文]の品"),
    ],
)
def test_all_terms_must_occur_in_the_text_as_a_reader_sees_it(query, text, expected):
    assert marked(query, text) == expected


ORDER = {"to": "Düsseldorf 北京 🙂", "note": "50\n€", "file": "C:\\new"}


@pytest.mark.parametrize(
    "text",
    [
        json.dumps(ORDER, indent=2),
        f"Found 1 order: {json.dumps(ORDER)}",
        json.dumps([ORDER] * 2)[:-20],
        json.dumps({"body": json.dumps({"result": json.dumps(ORDER, indent=2)})}),
    ],
    ids=["indented", "prefixed", "truncated", "nested"],
)
@pytest.mark.parametrize("phrase", ["Düsseldorf", "北京", "🙂", "50 €", "C:\\new"])
def test_client_and_node_find_text_in_json_of_any_layout(text, phrase):
    assert f"[{phrase}]" in marked(f'"{phrase}"', text)
    assert term_of(phrase) in b"\n".join(filter(None, lines_of([text])))


def test_an_excerpt_is_a_short_window_around_the_first_match():
    excerpt = marked("needle", "hay " * 1000 + "needle" + " hay" * 1000)
    assert (excerpt[0], excerpt[-1], "[needle]" in excerpt) == ("…", "…", True)
    assert len(excerpt) < 300


@pytest.mark.parametrize("query", [" ", '""', "**", " ".join(map(str, range(33)))])
def test_a_query_needs_some_words_but_not_too_many(query):
    with pytest.raises(InvalidRequestError):
        TextQuery(query)
