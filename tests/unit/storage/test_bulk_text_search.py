"""A search that rules out rows in bulk returns what the matcher alone returns, row by row."""

import base64
import json
import random
import re
from collections import defaultdict
from contextlib import closing

import pytest
from cryptography.fernet import Fernet
from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack, structs
from statehouse_server.core import codec
from statehouse_server.core.attributes import AgentQuery, AttributesUpdate
from statehouse_server.core.keys import SUFFIX_BYTES, Table, names
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import Fork
from statehouse_server.core.text_queries import TextQuery
from statehouse_server.core.text_steps import WINDOW_BYTES
from statehouse_server.storage import text_search
from statehouse_server.storage.state_store import StateStore

from tests.compat.frozen import RELEASES, Frozen
from tests.helpers.text_encoders import ENCODERS
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, delete, entry_body, system_operation, write

WORDS = ["Zoë Müller", "ΟΔΟΣ", "東京", "ゴトウ", "ﬁancé", "a&b@example.com", "5521", "1984-07-23"]
NOISE = random.Random(1).randbytes(300)
TOKEN = Fernet(base64.urlsafe_b64encode(bytes(32))).encrypt(b"secret").decode()
OTHER_VALUES = [
    NOISE,
    base64.b64encode(NOISE),
    b"\x89PNG" + NOISE,
    b"%PDF-1.7 and some text",
    msgpack.encode({"signature": base64.b64encode(NOISE).decode()}),
    msgpack.encode([5521]),
    msgpack.encode(["date", [1984, 7, 23]]),
    json.dumps({"payload": TOKEN}).encode(),
    json.dumps({"type": "reasoning", "encrypted_content": TOKEN}).encode(),
    b'{"kind":"own"}\nsome text',
    b'{"kind":"pickle"}\nsome text',
    b'["msgpack+aes",1]',
    # These could change how the next value is read.
    b"&amp;amp;amp;amp;amp;",
    b"ends with \\",
    b"\xa4date\x93\x01\x01\xce",
]
OPTIONS = st.fixed_dictionaries(
    dict.fromkeys(["history", "ignore_punctuation", "plain_only"], st.booleans())
)


def rule_out_nothing(_search, _segments, batch):
    yield
    return {record for record, *_ in batch}


