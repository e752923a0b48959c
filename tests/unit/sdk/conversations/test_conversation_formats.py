"""Every format shows the same calls and results, and no JSON value makes the decoder raise."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from statehouse.conversations import Message, Step
from statehouse.conversations._formats.formats import messages_of
from statehouse.integrations.chat.decoder import ChatDecoder

from tests.helpers.chat_messages import FORMATS


def decode(*items):
    return [message for item in items for message in messages_of(item)]


@pytest.mark.parametrize("name", FORMATS)
def test_every_call_and_result_is_shown(name):
    messages = decode(*FORMATS[name])
    calls = [call for message in messages for call in message.tool_calls]
    assert [(call.id, str(call)) for call in calls] == [
        ("a", 'refund({"order": 1})'),
        ("b", 'notify({"by": "mail"})'),
    ]
    results = [message for message in messages if message.role == "tool"]
    assert [(result.tool_call_id, result.text) for result in results] == [
        ("a", '{"paid": 80}'),
        ("b", "no address"),
    ]
    assert [result.is_error for result in results] == [False, not name.startswith("openai")]
    assert str(messages[0]) == "user: Refund order 1."
    assert (messages[-1].role, messages[-1].text) == ("assistant", "Done.")
    assert "Hm." in [message.reasoning for message in messages] or name == "openai-completions"


def test_the_results_of_hosted_tools_follow_their_calls():
    blocks = [
        {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {"query": "q"}},
        {"type": "web_search_tool_result", "tool_use_id": "s", "content": [{"url": "u"}]},
    ]
    assert list(map(str, decode({"role": "assistant", "content": blocks}))) == [
        'assistant: calls web_search({"query": "q"})',
        'tool: {"url": "u"}',
    ]


def test_unknown_data_is_shown_as_json_and_media_is_named():
    blocks = [
        {"type": "citation", "page": 3},
        {"document": {"source": {"bytes": "AAAA"}}},
        {"image": {"format": "png", "source": {"bytes": "AAAA"}}},
        {"type": "image", "mediaType": "image/gif", "image": "BBBB"},
    ]
    known, unknown, other = decode(
        {"role": "user", "content": blocks}, {"speaker": "x"}, {"role": "user", "blocks": [1]}
    )
    assert known.text == '{"type": "citation", "page": 3}\n[document]\n[image]\n[image]'
    assert known.images == ("data:image/png;base64,AAAA", "data:image/gif;base64,BBBB")
    assert (unknown.text, other.text) == ('{"speaker": "x"}', '{"role": "user", "blocks": [1]}')


@pytest.mark.parametrize(
    "item",
    [
        {"parts": [{"text": "We will pay."}], "speaker": "bot"},
        {"parts": [{"kind": "text", "text": "We will pay."}]},
        {"parts": [{"part_kind": "text", "content": "We will pay."}]},
        {"parts": [{"functionCall": {"name": "pay"}}]},
        {"type": "TextMessage", "source": "bot", "content": "We will pay."},
        {"sender": "bot", "content": "We will pay."},
    ],
)
def test_a_message_in_an_unknown_format_is_nobodys(item):
    assert messages_of(item) == [Message("unknown", json.dumps(item))]


def test_a_reply_in_an_unknown_format_is_shown_and_an_empty_one_stays_empty():
    item = {"role": "assistant", "blocks": [{"block_type": "text", "text": "We will pay."}]}
    assert messages_of(item) == [Message("assistant", json.dumps(item))]
    for fields in ({"id": "1"}, {"annotations": []}, {"content": None, "model": "m"}):
        assert messages_of({"role": "assistant"} | fields) == [Message("assistant", "")]


def test_googles_content_without_a_role_is_the_users():
    for item in ({"parts": [{"text": "Hi"}]}, {"parts": ["Hi"], "role": None}):
        assert messages_of(item) == [Message("user", "Hi")]


def words_in(value):
    if isinstance(value, dict):
        return {*value, *words_in(list(value.values()))}
    if isinstance(value, list):
        return {word for part in value for word in words_in(part)}
    return {value} if isinstance(value, str) else set()


OTHER_WORDS = {"mcp_approval_request", "function_call", "dynamic-tool", "parts", "functionCall"}
OTHER_WORDS |= {"kind", "request", "response", "part_kind", "user-prompt", "tool-return"}
WORDS = st.sampled_from(sorted(words_in(FORMATS) | OTHER_WORDS))
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | WORDS | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=4),
    max_leaves=8,
)


def replaced(value, data):
    """Return a copy of a value in which one part is arbitrary."""
    if not (isinstance(value, dict | list) and value and data.draw(st.integers(0, 4))):
        return data.draw(VALUES)
    copy = value.copy()
    name = data.draw(st.sampled_from(list(value) if isinstance(value, dict) else range(len(value))))
    copy[name] = replaced(value[name], data)
    return copy


def check_decodes(item):
    step = ChatDecoder().step(item, Step("item/1", 1))
    if step is None:
        # An empty tool message is how the TypeScript package stores a mark, so it is not shown.
        assert messages_of(item) == [Message("tool")]
        assert isinstance(item["content"], list)
        return
    assert step.lines()
    for message in step.messages:
        texts = message.text, message.name, message.id, message.tool_call_id, message.reasoning
        names = [text for call in message.tool_calls for text in (call.id, call.name)]
        assert all(isinstance(text, str) for text in (*texts, *names, *message.images))


@given(st.dictionaries(WORDS, VALUES, max_size=5))
@example({"role": "tool", "content": []})
def test_arbitrary_json_is_decoded(item):
    check_decodes(item)


@given(st.sampled_from([item for items in FORMATS.values() for item in items]), st.data())
def test_a_damaged_message_is_decoded(item, data):
    name = data.draw(st.sampled_from(list(item)))
    check_decodes(item | {name: replaced(item[name], data)})
