"""Requests are delta-encoded, and restored exactly."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st
from statehouse.recorder.requests import DeltaEncoder, restore

ITEMS = st.sampled_from(
    [0, False, 0.0, 1, True, "a", {"role": "user"}, {"strict": 1}, {"strict": True}]
)
BODIES = st.dictionaries(
    st.sampled_from(["model", "messages", "tools", "system"]),
    st.one_of(st.lists(ITEMS, max_size=5), st.sampled_from(["x" * 150, "y" * 150, "short"]), ITEMS),
)


@given(st.lists(BODIES, max_size=12))
def test_every_request_round_trips(bodies):
    encoder, restored = DeltaEncoder(), {}
    for number, body in enumerate(bodies, 1):
        row = json.loads(json.dumps(encoder.encode(number, {"target": "t", "body": body})))
        restored[number] = restore(row, restored)
        assert repr(restored[number]["body"]) == repr(body)


def test_a_conversation_is_stored_once():
    encoder, messages, sizes = DeltaEncoder(), [], []
    for number in range(1, 101):
        messages = [*messages, {"role": "user", "content": f"{number} " + "word " * 40}]
        body = {"model": "m", "system": "s" * 5000, "messages": messages}
        sizes.append(len(json.dumps(encoder.encode(number, {"body": body}))))
    assert sizes[0] > 5000
    assert max(sizes[1:]) < 500


def test_interleaved_conversations_are_each_delta_encoded():
    encoder, rows = DeltaEncoder(), []
    for number in range(1, 9):
        messages = [
            {"content": f"{'odd' if number % 2 else 'even'} {iteration}"}
            for iteration in range(number)
        ]
        rows.append(encoder.encode(number, {"body": {"messages": messages}}))
    assert [row["base"]["call"] for row in rows[2:]] == [1, 2, 3, 4, 5, 6]


def test_non_object_body_is_stored_unchanged():
    request = {"target": "t", "body": [1, 2]}
    assert DeltaEncoder().encode(1, request) is request
