"""Plants a text in each form that docs/sdk/search.md says is found, or is not."""

import base64
import gzip
import html
import json
import quopri
import random
import uuid
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import pytest
from cryptography.fernet import Fernet
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import BaseModel
from statehouse.conversations._threads.text_search import TextQuery, search_conversation
from statehouse.integrations.langgraph import StatehouseSaver

NAME = "Zoë Müller"
BORN = date(1984, 7, 23)
FERNET = Fernet(base64.urlsafe_b64encode(bytes(32)))
LETTER = " ".join([NAME, *(f"order {random.Random(seed).random()}" for seed in range(20))]).encode()


class Customer(BaseModel):
    born: date


@dataclass
class Order:
    placed: date


class State(MessagesState):
    value: Any


class Cipher:
    def encrypt(self, plaintext):
        return "xor", self.decrypt("xor", plaintext)

    def decrypt(self, _name, data):
        key = random.Random(1).randbytes(len(data))
        return (int.from_bytes(data) ^ int.from_bytes(key)).to_bytes(len(data))


def noise(size_bytes):
    return random.Random(size_bytes).randbytes(size_bytes)


def store(client, update, serde=None):
    """Runs two turns, so that the value is also in a later checkpoint."""
    builder = StateGraph(State).add_node("work", lambda _: update).add_edge(START, "work")
    serde = serde or JsonPlusSerializer(pickle_fallback=True, allowed_msgpack_modules=True)
    graph = builder.compile(StatehouseSaver(client, serde=serde))
    for question in ("Hello", "Thanks"):
        graph.invoke({"messages": [question]}, {"configurable": {"thread_id": "t"}})


def outcome(client, text):
    pages = list(client.find_text(text, history=True, ignore_punctuation=True))
    rows = [row for page in pages for row in page.unsearchable]
    assert {row.agent_id for row in rows} <= {"t"}
    if any(page.matches for page in pages):
        return "found"
    reasons = {row.reason for row in rows}
    return "opaque" if "opaque" in reasons else "embedded" if reasons else "missed"


FOUND = {
    "case and spaces": (NAME, "ZOË\n  MÜLLER"),
    "with accents": ("Zoe Muller", NAME),
    "without accents": (NAME, "Zoe Muller"),
    "decomposed": (NAME, "Zoe\u0308 Mu\u0308ller"),
    "json": (NAME, json.dumps(json.dumps([NAME]))),
    "named entity": (NAME, "<p>Zo&euml; M&uuml;ller</p>"),
    "numeric entity": ("Ada O'Example", html.escape("Ada O'Example")),
    "percent": (NAME, quote(NAME)),
    "base64": (NAME, base64.b64encode(LETTER).decode()),
    "number": ("5550100199", {"phone": 5550100199}),
    "uuid": (str(uuid.UUID(int=2**127 + 12345)), uuid.UUID(int=2**127 + 12345)),
    "date": ("1984-07-23", BORN),
    "date in a model": ("1984-07-23", Customer(born=BORN)),
    "date in a dataclass": ("1984-07-23", [Order(BORN)]),
    "datetime": ("1984-07-23", datetime.fromisoformat("1984-07-23T10:00:00+00:00")),
    "timedelta": ("3 days, 4:05:06", timedelta(days=3, hours=4, minutes=5, seconds=6)),
    "text in a pickle": (NAME, SimpleNamespace(name=NAME)),
    "text beside a photo": (NAME, {"photo": b"\x89PNG" + noise(50_000), "by": NAME}),
}


@pytest.mark.parametrize(("text", "value"), FOUND.values(), ids=FOUND)
def test_a_supported_form_is_found(statehouse, text, value):
    store(statehouse, {"value": value})
    assert outcome(statehouse, text) == "found"


def reasoning():
    block = {"type": "reasoning", "encrypted_content": FERNET.encrypt(LETTER).decode()}
    return AIMessage([block, {"type": "text", "text": "Hello"}])