def check(view, query):
    """Compares both kinds of search with the matcher alone, and returns the matches."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(text_search.TextSearch, "_not_ruled_out", rule_out_nothing)
        exact = list(filter(None, view.find_text(query)))
    quick = list(filter(None, view.find_text(query)))
    matches = [match for report in exact for match in report.matches]
    assert [match for report in quick for match in report.matches] == matches
    assert sum(report.searched for report in quick) == sum(report.searched for report in exact)
    return matches


def store_with(*commits):
    store, writer = MemoryStore(), Writer()
    for operations in commits:
        store.apply(entry_body(writer.submit(*operations)))
    assert store.view().commit_ts == len(commits)
    return store


def tagged(agent):
    return system_operation(AttributesUpdate(set=(("kind", "thread"),), sort_key=1), agent=agent)


@st.composite
def commits(draw):
    """Writes to an agent or its fork."""
    agent = draw(st.sampled_from(["a", "fork"]))
    word = draw(st.sampled_from(WORDS))
    encoded = ENCODERS[draw(st.sampled_from(list(ENCODERS)))](f"Dear {word.upper()}, hello")
    value = draw(st.just(encoded) | st.sampled_from(OTHER_VALUES))
    key = draw(st.sampled_from(["k", "chunk/0", "chunk/1", "langgraph/write/k", word]))
    padding = b" " * draw(st.sampled_from([0, 0, WINDOW_BYTES // 2, WINDOW_BYTES]))
    cut = draw(st.integers(1, len(value) - 1))
    options = {"agent": agent, "kind": Kind.BYTES}
    choices = {
        "value": [write(key, padding + value, **options)],
        "attachment": [structs.replace(write(key, **options), attachment=value)],
        "chunks": [
            write("chunk/0", padding + value[:cut], **options),
            write("chunk/1", value[cut:], **options),
        ],
        "deletion": [delete(key, agent=agent)],
    }
    return choices[draw(st.sampled_from(list(choices)))]


@given(st.lists(commits(), max_size=4), st.lists(commits(), max_size=4), OPTIONS)
def test_generated_values(before_fork, after_fork, options):
    inherited = [[tagged("a")], *(each for each in before_fork if each[0].agent_id == "a")]
    fork = [system_operation(Fork("a", len(inherited)), agent="fork")]
    with store_with(*inherited, fork, *after_fork).view() as view:
        assert len(list(filter(None, view.find_agents(AgentQuery("default"))))) == 2
        for texts in (*([word] for word in WORDS), ["hello", "5521"]):
            check(view, TextQuery("default", texts, **options))


@pytest.mark.parametrize("plain_only", [False, True])
def test_each_form_is_found_beside_each_other_value(plain_only):
    values = [encode("Dear Zoë Müller, hello") for encode in ENCODERS.values()] + OTHER_VALUES
    for neighbor in OTHER_VALUES[-3:]:
        operations = [
            write(key, data, agent=f"a{number}", kind=Kind.BYTES)
            for number, value in enumerate(values)
            for key, data in (("k", neighbor), ("langgraph/write/k", value))
        ]
        with store_with(operations).view() as view:
            assert check(view, TextQuery("default", WORDS, plain_only=plain_only))


@pytest.mark.parametrize("encoding", ["utf-8", "ascii json", "percent", "html"])
def test_a_text_is_found_wherever_a_forks_chunk_continues_its_parents(encoding):
    value = ENCODERS[encoding]("Zoë Müller")
    for cut in range(2, len(value) - 1):
        store = store_with(
            [tagged("a"), write("chunk/0", value[:cut], kind=Kind.BYTES)],
            [system_operation(Fork("a", 1), agent="fork")],
            [write("chunk/1", value[cut:], agent="fork", kind=Kind.BYTES)],
        )
        with store.view() as view:
            (match,) = check(view, TextQuery("default", ["zoe muller"], plain_only=True))
            assert match[:2] == ("fork", "chunk/1")


@pytest.fixture(scope="module")
def frozen_view(tmp_path_factory):
    """The data that every framework wrote for the last release."""
    frozen = Frozen(RELEASES[-1], tmp_path_factory.mktemp("frozen"))
    store = StateStore(frozen.path / "embedded/state", now_us=lambda: 0)
    with closing(store), store.view() as view:
        yield view


@pytest.mark.parametrize("plain_only", [False, True])
def test_what_every_framework_stores(frozen_view, plain_only):
    words_by_agent, kinds = defaultdict(set), set()
    for record, row in frozen_view._rows.forward(Table.RECORDS, b"", b""):
        namespace, agent_id, _ = names(record[:-SUFFIX_BYTES])
        text = codec.record_value(row)[:WINDOW_BYTES].decode(errors="ignore")
        words_by_agent[namespace, agent_id].update(re.findall(r"[^\W_]{4,12}", text))
        kinds.add(row[0])
    directories = {agent_id.partition("/")[0] for _, agent_id in words_by_agent}
    assert directories >= {"chat", "claude", "google-adk", "openai-agents", "store"}
    assert Kind.LARGE in kinds

    rng, matches = random.Random(plain_only), []
    for (namespace, agent_id), words in words_by_agent.items():
        for count in (1, 2):
            texts = rng.choices([*sorted(words), "absent"], k=count)
            options = {"history": True, "ignore_punctuation": True, "plain_only": plain_only}
            matches += check(frozen_view, TextQuery(namespace, texts, agent_id, **options))
    assert any(match.is_inherited for match in matches)
    assert any(match.key.startswith("langgraph/") for match in matches)


def test_rows_without_a_text_are_not_searched_one_by_one(monkeypatch):
    monkeypatch.setattr(text_search.TextSearch, "_in_record", None)
    signature = json.dumps({"signature": base64.b64encode(NOISE).decode()}).encode()
    with store_with([write(f"k{number}", signature) for number in range(99)]).view() as view:
        reports = view.find_text(TextQuery("default", ["zebra"], plain_only=True))
        assert sum(report.searched for report in reports if report) == 99


def test_a_search_of_few_but_long_values_has_cursors_to_resume_from():
    values = [[write(f"k{number}", b" " * 600_000, kind=Kind.BYTES)] for number in range(5)]
    with store_with(*values).view() as view:
        assert len(list(filter(None, view.find_text(TextQuery("default", ["zebra"]))))) >= 3
