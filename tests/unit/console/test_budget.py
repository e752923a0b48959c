"""A customer's text causes work and output in proportion to its length, and none of it is lost."""

import asyncio
import importlib
import itertools
import json
import pkgutil
import re
import threading
import tracemalloc
import unicodedata
from types import SimpleNamespace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from markupsafe import escape
from starlette.requests import Request
from statehouse._shared.suggestions import Target
from statehouse._values.text_matching import (
    Phrase,
    as_read,
    letters_and_digits,
    normalize,
    words_in,
)
from statehouse.console import budget, formatting, request_context
from statehouse.console.highlighting import highlighted, word_diff
from statehouse.console.markdown import excerpt, markdown
from statehouse.conversations._attribution.causes import MemoryLine, text_of
from statehouse.conversations._formats.content import tool_call
from statehouse.conversations._text.wording import Wording, replace_text
from statehouse.conversations._threads.text_search import TextQuery
from statehouse.conversations.credentials import with_redacted_field
from statehouse.integrations.langgraph._decoder.serialization import loads
from statehouse.provenance._repair.rewriting import Rewriter
from statehouse.provenance._verdicts.matching import Matcher, Splitter, Verdicts

from tests.helpers.work import Backtracker, TooMuchWorkError, lines_executed

PLAIN = "Shown as plain text"
TABLE = "|" * 257 + "\n" + "|-" * 256 + "|\n" + "a\n" * 256
LINES_PER_CHARACTER = 600
OUTPUT_PER_CHARACTER = 40

FRAGMENTS = [
    *"[]()<>*_`~|\\\"'&#!:.,a1 \n\u0301",
    *("![", "](", "](a)", "|-", "|\n", "a\n", "> ", "- ", "1. ", "\n\n", "```", "<http://a>", "a "),
]
FUNCTIONS = {
    "markdown": markdown,
    "excerpt": excerpt,
    "diff": lambda text: word_diff(f"x{text}", text.replace("a", "a b")[::-1], 400),
    "highlight": lambda text: highlighted(text, Wording(["a", "a a"]), 400),
    "claim": lambda text: highlighted(text, Matcher(Splitter("a"), Verdicts()), 400),
    "search": lambda text: str(TextQuery("a").excerpt(text)),
    "repair": lambda text: replace_text(
        json.dumps([{part: "a"} for part in text.split("a")]), {"a": "b"}
    ),
    "sentences": lambda text: Rewriter(Matcher(Splitter("a"), Verdicts())).corrected(text),
    "mask": lambda text: str(with_redacted_field(text.encode(), "metadata")),
    "decode": lambda text: str(tool_call("", "", text)) + str(loads("json", text.encode())),
}


@st.composite
def repetitive_texts(draw):
    """Runs of short patterns, which is the shape of the known attacks on parsers and diffs."""
    units = st.lists(st.sampled_from(FRAGMENTS), min_size=1, max_size=3).map("".join)
    runs = draw(st.lists(st.tuples(units, st.sampled_from([1, 20, 250])), min_size=1, max_size=4))
    return "".join(unit * count for unit, count in runs)


@pytest.mark.parametrize("name", FUNCTIONS)
@settings(max_examples=20, deadline=None)
@given(text=repetitive_texts())
@example(text=TABLE)
@example(text="[" * 1000)
@example(text="a." * 600)
@example(text="![" * 18 + "[](" * 30 + "a" * 1000 + "](a)" * 18)
def test_work_and_output_are_in_proportion_to_the_text(name, text):
    size = len(text) + 50
    _, output = lines_executed(lambda: FUNCTIONS[name](text), LINES_PER_CHARACTER * size)
    assert len(output) <= OUTPUT_PER_CHARACTER * size


@pytest.mark.parametrize("text", [TABLE + "<b>", "> " * 30 + "deep", "- " * 15 + "deep"])
def test_a_message_over_its_budget_is_shown_whole_and_escaped(text):
    html = markdown(text)
    assert PLAIN in html
    assert escape(text) in html


def test_a_page_of_long_ordinary_answers_is_formatted():
    rows = "| 5507 | **Tea** | 4.50 |\n" * 12
    steps = (
        '1. Open [your orders](https://a.example/orders), and\n   - choose `Return` or "Swap".\n'
    )
    answer = (
        f"## Orders\n\n| Id | Item | Price |\n|--|--|--:|\n{rows}\n{steps * 5}\n" + "So. " * 300
    )
    with budget.for_page():
        assert not any(PLAIN in markdown(answer) for _ in range(40))
    assert PLAIN not in markdown("|a|b|c|\n|-|-|-|\n" + "|1|2|3|\n" * 200)


def test_a_page_over_its_budget_shows_the_rest_plain(monkeypatch):
    monkeypatch.setattr(budget, "PAGE_STEPS_MAX", 500)
    with budget.for_page():
        is_plain = [PLAIN in markdown("*a* " * 20) for _ in range(20)]
        assert word_diff("a b c", "x b y", 99) == "<del>a b c</del><ins>x b y</ins>"
    assert is_plain == sorted(is_plain)
    assert (is_plain[0], is_plain[-1]) == (False, True)
    assert PLAIN not in markdown("*a*")


