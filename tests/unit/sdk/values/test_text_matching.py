"""The node finds whatever the client would match, so a search may skip what the node rules out.

Generated conversations are stored by the real integrations, read by the real decoders and searched
by a real node. The queries are cut from what the decoders return. Only the words that a decoder
adds are left out, and phrases that run from a tool's name into its arguments or result.
"""

import html
import json
import re
import sys
import unicodedata
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Send
from statehouse._shared.selection.text_folding import fold_words
from statehouse._values.text_matching import letters_and_digits
from statehouse.conversations._decoding.decoders import decoder_of
from statehouse.conversations._text.wording import Wording
from statehouse.conversations._threads.text_search import TextQuery, search_conversation
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse_server.core.frameworks.extraction.lines import lines_of, term_of
from statehouse_server.core.text_folding import fold
from statehouse_server.core.text_matching import TextMatcher
from statehouse_server.core.text_steps import TEXTS, finish

from statehouse import InvalidRequestError, conversations
from tests.helpers.chat_messages import FORMATS

FRAGMENTS = [
    *("Ada", "nova", "5521", "0.5", "-", "_", "**", "`", "|", "/", ":", '"', "'", "\\", "&", "%41"),
    *(" ", "\n", "\t", "\x01", "\u00a0", "\u200b", "\u2011", "\u2019", "[a](https://b.example)"),
    *("É", "e\u0301", "ß", "İ", "\u0131", "ﬁ", "Ø", "ς", "ゴ", "東京", "서울", "ที่", "مُ", "🙂", "€"),
]
texts = st.lists(st.sampled_from(FRAGMENTS), max_size=8).map("".join)
json_scalars = st.none() | st.booleans() | st.integers(-(2**40), 2**40) | st.floats() | texts


def nested(scalars):
    return st.recursive(
        scalars,
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
        max_leaves=6,
    )


json_values = nested(json_scalars)
python_values = nested(
    json_scalars
    | st.dates()
    | st.datetimes()
    | st.timedeltas()
    | st.uuids()
    | st.decimals()
    | st.binary(max_size=3)
    | st.builds(Send, st.just("next"), texts)
)
contents = (
    texts
    | json_values.map(json.dumps)
    | json_values.map(lambda value: f"Found: {json.dumps([value, json.dumps(value)], indent=1)}")
)
few_examples = settings(suppress_health_check=list(HealthCheck))


def node_finds(text, data, *, ignore_punctuation=True):
    matcher = TextMatcher([text], ignore_punctuation=ignore_punctuation, plain_only=True)
    return bool(finish(matcher.in_bytes(data)) & TEXTS)


def queries_from(conversation):
    """Yields each word of the decoded conversation, some parts of it, and pairs of words."""
    shown = json.dumps([step.to_dict() for step in conversation.steps], ensure_ascii=False)
    lines = [line for step in conversation.steps for line in step.lines(width_max=None)]
    words = " ".join(lines).replace('"', " ").split()
    yield from re.findall(r"[^\W\d]{3,}|\b\d{3,4}\b", shown)
    for word, following in zip(words, [*words[1:], ""], strict=True):
        yield from (word, word[1:], word[:-2], f'"{word} {following}"')


def is_in_a_value(term, conversation, captions):
    if any(word in captions for word in re.findall("[a-z]+", term)):
        return False
    messages = [message for step in conversation.steps for message in step.messages]
    names = [f"{message.name}:" for message in messages if message.name]
    names += [f"{call.name}(" for message in messages for call in message.tool_calls]
    return not any(name[1:] in term for name in names)


def check_thread(client, agent_id, monkeypatch, captions=""):
    """Checks the promise for each query that matches in a thread, and returns their number."""
    conversation = conversations.read(client, agent_id)
    needed_by = {}
    with monkeypatch.context() as patch:
        # Hundreds of queries share one read.
        decoder = decoder_of(conversation.framework)
        patch.setattr(type(decoder), "read_with_abandoned", AsyncMock(return_value=conversation))
        patch.setattr(
            "statehouse.conversations._threads.text_search.find_conversation",
            AsyncMock(return_value=(decoder, [""], "")),
        )
        for text in set(queries_from(conversation)):
            try:
                query = TextQuery(text)
            except InvalidRequestError:
                continue
            if search_conversation(client, agent_id, None, query, 1).hits:
                needed_by |= dict.fromkeys(query.terms, text)
    words = sorted(term for term in needed_by if is_in_a_value(term, conversation, captions))
    for start in range(0, len(words), SEARCH_TEXTS_MAX):
        batch = words[start : start + SEARCH_TEXTS_MAX]
        missed = set(batch)
        options = {"history": True, "commits": False, "thread_text": True}
        for page in client.find_text(batch, agent_ids=[agent_id], **options):
            missed -= {batch[index] for match in page.matches for index in match.texts}
        assert not {word: needed_by[word] for word in missed}
    return len(words)


class State(MessagesState):
    value: Any