NOT_FOUND = {
    "Encrypted or compressed values": [
        (NAME, lambda: {"payload": FERNET.encrypt(LETTER).decode()}, "opaque"),
        (NAME, lambda: gzip.compress(LETTER), "opaque"),
        (NAME, lambda: {"file": gzip.compress(LETTER + noise(1_000_000))}, "opaque"),
    ],
    "Numbers and dates in a pickle": [
        ("5550100199", lambda: SimpleNamespace(phone=5550100199), "opaque"),
        ("1984-07-23", lambda: SimpleNamespace(born=BORN), "opaque"),
    ],
    "Files, and a model's encrypted reasoning": [
        (NAME, reasoning, "embedded"),
        (NAME, lambda: {"photo": b"\xff\xd8\xff\xe0" + noise(200)}, "embedded"),
        (NAME, lambda: {"photo": b"\x89PNG" + noise(2_000_000)}, "embedded"),
        (NAME, lambda: b"%PDF-1.7\n" + noise(1_000_000), "embedded"),
        (NAME, lambda: base64.b64encode(b"\x89PNG" + noise(50_000)).decode(), "embedded"),
    ],
    "Other ciphertext inside valid JSON or MessagePack": [
        (NAME, lambda: Cipher().encrypt(LETTER)[1].hex(), "missed"),
    ],
    "Another spelling": [
        (NAME, lambda: "Zoe Mueller", "missed"),
        ("1984-07-23", lambda: "23/07/1984", "missed"),
    ],
    "Text that HTML tags interrupt": [(NAME, lambda: "<b>Zoë</b> Müller", "missed")],
    "Non-ASCII letters in other encodings than UTF-8": [
        (NAME, lambda: NAME.encode("utf-16"), "missed"),
        (NAME, lambda: NAME.encode("cp1252"), "missed"),
        (NAME, lambda: quopri.encodestring(NAME.encode()).decode(), "missed"),
        (NAME, lambda: repr(NAME.encode()), "missed"),
    ],
    "Whole numbers from -32 to 127, booleans and `None` in MessagePack": [
        ("age 42", lambda: {"age": 42}, "missed"),
        ("adult true", lambda: {"adult": True}, "missed"),
    ],
}


@pytest.mark.parametrize(
    ("text", "make_value", "expected"), [case for cases in NOT_FOUND.values() for case in cases]
)
def test_a_listed_form_is_not_found(statehouse, text, make_value, expected):
    store(statehouse, {"value": make_value()})
    assert outcome(statehouse, text) == expected


def test_the_docs_list_exactly_these_forms():
    page = (Path(__file__).parents[4] / "docs/sdk/search.md").read_text("utf-8")
    section = page.partition("### What is not found")[2].partition("\n#")[0]
    _heading, *rows = [line for line in section.splitlines() if line.startswith("| ")]
    assert [row.split(" | ")[0].removeprefix("| ") for row in rows] == list(NOT_FOUND)


def test_a_photo_or_reasoning_in_an_encrypted_thread_is_opaque(statehouse):
    update = {"value": b"\x89PNG" + noise(1_000_000), "messages": [reasoning()]}
    store(statehouse, update, EncryptedSerializer(Cipher()))
    pages = statehouse.find_text(NAME, history=True)
    assert {row.reason for page in pages for row in page.unsearchable} == {"opaque"}


@pytest.mark.parametrize(
    ("query", "update"),
    [
        ("zebra", {"messages": [ToolMessage("ok", tool_call_id="c", artifact={"doc": "zebra"})]}),
        ('"400 days" 4:05:06', {"value": timedelta(days=400, seconds=14706)}),
        ("0:00:00.250000", {"value": timedelta(milliseconds=250)}),
    ],
)
def test_thread_search_finds_an_artifact_and_a_timedelta(statehouse, query, update):
    store(statehouse, update)
    assert search_conversation(statehouse, "t", None, TextQuery(query), 1).hits
    assert is_proposed(statehouse, query)


def is_proposed(client, query):
    """Whether the node leaves a thread for the client to decode."""
    return any(page.agents for page in client.tooling.find_agents_with_text(TextQuery(query).terms))