def test_a_page_is_rendered_off_the_event_loop_and_within_a_budget(monkeypatch):
    template = request_context.TEMPLATES.from_string("{{ thread() }} {{ markdown('*a*') }}")
    monkeypatch.setattr(request_context.TEMPLATES, "get_template", lambda _: template)
    monkeypatch.setattr(budget, "PAGE_STEPS_MAX", 0)
    client = SimpleNamespace(tooling=SimpleNamespace(target=Target()))
    console = SimpleNamespace(now=lambda: None, read_only=False, nodes=None, client=client)
    request = Request({"type": "http", "path": "/", "query_string": b"ns=a", "headers": []})
    context = request_context.RequestContext(console, request)
    html = asyncio.run(context.render("page.html", thread=threading.get_ident))
    assert int(html.split()[0]) != threading.get_ident()
    assert PLAIN in html


def test_choosing_the_part_of_a_memory_to_show_is_linear():
    text = " ".join(f"w{number}" for number in range(2000))
    line = MemoryLine(None, text, shared_words=words_in(text))
    _, parts = lines_executed(line.parts, 20 * len(text))
    assert parts[0].text.startswith("w0 w1")


def test_a_long_name_is_not_repeated_for_each_field_inside_it():
    name, tree = "n" * 20_000, "a"
    for _ in range(5):
        tree = dict.fromkeys(("", "text", "content", "memory"), tree)
    assert len(text_of({name: tree})) < 10 * len(json.dumps({name: tree}))
    tracemalloc.start()
    try:
        changes, other_count = formatting.fields({name: [0] * 2000}, {name: [1] * 2000})
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(changes), other_count) == (12, 1988)
    assert peak_bytes < 4_000_000


def test_nested_messages_do_not_double_at_each_level():
    value = "marker"
    for _ in range(30):
        value = {"lc": 1, "type": "constructor", "id": ["AIMessage"]} | {
            "kwargs": {"content_blocks": value}
        }
    _, decoded = lines_executed(lambda: loads("json", json.dumps(value).encode()), 10_000)
    assert str(decoded).count("marker") == 1


def test_what_is_nested_too_deeply_is_still_traced_and_still_masked():
    nested = '{"a":' * 100 + '{"metadata": {"api_key": "sk-1"}, "note": "90 days"}' + "}" * 100
    assert Wording("90 days").is_in(tool_call("", "", nested).arguments)
    assert Wording("90 days").is_in(loads("json", nested.encode()))
    assert "sk-1" not in str(with_redacted_field(json.loads(nested), "metadata"))


@pytest.mark.parametrize("function", [as_read, normalize, letters_and_digits])
@pytest.mark.parametrize("accents", ["\u0301\u0316", "\u0f73", "\uff9e\u0301"])
def test_accents_are_sorted_a_few_at_a_time(monkeypatch, function, accents):
    lengths = []
    real = unicodedata.normalize
    with monkeypatch.context() as patch:
        patch.setattr(
            unicodedata,
            "normalize",
            lambda form, text: lengths.append(len(text)) or real(form, text),
        )
        result = function(f"a{accents * 1000} marker")
    assert result.endswith("marker")
    assert max(lengths) < 50


# -- Regular expressions, whose work no count of Python's lines shows

PACKAGES = ("console", "conversations", "provenance", "integrations.langgraph._decoder")
ANCHORED = (
    "_EMBEDDED_IMAGE",
    "_UNINDEXED_NAME",
    "_COMMIT",
    "_UUID",
    "_SEND_PATH",
    "_FIELD_LABEL",
    "_ERROR_TYPE",
)
"""The patterns that are only tried at the start of a text."""


def patterns_for_untrusted_text():
    names = ["statehouse._values.text_matching"]
    for package in PACKAGES:
        path = importlib.import_module(f"statehouse.{package}").__path__
        names += [module.name for module in pkgutil.walk_packages(path, f"statehouse.{package}.")]
    patterns = {}
    for module in map(importlib.import_module, names):
        for name, value in vars(module).items():
            if isinstance(value, re.Pattern) and isinstance(value.pattern, str):
                patterns.setdefault(value, name)
    return [pytest.param(name, pattern, id=name) for pattern, name in patterns.items()]


def assert_linear(pattern, is_anchored=False):
    """Repeat each pair of characters that matter to a pattern: twice the text, twice the work."""
    alphabet = ["a", "A", " ", "\n"]
    alphabet += [mark for mark in '"\\[(<|*-.1' if mark in pattern.pattern]
    backtracker = Backtracker(pattern)
    for first, second in itertools.combinations(alphabet, 2):
        for start, unit in (("", first + second), (first, second * 2), (second, first * 2)):
            short = backtracker.steps(f"{start}{unit * 12}!", 100_000, is_anchored)
            backtracker.steps(f"{start}{unit * 24}!", 2.5 * short + 50, is_anchored)


@pytest.mark.parametrize(("name", "pattern"), patterns_for_untrusted_text())
def test_a_pattern_takes_linear_time(name, pattern):
    assert_linear(pattern, is_anchored=name in ANCHORED)


@pytest.mark.parametrize("pattern", [r'"(?:[^"\\]|\\.)*"', r"\s+$", r"(a+)+$", r"[^.]+\."])
def test_a_pattern_that_backtracks_is_noticed(pattern):
    with pytest.raises(TooMuchWorkError):
        assert_linear(re.compile(pattern))


@pytest.mark.parametrize(
    ("start", "near_miss"),
    [("é" * 30, "é" * 30), ("\\" * 15, "\\" * 60), ("* " * 15, "*** " * 15), ('\\"' * 15, None)],
)
def test_a_text_that_nearly_has_a_phrase_does_not_take_exponential_time(start, near_miss):
    phrase = Phrase(f"{start}x")
    near_miss = near_miss or json.dumps(start)[1:-1]
    Backtracker(phrase._pattern).steps(f"{near_miss}y", limit=50_000)
    assert phrase.spans(f"{near_miss}x")