@few_examples
@given(content=contents, value=python_values, is_exit=st.booleans())
@example(content="", value=[True, None, float("nan"), -7, 1.5e-07, Send("a", 1)], is_exit=True)
@example(content="東京[駅](https://b.example)", value=None, is_exit=True)
@example(content=[{"text": "a\nnova"}], value={"file": b"x"}, is_exit=False)
def test_the_node_finds_what_matches_in_a_langgraph_thread(
    statehouse, monkeypatch, content, value, is_exit
):
    def work(_):
        call = {"id": "c", "name": "refund", "args": {"value": value}}
        result = ToolMessage(content, tool_call_id="c", name="refund", artifact=value)
        return {"messages": [AIMessage("", tool_calls=[call]), result], "value": value}

    saver = StatehouseSaver(statehouse, serde=JsonPlusSerializer(allowed_msgpack_modules=True))
    graph = StateGraph(State).add_node(work).add_edge(START, "work").compile(saver)
    thread_id = str(uuid4())
    graph.invoke(
        {"messages": [HumanMessage(content)]},
        {"configurable": {"thread_id": thread_id}},
        durability="exit" if is_exit else "sync",
    )
    captions = "node next arg" if "Send(" in repr(value) else ""
    assert check_thread(statehouse, thread_id, monkeypatch, captions)


@few_examples
@given(content=contents, value=json_values)
@example(content='{"big": 1e3, "small": 0.00001234}', value=None)
def test_the_node_finds_what_matches_in_a_chat(statehouse, monkeypatch, content, value):
    chat = Chat(str(uuid4()), statehouse)
    chat.append(
        {"role": "user", "content": content},
        {"type": "function_call", "call_id": "c", "name": "refund", "arguments": content},
        {"role": "tool", "content": [{"json": value}, {"unknown": value}]},
    )
    assert check_thread(statehouse, chat.agent_id, monkeypatch)


DECISIONS = [
    {"type": "mcp_approval_response", "approve": True},
    {"type": "mcp_approval_response", "approve": False},
    {"role": "tool", "content": [{"type": "tool-approval-response", "approvalId": "a"}]},
    {"type": "compaction"},
]


@pytest.mark.parametrize("messages", [*FORMATS.values(), *([item] for item in DECISIONS)])
def test_the_node_finds_what_matches_in_each_message_format(statehouse, monkeypatch, messages):
    chat = Chat("ben", statehouse)
    chat.append({"role": "user", "content": "Hello"}, *messages)
    captions = "approved rejected denied" if messages[0] in DECISIONS else ""
    assert check_thread(statehouse, chat.agent_id, monkeypatch, captions)


def test_the_node_finds_each_letter_that_a_term_matches_in_another_case():
    characters = map(chr, range(sys.maxunicode + 1))
    cased = "".join(each for each in characters if each.lower() != each or each.upper() != each)
    for letter in cased:
        for stored in re.findall(re.escape(letter), cased, re.IGNORECASE):
            assert fold_words(letter) == fold_words(stored), (letter, stored)
            for piece in TextQuery(letter).words:
                assert node_finds(piece, stored.encode()), (letter, stored)


def test_the_client_ignores_the_same_accents_as_the_node():
    """Otherwise `forget` could accept a reason in which its own check then finds the text."""
    for letter in filter(str.isalpha, map(chr, range(0xC0, 0x500))):
        folded = fold(letter, ignore_punctuation=True).decode()
        assert letters_and_digits(letter) == letters_and_digits(folded), letter
        assert letters_and_digits(letter) == "".join(filter(str.isalnum, folded)), letter


VARIANTS = [
    str.upper,
    str.swapcase,
    lambda text: unicodedata.normalize("NFD", text),
    lambda text: text.replace(" ", "** _"),
    lambda text: text.replace(" ", "\u00a0\n"),
    lambda text: text.replace("-", "\u2013").replace("'", "\u2019").replace('"', "\u201c"),
    json.dumps,
    lambda text: json.dumps(text, ensure_ascii=False),
    html.escape,
]


@given(spelling=texts, context=texts, variants=st.lists(st.sampled_from(VARIANTS), max_size=3))
@example(spelling="30 days", context="", variants=[VARIANTS[3], json.dumps])
@example(spelling="Ada\nnova", context="", variants=[json.dumps, str.upper])
@example(spelling="É", context="", variants=[json.dumps, str.upper])
def test_the_node_finds_each_occurrence_of_a_wording(spelling, context, variants):
    try:
        wording = Wording(spelling)
        ignore_punctuation = wording.ignores_punctuation
    except InvalidRequestError:
        return
    stored = f"{context} {spelling} {context}"
    for variant in variants:
        stored = variant(stored)
    if wording.is_in(stored):
        assert term_of(wording.texts[0]) in b"\n".join(filter(None, lines_of([stored])))
        for data in (json.dumps(stored).encode(), JsonPlusSerializer().dumps_typed(stored)[1]):
            assert node_finds(wording.texts[0], data, ignore_punctuation=ignore_punctuation)