def test_the_node_proposes_a_thread_for_its_values_and_labels_only(statehouse):
    call = {"id": "call_8642", "name": "refund", "args": {"city": "Oslo", "bags": 7}}
    answer = AIMessage(
        "The **fee** for a bag didn\u2019t change, Zoë. Card 4437, also slow.",
        id="run-9753",
        tool_calls=[call],
        response_metadata={"service_tier": "priority"},
    )
    graph = StateGraph(State).add_node("work", lambda _: {"messages": [answer], "value": 61})
    graph = graph.add_edge(START, "work").compile(StatehouseSaver(statehouse))
    config = {"configurable": {"thread_id": "ticket-2468", "user_id": "ann"}, "tags": ["vip"]}
    for question in (("human", "My parcel"), {"role": "user", "content": "Again"}):
        graph.invoke({"messages": [question]}, config)

    values = ['"the fee for"', "change fee", "didn't", "ZOE", '"city: Oslo"', '"bags: 7"', "61"]
    labels = ["ticket-2468", "ann", "vip"]
    envelope = ["invalid", "human", "user", "content", "messages", "priority", "8642", "9753"]
    near_misses = ['"change fee"', "$437", "soslow", "parcel fee", "246", "denied", "null"]
    queries = values + labels + envelope + near_misses
    assert [query for query in queries if is_proposed(statehouse, query)] == values + labels


PHRASE = "the quokka's lantern"
LONG_VALUES = {
    "string": lambda: "word " * 191_998 + PHRASE,
    "list": lambda: [1] * 5000 + ["word " * 190_997 + PHRASE],
    "photo": lambda: {"photo": b"\x89PNG" + noise(2_000_000), "caption": PHRASE},
    "base64": lambda: [AIMessage(f"{base64.b64encode(noise(900_000)).decode()} {PHRASE}")],
    "blocks": lambda: [AIMessage([{"type": "text", "text": text} for text in PHRASE.split()])],
}


@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("name", LONG_VALUES)
def test_a_phrase_is_found_across_chunks_parts_and_blocks(statehouse, name, durability):
    graph = StateGraph(State).add_node("work", lambda _: {"value": LONG_VALUES[name]()})
    graph = graph.add_edge(START, "work").compile(StatehouseSaver(statehouse))
    graph.invoke({}, {"configurable": {"thread_id": "t"}}, durability=durability)
    assert is_proposed(statehouse, f'"{PHRASE}"')
    assert not is_proposed(statehouse, "chargeback")


def test_an_encrypted_thread_is_proposed_for_any_text(statehouse):
    store(statehouse, {"value": NAME}, EncryptedSerializer(Cipher()))
    assert is_proposed(statehouse, "chargeback")
    pages = statehouse.find_text("chargeback", history=True, thread_text=True)
    assert {row.reason for page in pages for row in page.unsearchable} == {"opaque"}


@pytest.mark.parametrize(
    ("query", "written"),
    [
        ("didn't", "didn\u2019t"),
        ("ORD-5521", "ORD\u20115521"),
        ("30\u2011day", "30-day"),
        ("zoe", "Zoë"),
        ("STRASSE", "Straße"),
        ("55", "\uff15\uff15"),
        ("\u201cred fox\u201d", "red fox"),
    ],
)
def test_node_and_client_ignore_case_accents_and_typography(statehouse, query, written):
    store(statehouse, {"messages": [AIMessage(f"Maß ﬁx {written} ok")]})
    assert is_proposed(statehouse, query)
    (hit,) = search_conversation(statehouse, "t", None, TextQuery(query), 1).hits
    assert hit.excerpt == (("Maß ﬁx ", False), (written, True), (" ok", False))


@pytest.mark.parametrize(
    ("query", "written"),
    [
        ("查看退款政策", "请查看[退款政策](https://example.com)"),
        ("l'article", "Voir l'[article](https://example.com)"),
    ],
)
def test_a_link_may_begin_without_a_space(statehouse, query, written):
    store(statehouse, {"messages": [AIMessage(written)]})
    assert search_conversation(statehouse, "t", None, TextQuery(query), 1).hits
    assert is_proposed(statehouse, query)


def test_an_input_that_only_resembles_messages_keeps_all_its_values(statehouse):
    @entrypoint(checkpointer=StatehouseSaver(statehouse))
    def moderate(_request):
        return "done"

    post = {"id": "P-991", "type": "user", "status": "flagged", "content": "Buy now"}
    request = {"post": post, "roles": ["developer", "admin"], "table": "messages"}
    moderate.invoke(request, {"configurable": {"thread_id": "t"}})
    queries = ["P-991", "flagged", "developer", "messages"]
    assert [query for query in queries if is_proposed(statehouse, query)] == queries
